/* Time, threads and chance of one process, under control of a seed. Preloaded by the simulation.
 *
 * One thread runs at a time. It runs until it waits: for a lock (Rust's all use the futex system
 * call), for a time, or for another thread's end. Then a random one of those that can go on does.
 * When none can, the clock jumps to the first time that any of them waits for. So a sleep of an
 * hour takes no time, and the same seed gives the same run.
 *
 * A thread belongs to a member, as the thread that made it did. All threads of a member can be
 * stopped for a while, as SIGSTOP does, or for ever, as SIGKILL does. Their memory stays.
 *
 * The test gives commands by removing files that do not exist (it must not call C):
 *   /kvd-sim/enter/M/N    the caller's new threads belong to member M, on machine N
 *   /kvd-sim/pause/M/MS   no thread of member M runs for MS milliseconds
 *   /kvd-sim/kill/M       no thread of member M runs any more
 *   /kvd-sim/wake/M       the sleeps of member M end, if over an hour of them is left
 *   /kvd-sim/disk/M/F/N   the files of member M have fault F, after N calls that it would hit
 *   /kvd-sim/drift/N/PPM  the clocks of machine N gain PPM parts per million since the beginning
 *   /kvd-sim/borrow/N     the caller reads the clocks of machine N; those of machine 0 are exact
 *   /kvd-sim/return       the caller reads its own clocks again
 *   /kvd-sim/sent/H       the caller has sent a packet with the hash H
 *
 * Each line on standard error gets the time and the machine. That costs no simulated time.
 *
 * Each choice of a thread, packet, write to a file and request for random bytes is a line in the
 * file `steps` of the working directory. Two runs are the same if these files are.
 *
 * host.c replaces the other inputs that differ from run to run.
 *
 * What is not controlled: system calls that truly block, and locks of C libraries that are held
 * by a thread that waits. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <malloc.h>
#include <pthread.h>
#include <sched.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/file.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define REAL(name)                                                                                 \
    ({                                                                                             \
        static __typeof__(&name) real;                                                             \
        if (!real) real = (__typeof__(&name))dlsym(RTLD_NEXT, #name);                              \
        real;                                                                                      \
    })
#define NEVER UINT64_MAX
#define SECOND 1000000000ull
/* The clock goes on by this much when it is read, so that waiting for it in a loop has an end. */
#define READ_COST 2000
#define YIELD_COST 5000
/* A turn ends after this time, because a thread may spin until another one has run. */
#define TIME_SLICE (SECOND / 200)
/* Of 256 wake-ups, so many let another thread run at once. */
#define PREEMPTED 64
#define MEMBERS 4096
#define MACHINES 64
#define THREADS 100000
#define BEGINNING (1000000 * SECOND)
/* The wall clock is ahead of the monotonic clock by this much. */
#define EPOCH (1800000000 * SECOND)
#define STEP_BYTES_MAX 128
/* A run with more steps spins. Long runs take less than a tenth of this. */
#define STEPS_MAX 20000000
#define MILLION 1000000

struct thread {
    struct thread *next;
    pthread_t handle;
    void *(*body)(void *);
    void *argument;
    int number;   /* in the order of creation */
    int member;
    int borrowed; /* 1 + the machine whose clocks it reads, or 0 for its own */
    int rounds;   /* of its destructors */
    int waits;    /* for `address` or `until` */
    int timed_out;
    uint32_t bits;
    const void *address;
    uint64_t until;
    uint64_t cpu_time;
    char name[16];
    int go;       /* the real futex by which it is given its turn */
};

/* Each turn reads all threads, which is faster if they are close together. */
static struct thread threads[THREADS], *unused = threads + 1;
static struct thread *all = threads, **last = &threads[0].next;
static __thread struct thread *self __attribute__((tls_model("initial-exec")));
static pthread_key_t ending;
static int active;
static uint64_t now = BEGINNING, chosen_at = BEGINNING;
/* Separate generators, so that one more draw from one does not change the others. */
static uint64_t schedule_chance, bytes_chance, disk_chance;
static uint64_t resumes[MEMBERS];
static int machines[MEMBERS], drifts[MACHINES];
/* The real ID of a thread that has given away its last turn, or 0. */
static pid_t exiting;

static long kernel(long number, long a, long b, long c, long d, long e, long f) {
    return REAL(syscall)(number, a, b, c, d, e, f);
}

