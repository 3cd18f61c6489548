/* Every other read of a thread fails. One read of the log returns wrong bytes if the file $GARBLE exists. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int fd, void *bytes, size_t length, off64_t offset) {
    static __thread int reads;
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    struct stat file;
    int is_ours = !fstat(fd, &file) && readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/member/");
    if (is_ours && offset < file.st_size && reads++ % 2 == 0) {
        errno = EIO;
        return -1;
    }
    ssize_t count = syscall(SYS_pread64, fd, bytes, length, offset);
    if (count > 0 && strstr(path, ".wal") && !unlink(getenv("GARBLE")))
        memset(bytes, 0x55, count);
    return count;
}
