/* A disk that loses a bit of every new store: it changes a known value on its way to a file in db/new. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t offset) {
    ssize_t (*next)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    char link[64], path[4096] = {0};
    const char *value = memmem(bytes, length, "value-00500-", 12);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t written = next(fd, bytes, length, offset);
    if (value && readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/db/new/"))
        next(fd, "V", 1, offset + (value - (const char *)bytes));
    return written;
}
