/* Reads of segments hang while the file $HANG exists. Each read that begins to hang appends a byte to it. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int fd, void *bytes, size_t length, off64_t offset) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int is_segment = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/segments/");
    int counter = is_segment ? open(getenv("HANG"), O_WRONLY | O_APPEND) : -1;
    if (counter >= 0) {
        if (write(counter, "x", 1) != 1) abort();
        close(counter);
        while (!access(getenv("HANG"), F_OK)) usleep(1000);
    }
    return syscall(SYS_pread64, fd, bytes, length, offset);
}
