// Shifts the clocks of a process into which it is preloaded. The file that SHIFTED_CLOCKS names has two numbers of
// seconds, for the wall clock and for the monotonic one, and a test may change them while the process is frozen.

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
#include <unistd.h>

struct shifts {
    int64_t wall, monotonic;
};

static const volatile struct shifts *shifts;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void start(void) {
    if (shifts) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("SHIFTED_CLOCKS"), O_RDONLY | O_CLOEXEC);
    shifts = mmap(NULL, sizeof *shifts, PROT_READ, MAP_SHARED, file, 0);
    if (shifts == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    start();
    int result = real_clock_gettime(clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += shifts->wall;
    if (clock == CLOCK_MONOTONIC) time->tv_sec += shifts->monotonic;
    return result;
}

// The kernel gets the deadline of a wait in its own time.
long syscall(long number, ...) {
    start();
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && ((int)arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(struct timespec *)arguments[3];
        deadline.tv_sec -= arguments[1] & FUTEX_CLOCK_REALTIME ? shifts->wall : shifts->monotonic;
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
