/* A preloaded library that makes each file read of the server take 200 ms while the file SLOW_READS_FLAG exists. */

#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Makes the page cache look empty. The server calls preadv2 only with RWF_NOWAIT, and not through its C wrapper. */
__attribute__((constructor)) static void hide_page_cache(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_preadv2, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EAGAIN),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof rules / sizeof rules[0], rules};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program)) abort();
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t position) {
    if (access(getenv("SLOW_READS_FLAG"), F_OK) == 0) usleep(200000);
    return syscall(SYS_pread64, file, buffer, length, position);
}
