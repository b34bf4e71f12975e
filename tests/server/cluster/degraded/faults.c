/* Preloaded into a member. Each fault is active while the file $FAULTS.<name> exists. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <netdb.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REAL(name) ((typeof(&name))dlsym(RTLD_NEXT, #name))

static int is_active(const char *name) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s.%s", getenv("FAULTS"), name);
    return access(path, F_OK) == 0;
}

/* Names below .test resolve to the loopback address, but slowly. */
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **out) {
    if (name && strstr(name, ".test")) {
        if (is_active("no-resolver")) return EAI_AGAIN;
        usleep(2500 * 1000);
        name = "127.0.0.1";
    }
    return REAL(getaddrinfo)(name, service, hints, out);
}

int fdatasync(int file) {
    while (is_active("hung-disk")) usleep(10 * 1000);
    if (is_active("slow-disk")) usleep(500 * 1000);
    return REAL(fdatasync)(file);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    return is_active("no-threads") ? EAGAIN : REAL(pthread_create)(thread, attributes, run, argument);
}