static uint64_t mix(uint64_t z) {
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9ull;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebull;
    return z ^ (z >> 31);
}

static uint64_t draw(uint64_t *chance) { return mix(*chance += 0x9e3779b97f4a7c15ull); }

static void fail(const char *what) {
    dprintf(2, "simulated clock: %s\n", what);
    _exit(86);
}

/* ---- steps ---- */

static char steps[1 << 16];
static int step_count, steps_length, steps_file;

static uint64_t hash_bytes(uint64_t hash, const void *bytes, size_t length) {
    uint64_t word;
    for (; length >= sizeof word; bytes += sizeof word, length -= sizeof word) {
        memcpy(&word, bytes, sizeof word);
        hash = mix(hash + word + 1);
    }
    word = length;
    while (length--) word = word << 8 | ((const uint8_t *)bytes)[length];
    return mix(hash + word + 1);
}

__attribute__((destructor)) static void flush_steps(void) {
    if (steps_length && REAL(write)(steps_file, steps, steps_length) != steps_length)
        fail("cannot write the steps");
    steps_length = 0;
}

static void note(const struct thread *thread, const char *kind, uint64_t value) {
    if (++step_count > STEPS_MAX) fail("too many steps");
    unsigned long long time = now - BEGINNING;
    steps_length += sprintf(steps + steps_length, "%llu.%09llu m%d %s: %s %llu\n", time / SECOND,
                            time % SECOND, machines[thread->member], thread->name, kind,
                            (unsigned long long)value);
    if (steps_length > sizeof steps - STEP_BYTES_MAX) flush_steps();
}

/* ---- turns ---- */

/* When the thread can go on. */
static uint64_t ready(const struct thread *thread) {
    uint64_t at = thread->waits ? thread->until : 0, resumed = resumes[thread->member];
    return at > resumed ? at : resumed;
}

/* Chooses who runs next. */
static struct thread *choose(void) {
    for (;;) {
        uint64_t earliest = NEVER;
        unsigned count = 0;
        for (struct thread *each = all; each; each = each->next) {
            uint64_t at = ready(each);
            if (at <= now) count++;
            if (at < earliest) earliest = at;
        }
        if (count) {
            unsigned chosen = draw(&schedule_chance) % count;
            for (struct thread *each = all; each; each = each->next) {
                if (ready(each) > now || chosen--) continue;
                if (each->waits) each->timed_out = 1;
                each->waits = 0;
                chosen_at = now;
                note(each, "turn", each->number);
                return each;
            }
        }
        if (earliest == NEVER) fail("every thread waits for ever");
        now = earliest;
    }
}

static void give(struct thread *thread) {
    __atomic_store_n(&thread->go, 1, __ATOMIC_SEQ_CST);
    kernel(SYS_futex, (long)&thread->go, FUTEX_WAKE_PRIVATE, 1, 0, 0, 0);
}

static void wait_turn(void) {
    while (!__atomic_load_n(&self->go, __ATOMIC_SEQ_CST))
        kernel(SYS_futex, (long)&self->go, FUTEX_WAIT_PRIVATE, 0, 0, 0, 0);
    __atomic_store_n(&self->go, 0, __ATOMIC_SEQ_CST);
    /* A thread that exits still frees memory and its stack, which decides later addresses. */
    while (exiting && !kernel(SYS_tgkill, REAL(getpid)(), exiting, 0, 0, 0, 0))
        REAL(nanosleep)(&(struct timespec){.tv_nsec = 20000}, NULL);
    exiting = 0;
}

static void turn(void) {
    struct thread *next = choose();
    if (next == self) return;
    give(next);
    wait_turn();
}

/* Returns whether the time ran out. */
static int wait_until(const void *address, uint32_t bits, uint64_t until) {
    self->address = address;
    self->bits = bits;
    self->until = until;
    self->timed_out = 0;
    self->waits = 1;
    turn();
    return self->timed_out;
}

static int wake(const void *address, uint32_t bits, int most) {
    int woken = 0;
    for (struct thread *each = all; each && woken < most; each = each->next) {
        if (!each->waits || each->address != address || !(each->bits & bits)) continue;
        each->waits = 0;
        woken++;
    }
    return woken;
}

static uint64_t nanoseconds(const struct timespec *time) {
    return (uint64_t)time->tv_sec * SECOND + time->tv_nsec;
}

