/* Preloaded into Python, this shifts its wall clock by CLOCK_OFFSET seconds, and runs it CLOCK_SPEED times as fast.
 *
 * libfaketime gets the deadlines of timed waits wrong at such a speed, so that a short wait can take minutes.
 */
#define _GNU_SOURCE
#include <semaphore.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const long long SECOND = 1000000000;
static long long offset, speed = 1, began;

__attribute__((constructor)) static void read_environment(void) {
    began = time(NULL) * SECOND;
    offset = atoll(getenv("CLOCK_OFFSET")) * SECOND;
    speed = atoll(getenv("CLOCK_SPEED"));
}

int clock_gettime(clockid_t clock, struct timespec *result) {
    int error = syscall(SYS_clock_gettime, clock, result);
    if (error || clock != CLOCK_REALTIME) return error;
    long long now = began + (result->tv_sec * SECOND + result->tv_nsec - began) * speed + offset;
    result->tv_sec = now / SECOND;
    result->tv_nsec = now % SECOND;
    return 0;
}

/* Python's locks wait until a time on the wall clock, but the kernel knows only the true one. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec wall, steady;
    clock_gettime(CLOCK_REALTIME, &wall);
    clock_gettime(CLOCK_MONOTONIC, &steady);
    long long left = (deadline->tv_sec - wall.tv_sec) * SECOND + deadline->tv_nsec - wall.tv_nsec;
    long long end = steady.tv_sec * SECOND + steady.tv_nsec + left;
    return sem_clockwait(semaphore, CLOCK_MONOTONIC, &(struct timespec){end / SECOND, end % SECOND});
}
