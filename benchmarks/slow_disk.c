/* Preloaded into PostgreSQL: while the file that SLOW_DISK names exists, each flush takes at least 2 ms. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int fdatasync(int file) {
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    if (syscall(SYS_fdatasync, file)) return -1;
    if (access(getenv("SLOW_DISK"), F_OK)) return 0;
    end.tv_nsec += 2000000;
    end.tv_sec += end.tv_nsec / 1000000000;
    end.tv_nsec %= 1000000000;
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) continue;
    return 0;
}
