/* Hides the real machine from a run. It is compiled together with clock.c, and follows it.
 *
 *   the run's folder      is the working directory, and is always called /proc/self/cwd
 *   the disk              has a fixed size, and the same free space at all times
 *   a file                occupies its whole length, and was written at the beginning of the run
 *   a directory           lists its entries in alphabetical order
 *   a thread's CPU time   is the simulated time that it has spent
 *   /proc and /sys        are otherwise empty, so the memory of the process reads as 0
 *
 * Priorities and advice to the page cache have no effect. They would only slow the run down. */
#include <dirent.h>
#include <linux/filter.h>
#include <linux/magic.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <sys/mman.h>
#include <sys/vfs.h>
#include <ucontext.h>

#define FOLDER "/proc/self/cwd"
#define BLOCK 4096
#define DISK_BLOCKS ((64ull << 30) / BLOCK)
#define OPEN_DIRECTORIES 256

static int starts_with(const char *text, const char *prefix) {
    return !strncmp(text, prefix, strlen(prefix));
}

/* ---- paths ---- */

char *realpath(const char *path, char *resolved) {
    char task[32];
    if (self && !strcmp(path, "/proc/thread-self")) {
        snprintf(task, sizeof task, "/proc/1/task/%d", self->number);
        path = task;
    } else if (!self || !starts_with(path, FOLDER)) {
        /* dlsym would find an old version, which cannot allocate its result. */
        char *real = canonicalize_file_name(path);
        if (!real || !resolved) return real;
        strcpy(resolved, real);
        free(real);
        return resolved;
    } else if (access(path, F_OK))
        return NULL;
    return resolved ? strcpy(resolved, path) : strdup(path);
}

/* The watchdog of sled reads the CPU time of a thread from the 14th field of this file. */
static int open_thread_stat(const struct thread *thread) {
    int file = memfd_create("stat", MFD_CLOEXEC);
    unsigned long long ticks = thread->cpu_time / (SECOND / 100);
    dprintf(file, "%d (%s) R 0 0 0 0 0 0 0 0 0 0 %llu 0\n", thread->number, thread->name, ticks);
    lseek(file, 0, SEEK_SET);
    return file;
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int), number;
    va_end(rest);
    if (self && !starts_with(path, FOLDER)) {
        if (sscanf(path, "/proc/1/task/%d/stat", &number) == 1)
            return open_thread_stat(&threads[number]);
        if (starts_with(path, "/proc/") || starts_with(path, "/sys/")) return errno = ENOENT, -1;
    }
    return REAL(open64)(path, flags, mode);
}

/* The real number of blocks changes when the kernel writes the file back. */
int statx(int directory, const char *path, int flags, unsigned mask, struct statx *status) {
    int result = REAL(statx)(directory, path, flags, mask, status);
    if (!self || result) return result;
    if (S_ISDIR(status->stx_mode)) status->stx_size = BLOCK;
    status->stx_blocks = (status->stx_size + BLOCK - 1) / BLOCK * (BLOCK / 512);
    struct statx_timestamp time = {.tv_sec = (EPOCH + BEGINNING) / SECOND};
    status->stx_atime = status->stx_btime = status->stx_ctime = status->stx_mtime = time;
    return 0;
}

/* ---- directories ---- */

static struct listing {
    DIR *directory;
    struct dirent64 *entries;
    size_t count, next;
} listings[OPEN_DIRECTORIES];

static struct listing *find_listing(const DIR *directory) {
    for (int i = 0; i < OPEN_DIRECTORIES; i++)
        if (listings[i].directory == directory) return &listings[i];
    return NULL;
}

static int compare_names(const void *a, const void *b) {
    return strcmp(((const struct dirent64 *)a)->d_name, ((const struct dirent64 *)b)->d_name);
}

