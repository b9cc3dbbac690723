/* Clears a tenant, and exits with 0 only if the removal is complete within about a minute. */

#include <err.h>
#include <fcntl.h>
#include <inttypes.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>

#include <fencefs.h>

int main(int argc, char **argv)
{
    struct fencefs_remove_all request = {.version = FENCEFS_IOC_VERSION, .scope = FENCEFS_SCOPE_TENANT};
    if (argc != 3 || strlen(argv[2]) >= sizeof request.tenant)
        errx(2, "usage: clear-tenant MOUNTPOINT/.fencefs/control TENANT");
    strcpy(request.tenant, argv[2]);

    int control = open(argv[1], O_RDWR);
    if (control < 0)
        err(1, "cannot open %s", argv[1]);
    if (ioctl(control, FENCEFS_IOC_REMOVE_ALL, &request) < 0)
        err(1, "cannot clear the tenant %s", request.tenant);

    for (int waited_ms = 0; request.state != FENCEFS_STATE_COMPLETE; waited_ms += 50) {
        if (request.state == FENCEFS_STATE_FAILED)
            errx(1, "removal %" PRIu64 " has failed, and the daemon will try again", request.generation);
        if (waited_ms >= 60000)
            errx(1, "removal %" PRIu64 " is not complete yet, and continues", request.generation);
        poll(NULL, 0, 50);
        if (ioctl(control, FENCEFS_IOC_QUERY, &request) < 0)
            err(1, "cannot query removal %" PRIu64, request.generation);
    }
    printf("removal %" PRIu64 " is complete\n", request.generation);
    return 0;
}
