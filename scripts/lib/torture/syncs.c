/* Simulates a slow or hung disk for one process. Load it with LD_PRELOAD, and set TORTURE_SYNC_DELAY to a file that
 * contains a double: the seconds to wait before each fsync and fdatasync. The file is memory-mapped and polled, so
 * resetting the delay releases a hung sync. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_US 10000

static const volatile double *delay;

__attribute__((constructor)) static void map_delay(void) {
    const char *path = getenv("TORTURE_SYNC_DELAY");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) _exit(97);
    void *at = mmap(NULL, sizeof(double), PROT_READ, MAP_SHARED, file, 0);
    if (at == MAP_FAILED) _exit(97);
    close(file);
    delay = at;
}

static int delayed(long call, int file) {
    for (double waited = 0; delay && waited < *delay; waited += POLL_US / 1e6) usleep(POLL_US);
    return (int)syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }

int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
