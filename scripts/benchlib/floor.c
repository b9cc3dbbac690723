// The least that a FUSE server can do for an engine's put, for scripts/bench: what it takes is the cost of FUSE itself.
//
//   floor DIRECTORY MOUNTPOINT      as root, on Linux 6.9 or newer; returns when mounted, and serves until it is unmounted
//
// Like fencefs it stages a value, has the kernel write it (passthrough), and at its rename writes one attribute and moves it into a shard.
// It also polls and raises its priority as fencefs does. But it checks nothing, has no quota, keeps names only in memory, and cannot read
// or list. Not a filesystem for use.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <time.h>
#include <unistd.h>

// From protocol 7.40, which is newer than the headers of some distributions.
struct backing_map { int32_t fd; uint32_t flags; uint64_t padding; };
struct open_reply { uint64_t handle; uint32_t flags; int32_t backing; };
struct init_reply {
    uint32_t major, minor, max_readahead, flags;
    uint16_t max_background, congestion_threshold;
    uint32_t max_write, time_granularity;
    uint16_t max_pages, map_alignment;
    uint32_t flags2, max_stack_depth, unused[6];
};
#define BACKING_OPEN _IOW(229, 1, struct backing_map)
#define BACKING_CLOSE _IOW(229, 2, uint32_t)
#define OPEN_PASSTHROUGH (1 << 7)
#define INIT2_PASSTHROUGH (1 << 5)

#define CACHE_SECONDS 86400
#define MAX_WRITE (128 << 10)
#define POLL_SECONDS 50e-6
#define NICE -15
#define SHARDS 256
#define BUCKET_BITS 18
#define ATTRIBUTE_BYTES 208
#define NO_REPLY INT32_MIN

// A value's file, which has the same name in staging and in its shard.
struct record { int fd, backing, shard; char name[17]; };

// A node's id is its address. Nodes are never freed.
struct node {
    struct node *next, *parent;
    char *name;
    int is_directory;
    // The writer's descriptor and the awaited rename: the record is closed after both.
    int holds;
    uint64_t size;
    struct record record;
};

static struct node *buckets[1 << BUCKET_BITS], root = {.is_directory = 1, .name = ""};
static int device, staging, shards[SHARDS];
// Made ahead, while a client writes.
static struct record spare;

static int require(int result, const char *what) {
    if (result >= 0) return result;
    fprintf(stderr, "floor: cannot %s: %s\n", what, strerror(errno));
    exit(1);
}

static uint64_t mix(uint64_t number) { return number * 0x9e3779b97f4a7c15u; }
static struct node *node_of(uint64_t id) { return id == FUSE_ROOT_ID ? &root : (struct node *)id; }
static uint64_t id_of(struct node *node) { return node == &root ? FUSE_ROOT_ID : (uint64_t)node; }

// The link that points to a name's node, or to none.
static struct node **link_to(struct node *parent, const char *name) {
    uint64_t hash = (uint64_t)parent;
    for (const char *letter = name; *letter; letter++) hash = hash * 31 + *letter;
    struct node **link = &buckets[mix(hash) >> (64 - BUCKET_BITS)];
    while (*link && ((*link)->parent != parent || strcmp((*link)->name, name))) link = &(*link)->next;
    return link;
}

static struct node *remove_name(struct node *parent, const char *name) {
    struct node **link = link_to(parent, name), *node = *link;
    if (node) {
        *link = node->next;
        free(node->name);
        node->next = NULL;
        node->name = NULL;
    }
    return node;
}

static struct node *add_name(struct node *node, struct node *parent, const char *name) {
    node->parent = parent;
    node->name = strdup(name);
    return *link_to(parent, name) = node;
}

static void make_spare(void) {
    static uint64_t serial;
    if (spare.fd) return;
    uint64_t number = mix(++serial);
    snprintf(spare.name, sizeof spare.name, "%016llx", (unsigned long long)number);
    spare.shard = shards[number >> 56];
    spare.fd = require(openat(staging, spare.name, O_CREAT | O_EXCL | O_RDWR, 0644), "create a record");
    spare.backing = require(ioctl(device, BACKING_OPEN, &(struct backing_map){.fd = spare.fd}), "register a record");
}

static void release(struct node *node) {
    if (--node->holds) return;
    ioctl(device, BACKING_CLOSE, &node->record.backing);
    close(node->record.fd);
}

static void measure(struct node *node) {
    struct stat found;
    if (node->holds && !fstat(node->record.fd, &found)) node->size = found.st_size;
}

static void publish(struct node *node) {
    struct record *record = &node->record;
    // Distinct, or ext4 would share one block among all records' attributes.
    char attribute[ATTRIBUTE_BYTES] = {0};
    memcpy(attribute, record->name, sizeof record->name);
    require(fsetxattr(record->fd, "user.floor", attribute, sizeof attribute, 0), "write an attribute");
    require(renameat2(staging, record->name, record->shard, record->name, RENAME_NOREPLACE), "move a record");
    release(node);
}

static struct fuse_attr attributes(struct node *node) {
    int mode = node->is_directory ? S_IFDIR | 0777 : S_IFREG | 0666;
    return (struct fuse_attr){.ino = id_of(node), .size = node->size, .mode = mode, .nlink = 1, .blksize = 4096};
}

static int reply_entry(char *out, struct node *node) {
    struct fuse_entry_out entry = {.entry_valid = CACHE_SECONDS, .attr_valid = CACHE_SECONDS};
    if (node) {
        entry.nodeid = id_of(node);
        entry.attr = attributes(node);
    }
    memcpy(out, &entry, sizeof entry);
    return sizeof entry;
}

