/* SPDX-License-Identifier: Apache-2.0 */
/* The ioctls of a fencefs mount, with their rules and errors. */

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

/*
 * The calls follow the rules and permissions of the commands
 * `remove-all` and `query`, and fail with these errors:
 *
 * - EINVAL: `version`, `scope` or a flag is unknown, or `reserved` is not 0.
 * - EINVAL: The scope is global, but the call names a tenant or sets the flag for a logical removal.
 * - EINVAL: The tenant's name is invalid, or the queried `generation` belongs to a request with another
 *   scope.
 * - ENOENT: The tenant does not exist, or no request has this `generation`.
 * - EHOSTUNREACH: The store is part of a fleet, and the fleet's etcd does not answer.
 * - EBADF: The call requests a removal, and the control file is not open for writing.
 * - ENOTTY: The ioctl number is unknown, or the descriptor is not that of a control file.
 */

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

/*
 * The daemon links the files in the order given. Eviction takes that order for the order of the blocks in a
 * prompt. When the call returns, lookups find the new names.
 *
 * Each file gets its name in the directory that was passed to its open with O_TMPFILE. All files must still
 * be open. The calling process must have created all of them in that one directory, under one user ID. A
 * daemon in another PID namespace cannot identify the process, so it checks only the user and the directory.
 * The directory's permissions were checked when each file was opened, and the ioctl does not check them
 * again.
 *
 * If one file cannot be linked, the daemon still links the others. It reports each file's result in the array
 * `error`:
 *
 * - ESTALE: The file was opened in another epoch of the tenant than the field `epoch` says, or a `remove-all`
 *   has discarded the file since it was opened.
 * - EPERM: The file does not meet the conditions above, or it has been linked before.
 * - EPERM: The name is `.fencefs`, in a directory where that name is reserved.
 * - EINVAL: The name is empty, is `.` or `..`, or contains a slash.
 * - ENAMETOOLONG: The name is too long.
 * - ENOENT: The directory no longer exists, or the file was opened with O_EXCL, which forbids linking it.
 * - EEXIST, ENOSPC, EDQUOT, EIO, EBUSY: These have the same causes as for linkat(2) on the mount.
 *
 * In these cases the ioctl itself fails, and links nothing:
 *
 * - EINVAL: `version` is unknown, `count` or `reserved` is out of range, or `names` has fewer than `count`
 *   names.
 * - ESTALE: The descriptor was opened before a crash of the daemon.
 * - ENOTTY: The descriptor was not opened with O_TMPFILE.
 */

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

/*
 * A value that is still being written does not count.
 *
 * The call counts neither hits nor misses in the statistics.
 *
 * If `flags` is 1, the eviction policy counts a use of each key that is found, in the order given. This
 * changes none of the file's timestamps.
 *
 * The daemon reports each key's result in the array `error`:
 *
 * - ENOENT: The key does not exist, or is a directory.
 * - EACCES: The caller lacks search permission on a directory in the key's path. If `flags` is 1, the caller
 *   also gets this error for a file that it may not read.
 * - ENAMETOOLONG: The key has more than 3,072 bytes.
 *
 * In these cases the ioctl itself fails:
 *
 * - EINVAL: `version` or a flag is unknown, `count` or `reserved` is out of range, or `keys` has fewer than
 *   `count` keys.
 * - ENOTTY: The descriptor is not that of a `by-key` directory.
 */

/* Loading keys. Make these calls on the keys' directory, with file names in `keys`. */

#define FENCEFS_IOC_LOOK_UP _IOWR(0xFC, 5, struct fencefs_find)
/* Returns the number of a new channel. */
#define FENCEFS_IOC_CONNECT _IOR(0xFC, 6, uint64_t)
/* Takes the channel's number in `has_ttl`. */
#define FENCEFS_IOC_BORROW _IOWR(0xFC, 7, struct fencefs_find)
/* The only flag of `BORROW`. `LOOK_UP` has none. */
#define FENCEFS_BORROW_UNVERIFIED 1

