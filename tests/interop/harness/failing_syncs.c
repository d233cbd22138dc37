/* A preloaded library that fails each fdatasync with EIO while the file FAILING_SYNCS_FLAG exists. */

#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    if (access(getenv("FAILING_SYNCS_FLAG"), F_OK) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fdatasync, file);
}