static int reply_create(char *out, struct node *parent, const char *name) {
    struct node *node = add_name(calloc(1, sizeof *node), parent, name);
    make_spare();
    node->record = spare;
    node->holds = 2;
    spare.fd = 0;
    int length = reply_entry(out, node);
    struct open_reply opened = {.flags = OPEN_PASSTHROUGH, .backing = node->record.backing};
    memcpy(out + length, &opened, sizeof opened);
    return length + sizeof opened;
}

static int reply_init(char *out, const struct fuse_init_in *offer) {
    struct init_reply init = {
        .major = 7, .minor = 40, .max_readahead = offer->max_readahead, .max_background = 1024, .congestion_threshold = 1000,
        .max_write = MAX_WRITE, .flags2 = INIT2_PASSTHROUGH, .max_stack_depth = 1,
        .flags = FUSE_ATOMIC_O_TRUNC | FUSE_BIG_WRITES | FUSE_PARALLEL_DIROPS | FUSE_DONT_MASK | FUSE_POSIX_ACL
            | FUSE_HANDLE_KILLPRIV_V2 | FUSE_INIT_EXT,
    };
    memcpy(out, &init, sizeof init);
    return sizeof init;
}

// Returns the length of the reply in `out`, a negative errno, or NO_REPLY.
static int serve(const struct fuse_in_header *request, char *out) {
    const char *in = (const char *)(request + 1);
    struct node *node = node_of(request->nodeid), *child;
    switch (request->opcode) {
    case FUSE_INIT:
        return reply_init(out, (const struct fuse_init_in *)in);
    case FUSE_LOOKUP:
        return reply_entry(out, *link_to(node, in));
    case FUSE_GETATTR:
        *(struct fuse_attr_out *)out = (struct fuse_attr_out){.attr_valid = CACHE_SECONDS, .attr = attributes(node)};
        return sizeof(struct fuse_attr_out);
    case FUSE_MKDIR:
        child = add_name(calloc(1, sizeof *child), node, in + sizeof(struct fuse_mkdir_in));
        child->is_directory = 1;
        return reply_entry(out, child);
    case FUSE_CREATE:
        return reply_create(out, node, in + sizeof(struct fuse_create_in));
    case FUSE_GETXATTR:
        return -ENODATA;
    case FUSE_FLUSH:
        measure(node);
        return 0;
    case FUSE_RELEASE:
        release(node);
        return 0;
    case FUSE_RENAME: {
        const char *old_name = in + sizeof(struct fuse_rename_in), *new_name = old_name + strlen(old_name) + 1;
        if (!(child = remove_name(node, old_name))) return -ENOENT;
        publish(add_name(child, node_of(((const struct fuse_rename_in *)in)->newdir), new_name));
        return 0;
    }
    case FUSE_UNLINK:
        if (!(child = remove_name(node, in))) return -ENOENT;
        return unlinkat(child->record.shard, child->record.name, 0) ? -errno : 0;
    case FUSE_FORGET:
    case FUSE_BATCH_FORGET:
    case FUSE_INTERRUPT:
        return NO_REPLY;
    default:
        return -ENOSYS;
    }
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Serves one request; false when the mount is gone.
static int serve_next(void) {
    static _Alignas(8) char in[2 * MAX_WRITE], out[4096];
    struct pollfd polled = {.fd = device, .events = POLLIN};
    for (double until = now() + POLL_SECONDS; !poll(&polled, 1, 0) && now() < until;) {}
    if (read(device, in, sizeof in) < 0) return errno == EINTR || errno == ENOENT;
    const struct fuse_in_header *request = (const struct fuse_in_header *)in;
    struct fuse_out_header *reply = (struct fuse_out_header *)out;
    int length = serve(request, out + sizeof *reply);
    if (length == NO_REPLY) return 1;
    *reply = (struct fuse_out_header){sizeof *reply + (length > 0 ? length : 0), length < 0 ? length : 0, request->unique};
    if (write(device, out, reply->len) < 0 && errno != ENOENT) return 0;
    // The request that precedes a first write.
    if (request->opcode == FUSE_GETXATTR) make_spare();
    return 1;
}

static int make_directory(int parent, const char *name) {
    require(mkdirat(parent, name, 0700), "make a directory");
    return require(openat(parent, name, O_RDONLY), "open a directory");
}

int main(int argc, char **argv) {
    if (argc != 3) {
        fputs("usage: floor DIRECTORY MOUNTPOINT\n", stderr);
        return 2;
    }
    char text[128];
    int top = require(open(argv[1], O_RDONLY), "open the directory");
    staging = make_directory(top, "staging");
    for (int shard = 0; shard < SHARDS; shard++) {
        snprintf(text, sizeof text, "%02x", shard);
        shards[shard] = make_directory(top, text);
    }
    device = require(open("/dev/fuse", O_RDWR), "open /dev/fuse");
    snprintf(text, sizeof text, "fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions", device);
    require(mount("floor", argv[2], "fuse.floor", MS_NOSUID | MS_NODEV, text), "mount");
    // INIT, and then a first record, which fails without passthrough.
    serve_next();
    make_spare();
    require(daemon(0, 1), "go into the background");
    setpriority(PRIO_PROCESS, 0, NICE);
    while (serve_next()) {}
    return 0;
}
