/* SPDX-License-Identifier: Apache-2.0 */
/* The ioctls of a fencefs mount. docs/control-file.md describes their rules and errors. */

#ifndef FENCEFS_H
#define FENCEFS_H

#include <stdint.h>
#include <sys/ioctl.h>

/* Fill each structure with zeros, and set its field `version` to this. */
#define FENCEFS_IOC_VERSION 1

/* Removals. Make these calls on a file .fencefs/control. */

#define FENCEFS_SCOPE_GLOBAL 0
#define FENCEFS_SCOPE_TENANT 1

#define FENCEFS_REMOVE_LOGICAL 1

#define FENCEFS_STATE_PENDING 0
#define FENCEFS_STATE_REMOVING 1
#define FENCEFS_STATE_APPLIED 2
#define FENCEFS_STATE_COMPLETE 3 /* Only this state is the acknowledgement. */
#define FENCEFS_STATE_FAILED 4   /* The daemon will try again. */

struct fencefs_remove_all {
    uint32_t version;
    uint32_t scope;      /* FENCEFS_SCOPE_* */
    uint32_t flags;      /* 0 or FENCEFS_REMOVE_LOGICAL */
    uint32_t state;      /* out: FENCEFS_STATE_* */
    char tenant[256];    /* ends with a NUL, and is empty for the global scope */
    uint64_t generation; /* REMOVE_ALL returns it, and QUERY takes it */
    uint64_t reserved;
};

/* Requests a removal. When the call returns, the request is durable, but need not be complete. */
#define FENCEFS_IOC_REMOVE_ALL _IOWR(0xFC, 1, struct fencefs_remove_all)
/* Returns the state of the request with this scope, tenant and generation. */
#define FENCEFS_IOC_QUERY _IOWR(0xFC, 2, struct fencefs_remove_all)

/* Gives names to files that were opened with O_TMPFILE. Make the call on one of them. */

struct fencefs_link {
    uint32_t version;
    uint32_t count; /* 0 to 64 */
    uint64_t epoch; /* the tenant's epoch that the caller expects */
    uint64_t reserved;
    int32_t error[64];  /* out: 0 or an errno, for each file */
    uint64_t inode[64]; /* st_ino of each file */
    char names[7168];   /* one name after another, each ending with a NUL */
};

#define FENCEFS_IOC_LINK _IOWR(0xFC, 3, struct fencefs_link)

/* Tells which keys exist. Make the call on the directory TENANT/.fencefs/by-key. */

#define FENCEFS_FIND_USE 1

struct fencefs_find {
    uint32_t version;
    uint32_t count; /* 0 to 64 */
    uint32_t flags; /* 0 or FENCEFS_FIND_USE */
    uint32_t reserved;
    uint64_t has_ttl;  /* out: bit N is set if key N has a time to live, its tenant's or its own */
    int32_t error[64]; /* out: 0 or an errno, for each key */
    char keys[7168];   /* paths below the tenant, not encoded, each ending with a NUL */
};

#define FENCEFS_IOC_FIND _IOWR(0xFC, 4, struct fencefs_find)

/* Loading keys. Make these calls on the keys' directory, with file names in `keys` and no flags. */

#define FENCEFS_IOC_LOOK_UP _IOWR(0xFC, 5, struct fencefs_find)
/* Returns the number of a new channel. */
#define FENCEFS_IOC_CONNECT _IOR(0xFC, 6, uint64_t)
/* Takes the channel's number in `has_ttl`. */
#define FENCEFS_IOC_BORROW _IOWR(0xFC, 7, struct fencefs_find)

/* Protects keys from eviction and expiry. Make the call on the directory TENANT/.fencefs/by-key. */

struct fencefs_retain {
    uint32_t version;
    uint32_t count;   /* 0 to 128 */
    uint32_t seconds; /* 0 ends the retentions */
    uint32_t reserved;
    int32_t error[128]; /* out: 0 or an errno, for each key */
    char keys[15360];   /* paths below the tenant, not encoded, each ending with a NUL */
};

#define FENCEFS_IOC_RETAIN _IOWR(0xFC, 10, struct fencefs_retain)

#endif
