// For LD_PRELOAD: the time of day is off by the seconds in the file that WRONG_CLOCK names, a signed number of 8 bytes.
// The file may be changed while the program runs. Clocks that only tick stay as they are.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int (*right_clock)(clockid_t, struct timespec *);
static const volatile int64_t *off_s;

// An allocator may look at the clock before any constructor has run.
__attribute__((constructor)) static void begin(void) {
    right_clock = dlsym(RTLD_NEXT, "clock_gettime");
    int file = open(getenv("WRONG_CLOCK"), O_RDONLY);
    off_s = mmap(NULL, sizeof *off_s, PROT_READ, MAP_SHARED, file, 0);
    if (off_s == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!off_s) begin();
    int failed = right_clock(clock, time);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) time->tv_sec += *off_s;
    return failed;
}
