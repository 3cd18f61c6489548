/* No thread can be started while the file $THREAD_LIMIT exists, as at a container's pids.max. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

int pthread_create(pthread_t *thread, const pthread_attr_t *options, void *(*run)(void *), void *argument) {
    if (!access(getenv("THREAD_LIMIT"), F_OK)) return EAGAIN;
    return ((typeof(&pthread_create))dlsym(RTLD_NEXT, "pthread_create"))(thread, options, run, argument);
}
