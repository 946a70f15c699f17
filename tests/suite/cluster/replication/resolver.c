/* Preloaded into a daemon, resolves the name standby.test as the file in TEST_RESOLVER says. The file has a delay in
 * seconds and an address. Without an address, the lookup fails. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name == NULL || strcmp(name, "standby.test") != 0) {
        return real(name, service, hints, found);
    }
    unsigned delay_s = 0;
    char address[16];
    FILE *file = fopen(getenv("TEST_RESOLVER"), "r");
    int count = fscanf(file, "%u %15s", &delay_s, address);
    fclose(file);
    sleep(delay_s);
    return count == 2 ? real(address, service, hints, found) : EAI_AGAIN;
}
