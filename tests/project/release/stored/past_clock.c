/* Sets the wall clock of a process back by AGE_S seconds. Monotonic clocks stay as they are.
 *
 * libfaketime needs environment variables for that, which Sixfold does not pass to sandboxes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define UPTIME_S_MAX 1000000000 /* a later deadline is one of the wall clock */

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec -= AGE_S;
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    int result = syscall(SYS_gettimeofday, now, zone);
    now->tv_sec -= AGE_S;
    return result;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds)
        *seconds = now.tv_sec;
    return now.tv_sec;
}

/* The kernel compares the deadline with the real clock. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    static typeof(pthread_cond_timedwait) *real_wait;
    if (!real_wait)
        real_wait = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    struct timespec real_deadline = *deadline;
    if (real_deadline.tv_sec > UPTIME_S_MAX)
        real_deadline.tv_sec += AGE_S;
    return real_wait(condition, mutex, &real_deadline);
}
