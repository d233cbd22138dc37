/* A preloaded library that delays each fdatasync below the directory SLOW_SYNCS_DIR by 0.9 seconds. */

#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("SLOW_SYNCS_DIR"))) {
        usleep(900000);
    }
    return syscall(SYS_fdatasync, file);
}
