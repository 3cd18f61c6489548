/* Preloaded into kvd: while the file $KVD_TEST_STALL exists, writes and syncs of the log wait.
   The file gets a byte when one does. $KVD_TEST_STALL_FILES selects other files by a part of their path. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void wait_for_disk(int fd) {
    const char *flag = getenv("KVD_TEST_STALL");
    const char *files = getenv("KVD_TEST_STALL_FILES");
    char link[64], path[4096];
    while (flag && access(flag, F_OK) == 0) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        ssize_t length = readlink(link, path, sizeof path - 1);
        if (length < 0) return;
        path[length] = 0;
        if (!strstr(path, files ? files : ".wal")) return;
        if (truncate(flag, 1) != 0) return;
        usleep(5000);
    }
}

int fdatasync(int fd) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    wait_for_disk(fd);
    return real(fd);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    ssize_t (*real)(int, const void *, size_t, off64_t) =
        (ssize_t (*)(int, const void *, size_t, off64_t))dlsym(RTLD_NEXT, "pwrite64");
    wait_for_disk(fd);
    return real(fd, bytes, count, offset);
}
