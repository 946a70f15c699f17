/* A host with 64 cores, for tests on smaller ones. Preloaded into larderd, see `container.rs`. */

#define _GNU_SOURCE
#include <sched.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    (void)pid;
    CPU_ZERO_S(size, cores);
    for (int core = 0; core < 64; core++) {
        CPU_SET_S(core, size, cores);
    }
    return 0;
}
