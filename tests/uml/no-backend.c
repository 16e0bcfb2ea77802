/* Preloaded into nbd-client, it imitates Linux before 5.14, whose NBD devices have no file `backend` in sysfs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <string.h>

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int);
    va_end(rest);
    if (strncmp(path, "/sys/", 5) == 0 && strstr(path, "/backend") != NULL) {
        errno = ENOENT;
        return -1;
    }
    int (*real)(const char *, int, ...) = dlsym(RTLD_NEXT, "open64");
    return real(path, flags, mode);
}
