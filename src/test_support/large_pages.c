/* A kernel with pages of 64 KiB, like that of many arm64 servers, for tests on other hosts.
 *
 * Preloaded into larderd and the tests of the store, see `large_pages.rs`. It does what such a kernel does:
 *
 *   sysconf   returns this page size
 *   mmap      returns a multiple of it
 *   madvise   refuses an address inside a page, and extends the range to the end of its last page
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static const size_t PAGE_SIZE = 64 << 10;

static size_t rounded_up(size_t size, size_t page_size) {
    return (size + page_size - 1) & ~(page_size - 1);
}

long sysconf(int name) {
    static long (*real)(int);
    if (name == _SC_PAGESIZE) {
        return (long)PAGE_SIZE;
    }
    if (!real) {
        real = (long (*)(int))dlsym(RTLD_NEXT, "sysconf");
    }
    return real(name);
}

int madvise(void *start, size_t size, int advice) {
    if ((uintptr_t)start % PAGE_SIZE != 0) {
        errno = EINVAL;
        return -1;
    }
    return (int)syscall(SYS_madvise, start, rounded_up(size, PAGE_SIZE), advice);
}

void *mmap(void *wanted, size_t size, int protection, int flags, int file, off_t offset) {
    if (wanted) {
        return (void *)syscall(SYS_mmap, wanted, size, protection, flags, file, offset);
    }
    /* Reserve one page more, and release what is before and after the aligned part. */
    size = rounded_up(size, PAGE_SIZE);
    int reserve = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    char *begin = (char *)syscall(SYS_mmap, NULL, size + PAGE_SIZE, PROT_NONE, reserve, -1, 0);
    if (begin == MAP_FAILED) {
        return MAP_FAILED;
    }
    char *start = (char *)rounded_up((uintptr_t)begin, PAGE_SIZE);
    if (start > begin) {
        munmap(begin, start - begin);
    }
    munmap(start + size, begin + PAGE_SIZE - start);
    return (void *)syscall(SYS_mmap, start, size, protection, flags | MAP_FIXED, file, offset);
}

void *mmap64(void *wanted, size_t size, int protection, int flags, int file, off_t offset) {
    return mmap(wanted, size, protection, flags, file, offset);
}
