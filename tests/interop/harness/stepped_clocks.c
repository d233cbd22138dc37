/* A preloaded library that moves the clocks of a running process. The file STEPPED_CLOCKS_FILE has two 64-bit numbers
 * of seconds. The first is added to the monotonic clock, and the second to the system clock. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

static const int64_t no_steps[2];
static const volatile int64_t *steps = no_steps;

__attribute__((constructor)) static void map_steps(void) {
    steps = mmap(NULL, sizeof no_steps, PROT_READ, MAP_SHARED, open(getenv("STEPPED_CLOCKS_FILE"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) original = dlsym(RTLD_NEXT, "clock_gettime");
    int result = original(clock, time);
    if (clock == CLOCK_MONOTONIC) time->tv_sec += steps[0];
    if (clock == CLOCK_REALTIME) time->tv_sec += steps[1];
    return result;
}

long syscall(long number, ...) {
    static long (*original)(long, ...);
    if (!original) original = dlsym(RTLD_NEXT, "syscall");
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);

    /* Rust passes the deadline of a wait as a time of the monotonic clock, which the kernel has not moved. */
    struct timespec deadline;
    if (number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(struct timespec *)arguments[3];
        deadline.tv_sec = deadline.tv_sec > steps[0] ? deadline.tv_sec - steps[0] : 0;
        arguments[3] = (long)&deadline;
    }
    return original(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
