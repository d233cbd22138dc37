/* A preloaded library that delays each fdatasync below the directory SLOW_SYNCS_DIR by 0.9 seconds.
 * If SLOW_SYNCS_FLAG is set, it does so only while that file exists. */

#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    const char *flag = getenv("SLOW_SYNCS_FLAG");
    int is_slow = !flag || access(flag, F_OK) == 0;
    if (is_slow && readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("SLOW_SYNCS_DIR"))) {
        usleep(900000);
    }
    return syscall(SYS_fdatasync, file);
}
