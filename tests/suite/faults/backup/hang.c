/*
 * Preloaded into kvd: calls below a folder named "nfs-mount" hang, as on an NFS hard mount. All of them hang
 * while the file $KVD_TEST_HANG/all exists, and the renames of last chunks while $KVD_TEST_HANG/last does.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(const char *path, const char *name) {
    if (!path || !strstr(path, "/nfs-mount")) return;
    char trigger[PATH_MAX];
    snprintf(trigger, sizeof trigger, "%s/%s", getenv("KVD_TEST_HANG"), name);
    while (access(trigger, F_OK) == 0) usleep(50000);
}

int statx(int dir, const char *path, int flags, unsigned mask, void *to) {
    hang(path, "all");
    return syscall(SYS_statx, dir, path, flags, mask, to);
}

int open64(const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    int mode = va_arg(more, int);
    va_end(more);
    hang(path, "all");
    return ((int (*)(const char *, int, ...))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
}

DIR *opendir(const char *path) {
    hang(path, "all");
    return ((DIR * (*)(const char *)) dlsym(RTLD_NEXT, "opendir"))(path);
}

int rename(const char *from, const char *to) {
    if (strstr(to, ".last")) hang(to, "last");
    return ((int (*)(const char *, const char *))dlsym(RTLD_NEXT, "rename"))(from, to);
}
