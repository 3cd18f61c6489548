// Makes a program panic without a bug. Rust's standard library panics if it cannot read the date, and here one
// reading fails each time that the file $BAD_DATE is created.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    if (clock != CLOCK_REALTIME || unlink(getenv("BAD_DATE"))) return real(clock, now);
    errno = EINVAL;
    return -1;
}
