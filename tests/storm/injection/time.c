/* Gives the TLS libraries their node's clock (see sitecustomize.py). They check certificates against time(2).
 *
 * libfaketime would also shift clock_gettime(2), from which gRPC computes deadlines that it passes to the kernel.
 */
#include <stdio.h>
#include <stdlib.h>
#include <sys/utsname.h>
#include <time.h>
#include <unistd.h>

static long seconds_ahead(void) {
    const char *folder = getenv("FLOTA_STORM_NODES");
    char path[4096], seconds[32] = {0};
    struct utsname machine;
    if (folder == NULL || uname(&machine) != 0)
        return 0;
    snprintf(path, sizeof path, "%s/clocks/%s", folder, machine.nodename);
    return readlink(path, seconds, sizeof seconds - 1) > 0 ? atol(seconds) : 0;
}

time_t time(time_t *result) {
    struct timespec real;
    clock_gettime(CLOCK_REALTIME, &real);
    time_t now = real.tv_sec + seconds_ahead();
    if (result != NULL)
        *result = now;
    return now;
}
