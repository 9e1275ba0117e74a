/* Preloaded into PostgreSQL, this shifts its clock by the seconds in the file SERVER_CLOCK.
 *
 * libfaketime cannot do that safely. It allocates memory to read its file, and PostgreSQL asks for the time in signal
 * handlers, so now and then a server process aborts with a corrupt heap. Reading a mapped file is safe anywhere.
 */
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("SERVER_CLOCK"), O_RDONLY);
    offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    if (offset == MAP_FAILED) {
        perror("SERVER_CLOCK");
        exit(1);
    }
    close(file);
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    result->tv_sec = now.tv_sec + (offset ? *offset : 0); /* another library's constructor may run before ours */
    result->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *result) {
    struct timeval now;
    gettimeofday(&now, NULL);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}