/*
 * - `LOOK_UP` tells which of the names have a value. The daemon answers from its index in memory. A missing
 *   name counts as a miss. The eviction policy does not count the call as a use of the keys.
 * - `CONNECT` sets up a *channel*, which is the socket through which the daemon sends the borrowed
 *   descriptors. To get a channel, take these steps:
 *   1. Call `CONNECT`, which returns the new channel's number.
 *   2. Within a second, connect a `SOCK_SEQPACKET` socket to `TENANT/.fencefs/NUMBER`, where NUMBER is the
 *      channel's number as 16 hexadecimal digits.
 *   3. Receive one message on that socket. The descriptor in this message is the channel.
 *   4. Close the socket of step 2, because it would keep the mount from being unmounted.
 * - `BORROW` opens the values in the order given, and counts a hit and a use for each. Pass the channel's
 *   number in the field `has_ttl`. Before the call returns, the daemon sends one message on the channel. The
 *   message has a read-only descriptor for each name whose `error` is 0. If no name succeeded, the daemon
 *   sends no message.
 * - With `FENCEFS_BORROW_UNVERIFIED`, the daemon also lends values whose checksum an open would verify first.
 *   The caller must then compare what it reads with the checksum in the descriptor's attribute `user.fencefs`,
 *   which docs/dev/format.md describes. Daemons before 0.9.0 refuse the flag with EINVAL.
 *
 * The daemon reports each name's result in the array `error`:
 *
 * - ENOENT: The name has no value.
 * - EAGAIN: The daemon cannot serve this name through the ioctl. Use an ordinary open(2) or stat(2) on its
 *   path, which either works or gives the exact error. `BORROW` stops at such a name, and reports EAGAIN for
 *   all later names too.
 *
 * In these cases the ioctl itself fails:
 *
 * - EINVAL: The argument is malformed, or a name is empty or contains a slash.
 * - EACCES: The caller lacks search permission on the directory.
 * - ENOTDIR: The descriptor is not that of a directory.
 * - EOPNOTSUPP: The daemon does not lend descriptors on this mount.
 * - EPERM: This caller may not borrow, or the directory is the root of the mount.
 * - EBUSY: The tenant already has 256 channels, or 16 channels that nobody has connected to yet.
 * - EBUSY: A new daemon is taking over the mount.
 * - ENOTCONN: The channel does not belong to the running daemon. Get a new channel with `CONNECT`.
 * - EAGAIN: The channel still has an unread message, or the unread messages on all of the tenant's channels
 *   would hold more than 512 descriptors.
 */

/* Protects keys from eviction and expiry. Make the call on TENANT/.fencefs/control. */

struct fencefs_retain {
    uint32_t version;
    uint32_t count;   /* 0 to 128 */
    uint32_t seconds; /* 0 ends the retentions */
    uint32_t reserved;
    int32_t error[128]; /* out: 0 or an errno, for each key */
    char keys[15360];   /* paths below the tenant, not encoded, each ending with a NUL */
};

#define FENCEFS_IOC_RETAIN _IOWR(0xFC, 10, struct fencefs_retain)

/*
 * The daemon handles the keys in the order given. The call does not count as a hit or a miss, and the
 * eviction policy does not count it as a use of the keys.
 *
 * The daemon reports each key's result in the array `error`:
 *
 * - ENOENT: The key does not exist, is not a regular file, or is being deleted by a `remove-all`.
 * - EACCES: The caller lacks search permission on a directory in the key's path, or write permission on the
 *   file.
 * - EDQUOT: Retaining this key would exceed the tenant's limit on retentions, or an earlier key of this call
 *   was refused for that reason.
 * - ENAMETOOLONG: The key has more than 3,072 bytes.
 *
 * In these cases the ioctl itself fails:
 *
 * - EINVAL: `version` is unknown, `count` or `reserved` is out of range, or `keys` has fewer than `count`
 *   keys.
 * - EBADF: The control file is not open for writing.
 * - ENOTTY: The descriptor is not that of a control file, or the daemon is older than 0.9.0.
 */

#endif
