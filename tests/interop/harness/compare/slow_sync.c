/* A library to preload: every fsync and fdatasync takes DELAY_US microseconds longer. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    usleep(DELAY_US);
    return syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }

int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