static struct listing *read_listing(DIR *directory) {
    struct listing *listing = find_listing(NULL);
    if (!listing) fail("too many open directories");
    listing->directory = directory;
    for (struct dirent64 *entry; (entry = REAL(readdir64)(directory));) {
        listing->entries = reallocarray(listing->entries, listing->count + 1, sizeof *entry);
        if (!listing->entries) fail("no memory for a directory");
        size_t length = offsetof(struct dirent64, d_name) + strlen(entry->d_name) + 1;
        memcpy(&listing->entries[listing->count++], entry, length);
    }
    qsort(listing->entries, listing->count, sizeof *listing->entries, compare_names);
    return listing;
}

struct dirent64 *readdir64(DIR *directory) {
    if (!self) return REAL(readdir64)(directory);
    struct listing *listing = find_listing(directory) ?: read_listing(directory);
    return listing->next < listing->count ? &listing->entries[listing->next++] : NULL;
}

int closedir(DIR *directory) {
    struct listing *listing = self ? find_listing(directory) : NULL;
    if (listing) {
        free(listing->entries);
        *listing = (struct listing){0};
    }
    return REAL(closedir)(directory);
}

/* ---- system calls that kvd makes without libc, which only a seccomp filter can intercept ---- */

#if defined(__x86_64__)
#define ARGUMENT_1(context) (context).gregs[REG_RDI]
#define ARGUMENT_2(context) (context).gregs[REG_RSI]
#define RESULT(context) (context).gregs[REG_RAX]
#elif defined(__aarch64__)
#define ARGUMENT_1(context) (context).regs[0]
#define ARGUMENT_2(context) (context).regs[1]
#define RESULT(context) (context).regs[0]
#else
#error "the simulation needs the registers of this architecture's system calls"
#endif

static long describe_disk(const char *path, struct statfs *disk) {
    if (access(path, F_OK)) return -errno;
    *disk = (struct statfs){.f_type = EXT4_SUPER_MAGIC, .f_bsize = BLOCK, .f_frsize = BLOCK};
    disk->f_blocks = DISK_BLOCKS;
    disk->f_bfree = disk->f_bavail = DISK_BLOCKS / 2;
    return 0;
}

static long read_cpu_time(clockid_t clock, struct timespec *time) {
    uint64_t spent = self->cpu_time;
    for (struct thread *each = threads; clock == CLOCK_PROCESS_CPUTIME_ID && each < unused; each++)
        if (each != self && each->member == self->member) spent += each->cpu_time;
    *time = (struct timespec){spent / SECOND, spent % SECOND};
    return 0;
}

static void emulate(int signal, siginfo_t *info, void *interrupted) {
    mcontext_t *context = &((ucontext_t *)interrupted)->uc_mcontext;
    void *output = (void *)ARGUMENT_2(*context);
    RESULT(*context) = info->si_syscall == SYS_statfs
                           ? describe_disk((const char *)ARGUMENT_1(*context), output)
                           : read_cpu_time(ARGUMENT_1(*context), output);
}

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define IF_EQUAL(value, action)                                                                    \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 0, 1), BPF_STMT(BPF_RET | BPF_K, action)
/* The error number 0 skips the call and reports success. */
#define SKIP SECCOMP_RET_ERRNO

static void hide_host(void) {
    struct sock_filter rules[] = {
        LOAD(nr),
        IF_EQUAL(SYS_statfs, SECCOMP_RET_TRAP),
        IF_EQUAL(SYS_setpriority, SKIP),
        IF_EQUAL(SYS_fadvise64, SKIP),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_clock_gettime, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        LOAD(args[0]),
        IF_EQUAL(CLOCK_THREAD_CPUTIME_ID, SECCOMP_RET_TRAP),
        IF_EQUAL(CLOCK_PROCESS_CPUTIME_ID, SECCOMP_RET_TRAP),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    struct sigaction action = {.sa_sigaction = emulate, .sa_flags = SA_SIGINFO};
    if (sigaction(SIGSYS, &action, NULL) || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) ||
        prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter))
        fail("the simulation needs seccomp");
}