/* Returns the microseconds that the caller's clocks count in a second. */
static uint64_t rate(void) {
    return MILLION + drifts[self->borrowed ? self->borrowed - 1 : machines[self->member]];
}

static uint64_t local_time(void) {
    return BEGINNING + (__uint128_t)(now - BEGINNING) * rate() / MILLION;
}

/* Returns the time at which the caller's monotonic clock reaches `local`. */
static uint64_t exact_time(uint64_t local) {
    if (local <= BEGINNING) return local;
    __uint128_t at = BEGINNING + ((__uint128_t)(local - BEGINNING) * MILLION + rate() - 1) / rate();
    return at < NEVER ? at : NEVER;
}

/* Returns the time at which the caller's clocks have counted `span` more nanoseconds. */
static uint64_t after(uint64_t span) { return exact_time(local_time() + span); }

static void compute(uint64_t span) {
    now += span;
    self->cpu_time += span;
}

/* ---- threads ---- */

/* Runs after all other destructors of the thread. */
static void end(void *argument) {
    struct thread *thread = argument;
    if (++thread->rounds < PTHREAD_DESTRUCTOR_ITERATIONS) {
        pthread_setspecific(ending, thread);
        return;
    }
    /* The system may give its handle to another one. */
    struct thread **at = &all;
    while (*at != thread) at = &(*at)->next;
    *at = thread->next;
    if (last == &thread->next) last = at;
    wake(thread, ~0u, 1 << 30);
    exiting = kernel(SYS_gettid, 0, 0, 0, 0, 0, 0);
    give(choose());
}

static void *begin(void *argument) {
    self = argument;
    pthread_setspecific(ending, self);
    wait_turn();
    return self->body(self->argument);
}

int pthread_create(pthread_t *handle, const pthread_attr_t *attributes, void *(*body)(void *),
                   void *argument) {
    if (!active) return REAL(pthread_create)(handle, attributes, body, argument);
    if (unused == threads + THREADS) fail("too many threads");
    struct thread *thread = unused++;
    thread->number = thread - threads;
    thread->body = body;
    thread->argument = argument;
    thread->member = self->member;
    int result = REAL(pthread_create)(&thread->handle, attributes, begin, thread);
    if (result) return result;
    *handle = thread->handle;
    *last = thread;
    last = &thread->next;
    return 0;
}

int pthread_join(pthread_t handle, void **result) {
    struct thread *thread = active ? all : NULL;
    while (thread && thread->handle != handle) thread = thread->next;
    if (thread) wait_until(thread, ~0u, NEVER);
    return REAL(pthread_join)(handle, result);
}

/* The server has one pool of these threads for the process, which must not die with a member. */
int pthread_setname_np(pthread_t handle, const char *name) {
    if (self && !strcmp(name, "long-reads")) self->member = 0;
    if (self) strncpy(self->name, name, sizeof self->name - 1);
    return REAL(pthread_setname_np)(handle, name);
}

int sched_yield(void) {
    if (!active) return REAL(sched_yield)();
    compute(YIELD_COST);
    turn();
    return 0;
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    if (!active) return REAL(sched_getaffinity)(pid, size, set);
    CPU_ZERO_S(size, set);
    CPU_SET_S(0, size, set);
    CPU_SET_S(1, size, set);
    return 0;
}

static long futex(const uint32_t *word, int operation, uint32_t value, const struct timespec *time,
                  uint32_t bits) {
    int command = operation & ~(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME);
    uint64_t until = NEVER;
    switch (command) {
    case FUTEX_WAKE:
        bits = ~0u; /* fall through */
    case FUTEX_WAKE_BITSET: {
        long woken = wake(word, bits, value);
        if (woken && draw(&schedule_chance) % 256 < PREEMPTED) turn();
        return woken;
    }
    case FUTEX_WAIT:
        bits = ~0u;
        if (time) until = after(nanoseconds(time));
        break;
    case FUTEX_WAIT_BITSET:
        if (time) until = exact_time(nanoseconds(time));
        break;
    default:
        fail("a futex operation that it does not know");
    }
    if (__atomic_load_n(word, __ATOMIC_SEQ_CST) != value) return errno = EAGAIN, -1;
    return wait_until(word, bits, until) ? (errno = ETIMEDOUT, -1) : 0;
}

/* Some take it for chance. */
pid_t getpid(void) { return active ? 1 : REAL(getpid)(); }

