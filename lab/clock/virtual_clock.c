/* Preloaded into a server: its wall clock is the 64-bit count of microseconds in the file $VIRTUAL_CLOCK_FILE.
   The monotonic clock stays real, so the server's event loop keeps running. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *epoch_microseconds;

static int64_t to_nanoseconds(struct timespec time) { return time.tv_sec * 1000000000 + time.tv_nsec; }

[[gnu::constructor]] static void map_clock_file() {
    const char *path = getenv("VIRTUAL_CLOCK_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    void *mapped = mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    close(file);
    epoch_microseconds = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    /* The allocator reads the time before constructors have run. */
    if (!epoch_microseconds || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE))
        return syscall(SYS_clock_gettime, clock, now);
    int64_t microseconds = *epoch_microseconds;
    now->tv_sec = microseconds / 1000000;
    now->tv_nsec = microseconds % 1000000 * 1000;
    return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

/* Some builds of Python wait for a lock until a wall-clock time, which the kernel would compare with the real clock. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline) {
    struct timespec wall, monotonic;
    clock_gettime(CLOCK_REALTIME, &wall);
    clock_gettime(CLOCK_MONOTONIC, &monotonic);
    int64_t due = to_nanoseconds(monotonic) + to_nanoseconds(*deadline) - to_nanoseconds(wall);
    return sem_clockwait(semaphore, CLOCK_MONOTONIC, &(struct timespec){due / 1000000000, due % 1000000000});
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds) *seconds = now.tv_sec;
    return now.tv_sec;
}
