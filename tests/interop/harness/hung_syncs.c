/* A preloaded library that blocks fdatasync below the directory HUNG_SYNCS_DIR while the file HUNG_SYNCS_FLAG exists. */

#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("HUNG_SYNCS_DIR"))) {
        while (access(getenv("HUNG_SYNCS_FLAG"), F_OK) == 0) usleep(10000);
    }
    return syscall(SYS_fdatasync, file);
}
