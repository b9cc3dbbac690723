// The least that a start after a crash must do: reads each record's status and attribute, and prints how many there are.
// Usage: bare_scan EPOCH_DIRECTORY PROCESSES
#include <dirent.h>
#include <err.h>
#include <glob.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

static long scan(const char *shard) {
    DIR *listing = chdir(shard) ? NULL : opendir(".");
    if (!listing) err(1, "%s", shard);
    long records = 0;
    for (struct dirent *entry; (entry = readdir(listing));) {
        struct stat status;
        char attribute[4096];
        if (entry->d_name[0] == '.') continue;
        if (lstat(entry->d_name, &status) || lgetxattr(entry->d_name, "user.fencefs", attribute, sizeof attribute) < 0)
            err(1, "%s/%s", shard, entry->d_name);
        records++;
    }
    closedir(listing);
    return records;
}

int main(int count, char **words) {
    char pattern[4096];
    glob_t shards;
    int processes = count == 3 ? atoi(words[2]) : 0, status, failed = 0;
    if (processes < 1 || words[1][0] != '/') errx(2, "usage: bare_scan /EPOCH_DIRECTORY PROCESSES");
    snprintf(pattern, sizeof pattern, "%s/*/*", words[1]);
    if (glob(pattern, 0, NULL, &shards)) errx(1, "%s has no shards", words[1]);
    for (int process = 0; process < processes; process++) {
        pid_t child = fork();
        if (child < 0) err(1, "fork");
        if (child > 0) continue;
        long records = 0;
        for (size_t shard = process; shard < shards.gl_pathc; shard += processes) records += scan(shards.gl_pathv[shard]);
        printf("%ld\n", records);
        return 0;
    }
    while (wait(&status) > 0) failed |= status;
    return failed != 0;
}
