// Makes an engine's system calls, and others, on many keys, for scripts/bench. In C, so that no interpreter's time dilutes a ratio.
//
//   load OPERATION BYTES THREADS [direct] [makedirs] [fstat] [fsync] [evict=BATCH] [repeat=TIMES] [names=COUNT] < PATHS
//
// PATHS has one path a line. With evict, its second half names old values, which one more thread deletes in batches as the puts end.
// For readdir it names directories, each of which must have COUNT names. OPERATIONS, below, lists the operations.
// Prints the seconds that have elapsed and this process's processor seconds.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define ALIGNMENT 4096
#define MOST_THREADS 256

static char **paths, *content;
static long bytes, keys, eviction_batch, repeats = 1, names;
static int open_flags, makes_directories, checks_length, syncs;
static void (*operation)(char *path, char *buffer);
static atomic_long next_key, puts_done;
static sem_t batch_is_due;
static pthread_barrier_t ready, start, end, measured;

static void require(int is_so, const char *what, const char *path) {
    if (is_so) return;
    fprintf(stderr, "load: %s %s: %s\n", what, path, strerror(errno));
    exit(1);
}

static double seconds(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// The calls of Python's os.makedirs(exist_ok=True).
static void make_directories(char *path) {
    struct stat found;
    char *slash = strrchr(path, '/');
    *slash = 0;
    if (stat(path, &found)) make_directories(path);
    *slash = '/';
    require(!mkdir(path, 0777) || (errno == EEXIST && !stat(path, &found)), "cannot make", path);
}

static void look_up_missing(char *path, char *buffer) {
    (void)buffer;
    require(access(path, F_OK) && errno == ENOENT, "not a new key:", path);
}

static void overwrite(char *path, char *buffer) {
    char temporary[PATH_MAX];
    if (makes_directories) {
        char *slash = strrchr(path, '/');
        *slash = 0;
        make_directories(path);
        *slash = '/';
    }
    snprintf(temporary, sizeof temporary, "%s.tmp", path);
    int fd = open(temporary, O_CREAT | O_EXCL | O_WRONLY | open_flags, 0644);
    require(fd >= 0, "cannot create", temporary);
    require(write(fd, buffer, bytes) == bytes, "cannot write", temporary);
    require(!syncs || !fsync(fd), "cannot sync", temporary);
    require(!close(fd), "cannot close", temporary);
    require(!rename(temporary, path), "cannot rename", temporary);
}

static void put(char *path, char *buffer) {
    look_up_missing(path, buffer);
    overwrite(path, buffer);
    if (eviction_batch) {
        long done = ++puts_done;
        if (done % eviction_batch == 0 || done == keys) sem_post(&batch_is_due);
    }
}

static int read_at_once(int fd, char *buffer) {
    return read(fd, buffer, bytes) == bytes;
}

static int read_by_pages(int fd, char *buffer) {
    long at = 0;
    while (at < bytes && pread(fd, buffer + at, ALIGNMENT, at) == ALIGNMENT) at += ALIGNMENT;
    return at == bytes;
}

static int read_mapped(int fd, char *buffer) {
    char *map = mmap(NULL, bytes, PROT_READ, MAP_SHARED, fd, 0);
    if (map == MAP_FAILED) return 0;
    memcpy(buffer, map, bytes);
    return !munmap(map, bytes);
}

static void get_with(int (*read_value)(int, char *), char *path, char *buffer) {
    struct stat found;
    int fd = open(path, O_RDONLY | open_flags);
    require(fd >= 0, "cannot open", path);
    require(!checks_length || (!fstat(fd, &found) && found.st_size == bytes), "wrong length of", path);
    buffer[bytes - 1] = ~content[bytes - 1];
    require(read_value(fd, buffer) && buffer[bytes - 1] == content[bytes - 1], "cannot read", path);
    close(fd);
}

static void get(char *path, char *buffer) { get_with(read_at_once, path, buffer); }
static void get_by_pages(char *path, char *buffer) { get_with(read_by_pages, path, buffer); }
static void get_mapped(char *path, char *buffer) { get_with(read_mapped, path, buffer); }

static void check_length(char *path, char *buffer) {
    (void)buffer;
    struct stat found;
    require(!stat(path, &found) && found.st_size == bytes, "wrong length of", path);
}

static void list(char *path, char *buffer) {
    (void)buffer;
    DIR *directory = opendir(path);
    require(directory != NULL, "cannot open", path);
    long listed = 0;
    for (struct dirent *entry; (entry = readdir(directory));) listed += entry->d_name[0] != '.';
    require(listed == names, "wrong number of names in", path);
    closedir(directory);
}

static void delete(char *path, char *buffer) {
    (void)buffer;
    require(!unlink(path), "cannot delete", path);
}

static void create_and_delete(char *path, char *buffer) {
    int fd = open(path, O_CREAT | O_EXCL | O_WRONLY, 0644);
    require(fd >= 0 && !close(fd), "cannot create", path);
    delete(path, buffer);
}

static const struct { const char *name; void (*call)(char *path, char *buffer); } OPERATIONS[] = {
    {"put", put}, {"overwrite", overwrite}, {"get", get}, {"pread", get_by_pages}, {"mmap", get_mapped}, {"stat", check_length},
    {"lookup-missing", look_up_missing}, {"readdir", list}, {"unlink", delete}, {"create-unlink", create_and_delete},
};

static void *evict(void *unused) {
    for (long key = 0; key < keys; key++) {
        if (key % eviction_batch == 0) sem_wait(&batch_is_due);
        delete(paths[keys + key], NULL);
    }
    pthread_barrier_wait(&end);
    return unused;
}

static void *work(void *unused) {
    char *buffer = aligned_alloc(ALIGNMENT, bytes);
    require(buffer != NULL, "cannot allocate", "a buffer");
    memcpy(buffer, content, bytes);
    pthread_barrier_wait(&ready);
    pthread_barrier_wait(&start);
    for (long key; (key = next_key++) < keys * repeats;) operation(paths[key % keys], buffer);
    pthread_barrier_wait(&end);
    pthread_barrier_wait(&measured);
    require(!memcmp(buffer, content, bytes), "wrong bytes near", paths[0]);
    return unused;
}

static long read_paths(void) {
    long count = 0;
    char *line = NULL;
    size_t room;
    for (ssize_t length; (length = getline(&line, &room, stdin)) > 0; line = NULL) {
        if (line[length - 1] == '\n') line[length - 1] = 0;
        require((paths = realloc(paths, (count + 1) * sizeof *paths)) != NULL, "cannot allocate", "the paths");
        paths[count++] = line;
    }
    return count;
}

// The same bytes in every run, and none that a disk could compress.
static void make_content(void) {
    uint64_t *words = malloc(bytes), state = 1;
    require(words != NULL, "cannot allocate", "a value");
    for (long n = 0; n < bytes / 8; n++) words[n] = state = state * 6364136223846793005u + 1442695040888963407u;
    content = (char *)words;
}

int main(int argc, char **argv) {
    int threads = argc > 3 ? atoi(argv[3]) : 0;
    for (size_t n = 0; threads && n < sizeof OPERATIONS / sizeof *OPERATIONS; n++)
        if (!strcmp(argv[1], OPERATIONS[n].name)) operation = OPERATIONS[n].call;
    if (!operation || threads < 1 || threads > MOST_THREADS || (bytes = atol(argv[2])) < 1 || bytes % ALIGNMENT) {
        fputs("usage: load OPERATION BYTES THREADS [direct] [makedirs] [fstat] [fsync] [evict=BATCH] [repeat=TIMES] [names=COUNT] < PATHS\n",
              stderr);
        return 2;
    }
    for (int n = 4; n < argc; n++) {
        if (!strcmp(argv[n], "direct")) open_flags = O_DIRECT;
        makes_directories |= !strcmp(argv[n], "makedirs");
        checks_length |= !strcmp(argv[n], "fstat");
        syncs |= !strcmp(argv[n], "fsync");
        sscanf(argv[n], "evict=%ld", &eviction_batch);
        sscanf(argv[n], "repeat=%ld", &repeats);
        sscanf(argv[n], "names=%ld", &names);
    }
    int evictors = eviction_batch > 0;
    keys = read_paths() / (1 + evictors);
    make_content();
    sem_init(&batch_is_due, 0, 0);
    pthread_barrier_init(&ready, NULL, threads + 1);
    pthread_barrier_init(&start, NULL, threads + 1);
    pthread_barrier_init(&end, NULL, threads + evictors + 1);
    pthread_barrier_init(&measured, NULL, threads + 1);
    pthread_t started[MOST_THREADS + 1];
    for (int n = 0; n < threads + evictors; n++)
        require(!(errno = pthread_create(&started[n], NULL, n < threads ? work : evict, NULL)), "cannot start", "a thread");

    pthread_barrier_wait(&ready);
    double elapsed = -seconds(CLOCK_MONOTONIC), processor = -seconds(CLOCK_PROCESS_CPUTIME_ID);
    pthread_barrier_wait(&start);
    pthread_barrier_wait(&end);
    elapsed += seconds(CLOCK_MONOTONIC);
    processor += seconds(CLOCK_PROCESS_CPUTIME_ID);
    pthread_barrier_wait(&measured);
    for (int n = 0; n < threads + evictors; n++) pthread_join(started[n], NULL);
    printf("%.6f %.6f\n", elapsed, processor);
    return 0;
}
