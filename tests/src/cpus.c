/* The program sees CPUS processors and no CPU quota. It runs on the real processors all the same. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdarg.h>
#include <string.h>
#include <unistd.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int cpu = 0; cpu < CPUS; cpu++) CPU_SET_S(cpu, size, set);
    return 0;
}

long sysconf(int name) {
    if (name == _SC_NPROCESSORS_ONLN || name == _SC_NPROCESSORS_CONF) return CPUS;
    return ((typeof(&sysconf))dlsym(RTLD_NEXT, "sysconf"))(name);
}

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (strstr(path, "/cpu.max") || strstr(path, "/cpu.cfs_quota_us")) return errno = ENOENT, -1;
    return ((typeof(&open64))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
}