ssize_t getrandom(void *bytes, size_t length, unsigned flags) {
    if (!active) return REAL(getrandom)(bytes, length, flags);
    for (size_t i = 0; i < length; i++) ((uint8_t *)bytes)[i] = draw(&bytes_chance);
    note(self, "random", length);
    return length;
}

long syscall(long number, ...) {
    va_list rest;
    long a[6];
    va_start(rest, number);
    for (int i = 0; i < 6; i++) a[i] = va_arg(rest, long);
    va_end(rest);
    if (active && self && number == SYS_futex)
        return futex((void *)a[0], a[1], a[2], (void *)a[3], a[5]);
    if (active && number == SYS_getrandom) return getrandom((void *)a[0], a[1], a[2]);
    return kernel(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}

/* ---- time ---- */

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!active) return REAL(clock_gettime)(clock, time);
    if (now - chosen_at > TIME_SLICE) turn();
    compute(READ_COST);
    uint64_t at = local_time();
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) at += EPOCH;
    time->tv_sec = at / SECOND;
    time->tv_nsec = at % SECOND;
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    if (!active) return REAL(nanosleep)(time, left);
    wait_until(NULL, 0, after(nanoseconds(time)));
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    if (!active) return REAL(clock_nanosleep)(clock, flags, time, left);
    wait_until(NULL, 0, (flags & TIMER_ABSTIME ? exact_time : after)(nanoseconds(time)));
    return 0;
}

/* ---- files ---- */

/* As `StoreFault` in control.rs. */
enum { HEALTHY, READ_FAILS_ONCE, READS_FAIL, SLOW, HUNG, FULL };
static struct { int fault, skip; } disks[MEMBERS];

static int has(int fault) {
    if (!self || disks[self->member].fault != fault) return 0;
    if (!disks[self->member].skip) return 1;
    disks[self->member].skip--;
    return 0;
}

static void hang(void) {
    while (has(HUNG)) wait_until(disks, ~0u, NEVER);
}

/* Returns -1 for all but regular files. */
static off64_t size_of(int file) {
    struct stat status;
    return !fstat(file, &status) && S_ISREG(status.st_mode) ? status.st_size : -1;
}

static int read_fails(int file) {
    if (!self || !disks[self->member].fault || size_of(file) <= 0) return 0;
    if (!has(READ_FAILS_ONCE)) return has(READS_FAIL);
    disks[self->member].fault = HEALTHY;
    return 1;
}

static int lacks_room(int file, off64_t end) {
    hang();
    return has(FULL) && end > size_of(file);
}

/* No socket is real, so only a write to an eventfd makes an event. */
static int polled;

int epoll_wait(int poll, struct epoll_event *events, int most, int milliseconds) {
    if (!self) return REAL(epoll_wait)(poll, events, most, milliseconds);
    uint64_t until = milliseconds < 0 ? NEVER : after(milliseconds * (SECOND / 1000));
    int count;
    while (!(count = REAL(epoll_wait)(poll, events, most, 0)) && now < until)
        wait_until(&polled, ~0u, until);
    return count;
}

ssize_t read(int file, void *bytes, size_t length) {
    return read_fails(file) ? (errno = EIO, -1) : REAL(read)(file, bytes, length);
}

ssize_t pread64(int file, void *bytes, size_t length, off64_t at) {
    return read_fails(file) ? (errno = EIO, -1) : REAL(pread64)(file, bytes, length, at);
}

static void stamp(const char *text, size_t length) {
    static int is_in_line;
    if (!is_in_line) {
        dprintf(2, "%8.3f ", (double)(now - BEGINNING) / SECOND);
        if (self->member) dprintf(2, "  m%d: ", machines[self->member]);
    }
    is_in_line = text[length - 1] != '\n';
}

ssize_t write(int file, const void *bytes, size_t length) {
    if (self && file == 2 && length) stamp(bytes, length);
    if (self && file > 2) {
        if (size_of(file) < 0)
            wake(&polled, ~0u, INT_MAX);
        else if (lacks_room(file, INT64_MAX))
            return errno = ENOSPC, -1;
        note(self, "write", hash_bytes(0, bytes, length));
    }
    return REAL(write)(file, bytes, length);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t at) {
    if (lacks_room(file, at + length)) return errno = ENOSPC, -1;
    if (self) note(self, "write", hash_bytes(at, bytes, length));
    return REAL(pwrite64)(file, bytes, length, at);
}

