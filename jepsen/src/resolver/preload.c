// Resolves names such as 127-0-0-1.jepsen.test without DNS. mod.rs compiles it and defines SUFFIX.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { STEP_MS = 50 };

static long delay_ms(void) {
    long delay = 0;
    FILE *file = fopen(getenv("JEPSEN_RESOLVER_DELAY"), "re");
    if (!file) return 0;
    if (fscanf(file, "%ld", &delay) != 1) delay = 0;
    fclose(file);
    return delay;
}

static void count_slow_lookup(void) {
    FILE *file = fopen(getenv("JEPSEN_RESOLVER_COUNT"), "ae");
    if (!file) return;
    fputc('.', file);
    fclose(file);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    typeof(&getaddrinfo) next = dlsym(RTLD_NEXT, "getaddrinfo");
    const char *suffix = name ? strstr(name, SUFFIX) : nullptr;
    if (!suffix) return next(name, service, hints, result);

    if (delay_ms() > 0) count_slow_lookup();
    // The delay is read at every step, so that healing also ends the lookups in flight.
    for (long waited = 0; waited < delay_ms(); waited += STEP_MS) usleep(STEP_MS * 1000);

    char address[INET_ADDRSTRLEN];
    snprintf(address, sizeof address, "%.*s", (int)(suffix - name), name);
    for (char *dash; (dash = strchr(address, '-'));) *dash = '.';
    struct addrinfo numeric = hints ? *hints : (struct addrinfo){0};
    numeric.ai_flags |= AI_NUMERICHOST;
    return next(address, service, &numeric, result);
}
