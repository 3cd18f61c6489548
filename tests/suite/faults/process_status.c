/* The program reads the file $PROCESS_STATUS in place of /proc/self/status. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (!strcmp(path, "/proc/self/status")) path = getenv("PROCESS_STATUS");
    return ((typeof(&open64))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
}
