/* Touches one small page of a range that only khugepaged can turn into a huge page, and stays in the background.
 * Prints the ID of that process. */

#include <err.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <unistd.h>

enum { HUGE_PAGE_SIZE = 2 << 20 };

int main(void) {
    if (daemon(0, 1) != 0) err(1, "daemon");
    char *mapping = mmap(NULL, 2 * HUGE_PAGE_SIZE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapping == MAP_FAILED) err(1, "mmap");
    char *range = mapping + -(uintptr_t)mapping % HUGE_PAGE_SIZE;
    /* The page fault would allocate a huge page if the whole range were accessible. */
    if (mprotect(range, 1, PROT_READ | PROT_WRITE) != 0) err(1, "mprotect");
    *range = 1;
    if (mprotect(range, HUGE_PAGE_SIZE, PROT_READ | PROT_WRITE) != 0) err(1, "mprotect");
    printf("%d\n", getpid());
    fclose(stdout);
    pause();
}