/* No real file meets a power cut, so a sync only takes time. */
int fsync(int file) {
    hang();
    if (has(SLOW)) wait_until(NULL, 0, now + draw(&disk_chance) % (SECOND / 2));
    return 0;
}

int fdatasync(int file) { return fsync(file); }

/* The holder of the lock needs a turn to release it. */
int flock(int file, int operation) {
    if (!self || operation & LOCK_NB) return REAL(flock)(file, operation);
    int result;
    while ((result = REAL(flock)(file, operation | LOCK_NB)) && errno == EWOULDBLOCK)
        wait_until(NULL, 0, now + SECOND / 100);
    return result;
}

/* ---- commands ---- */

/* Spares the caller, which ends by itself. */
static void kill_member(int member) {
    for (last = &all; *last;) {
        if ((*last)->member == member && *last != self)
            *last = (*last)->next;
        else
            last = &(*last)->next;
    }
}

static void end_long_sleeps(int member) {
    for (struct thread *each = all; each; each = each->next)
        if (each->member == member && !each->address && each->until > now + 3600 * SECOND)
            each->until = now;
}

int unlink(const char *path) {
    int member, machine, fault, skip, drift;
    unsigned long long milliseconds;
    if (!active || strncmp(path, "/kvd-sim/", 9)) return REAL(unlink)(path);
    /* The frequent commands come first, and avoid the slow sscanf. */
    if (!strcmp(path, "/kvd-sim/return"))
        self->borrowed = 0;
    else if (!strncmp(path, "/kvd-sim/borrow/", 16))
        self->borrowed = 1 + atoi(path + 16);
    else if (!strncmp(path, "/kvd-sim/sent/", 14))
        note(self, "packet", strtoull(path + 14, NULL, 10));
    else if (sscanf(path, "/kvd-sim/drift/%d/%d", &machine, &drift) == 2 && machine < MACHINES)
        drifts[machine] = drift;
    else if (sscanf(path, "/kvd-sim/enter/%d/%d", &member, &machine) == 2 && machine < MACHINES)
        machines[self->member = member] = machine;
    else if (sscanf(path, "/kvd-sim/pause/%d/%llu", &member, &milliseconds) == 2)
        resumes[member] = now + milliseconds * 1000000;
    else if (sscanf(path, "/kvd-sim/kill/%d", &member) == 1)
        kill_member(member);
    else if (sscanf(path, "/kvd-sim/wake/%d", &member) == 1)
        end_long_sleeps(member);
    else if (sscanf(path, "/kvd-sim/disk/%d/%d/%d", &member, &fault, &skip) == 3) {
        disks[member].fault = fault;
        disks[member].skip = skip;
        wake(disks, ~0u, INT_MAX);
    } else
        fail("an unknown command");
    return 0;
}

/* Addresses count: programs hash them. Where the system does not allow it, they stay random. */
static void fix_addresses(char **arguments) {
    int before = personality(0xffffffff);
    if (before == -1 || (before & ADDR_NO_RANDOMIZE)) return;
    if (personality(before | ADDR_NO_RANDOMIZE) != -1) execv("/proc/self/exe", arguments);
}

/* Only one thread runs, and a turn passes faster within one CPU. A refusal only costs time. */
static void stay_on_cpu(void) {
    cpu_set_t set;
    CPU_ZERO(&set);
    CPU_SET(sched_getcpu(), &set);
    sched_setaffinity(0, sizeof set, &set);
    /* The woken thread must not preempt the one that is about to wait. */
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
    /* PR_FUTEX_HASH_SET_SLOTS. Linux sizes the table by the CPUs, but hundreds of threads wait. */
    prctl(78, 1, 4096, 0, 0);
}

static void hide_host(void);

__attribute__((constructor)) static void start(int count, char **arguments) {
    const char *seed = getenv("KVD_SEED");
    if (!seed || count < 1) return;
    fix_addresses(arguments);
    stay_on_cpu();
    hide_host();
    /* The default depends on the number of CPUs, and threads that take turns need no more. */
    mallopt(M_ARENA_MAX, 1);
    uint64_t chance = strtoull(seed, NULL, 10);
    schedule_chance = draw(&chance);
    bytes_chance = draw(&chance);
    disk_chance = draw(&chance);
    steps_file = open("steps", O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    self = threads;
    self->handle = pthread_self();
    pthread_key_create(&ending, end);
    unsetenv("LD_PRELOAD"); /* Not for its children. */
    active = 1;
}
