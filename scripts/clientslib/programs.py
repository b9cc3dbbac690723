"""Ordinary programs that keep files in a mount: each function is one check, and its first line what is checked.

- `git mv` and worktrees work. A local clone and a checkpoint of RocksDB copy their files, and need room for that.
- Inode numbers change when the mount restarts, so `tar --listed-incremental` then archives unchanged files again.
- Every journal mode of SQLite works. With `synchronous=OFF` the journal is never synced, and so never published.
- Borg warns that it cannot securely erase its old configuration file.
- Python's `mailbox.Maildir` falls back from link(2) only on EPERM, and a link between directories gives EXDEV.
"""

import filecmp
import os
import re
import sqlite3
import subprocess
import sys

from clientslib.install import HERE
from clientslib.mount import Place

SOURCE = "/usr/include/linux"
# The tenant of the check `second_start`.
SECOND = "second"
# Unlike `[ -z "$(COMMAND)" ]`, this function also fails if the command fails.
PRELUDE = 'prints_nothing() { printed=$("$@"); [ -z "$printed" ]; }\n'


def sh(script: str, **places: str) -> str:
    """Runs a script of the shell; its variables are the places."""
    done = subprocess.run(["bash", "-euo", "pipefail", "-c", PRELUDE + script], capture_output=True, text=True, check=False, timeout=600,
                          env=dict(os.environ, LC_ALL="C.UTF-8", **places))
    assert done.returncode == 0, f"exit {done.returncode}: {(done.stderr or done.stdout).strip()[-300:]}"
    return done.stdout.strip()


class Programs:
    """Checks of one program; `m` is a directory of the mount, `local` one beside it."""

    # Whether the program's recipe has a tenant that never evicts.
    IS_KEPT = False
    # A script that runs the program once in `$M`, whatever an earlier run has left there, and checks the result.
    USE: str

    def __init__(self, mount: Place, python: str = sys.executable) -> None:
        self.mount, self.local, self.python = mount, mount.local, python
        self.m = mount.path("work")
        os.makedirs(self.m, exist_ok=True)

    def stop(self) -> None:
        pass

    def sh(self, script: str) -> str:
        return sh(script, M=self.m, L=self.local, SOURCE=SOURCE, PYTHON=self.python)

    def use(self) -> None:
        self.sh(self.USE)

    def second_start(self) -> None:
        """it starts again after an eviction, and after a removal"""
        self.mount.needs_mount()
        self.m = self.mount.unevicted_tenant(SECOND, "512MiB") if self.IS_KEPT else os.path.join(self.mount.mountpoint, SECOND)
        os.makedirs(self.m, exist_ok=True)
        self.use()
        for loss in self.mount.losses(SECOND):
            has_files = bool(self.sh("find $M -type f -print -quit"))
            assert has_files == (self.IS_KEPT and loss == "eviction"), f"the {loss} has left {'some' if has_files else 'no'} files"
            self.use()


class Git(Programs):
    GIT = "git() { command git -c init.defaultBranch=main -c user.name=t -c user.email=t@example.org -c safe.directory='*' \"$@\"; }\n"
    IS_KEPT = True
    USE = GIT + "cd $M; [ -d .git ] || git clone -q $L/origin .; date +%N >> dates; git add -A; git commit -qm date; git fsck --full"

    def clone(self) -> str:
        """a clone into the mount, and one of that beside it"""
        self.sh(self.GIT + """git init -q $L/origin; cp -r $SOURCE $L/origin/tree; git -C $L/origin add -A; git -C $L/origin commit -qm 1
                              git clone -q $L/origin $M/clone; git clone -q $M/clone $M/second; git clone -q $M/second $L/back
                              diff -r $L/origin/tree $L/back/tree; git -C $M/clone status --porcelain | wc -l | grep -qx 0""")
        linked = self.sh("find $M/clone -type f -links +1 | wc -l") != "0"
        return "git makes hard links" if linked else "hard links are refused, git copies"

    def collect(self) -> str:
        """commits, gc, repack, over a restart of the mount"""
        self.sh(self.GIT + """cd $M/clone; for i in $(seq 20); do seq $i $((i * 100)) > tree/f$i; git add -A; git commit -qm $i; done
                              git gc -q --aggressive --prune=now; git fsck --full --strict""")
        self.mount.restart()
        return self.sh(self.GIT + "cd $M/clone; git fsck --full; git repack -adq; git log --oneline | wc -l") + " commits"

    def concurrent(self) -> None:
        """two fetch from one that is written"""
        self.sh(self.GIT + """cd $M/clone; (for i in $(seq 10); do echo $i > new; git add new; git commit -qm new$i; done) & writer=$!
                              for i in $(seq 10); do git -C $M/second pull -q & git -C $L/back fetch -q $M/clone; wait $!; done
                              wait $writer; git -C $M/second pull -q; cmp $M/clone/new $M/second/new; git -C $M/second fsck --full""")

    def moves(self) -> None:
        """git mv of a directory, and a worktree that is added, moved and removed"""
        self.sh(self.GIT + """cd $M/clone; git mv tree moved; git commit -qm moved; git worktree add -q $M/work -b side
                              git worktree move $M/work $M/elsewhere; git -C $M/elsewhere mv moved/netfilter .; git -C $M/elsewhere commit -qm up""")
        self.mount.kill_daemon()
        self.sh(self.GIT + """cd $M/clone; diff -r $SOURCE/netfilter $M/elsewhere/netfilter; prints_nothing git status --porcelain
                              git worktree remove $M/elsewhere; [ ! -e $M/elsewhere ]; git fsck --full""")

    ALL = (clone, collect, concurrent, moves, Programs.second_start)


class Rsync(Programs):
    IS_KEPT = True
    USE = "rsync -a $SOURCE/ $M/s/; diff -r $SOURCE $M/s"

    def both_ways(self) -> str:
        """-a into the mount and back"""
        return self.sh("""cp -a $SOURCE $L/s; ln -s fs.h $L/s/link; chmod 600 $L/s/fs.h; touch -d 2001-02-03 $L/s/fs.h
                          rsync -a $L/s/ $M/s/; rsync -a $M/s/ $L/back/; diff -r $L/s $L/back
                          prints_nothing rsync -ain $L/s/ $L/back/; find $M/s -type f | wc -l""") + " files, nothing left to do"

    def changes(self) -> None:
        """--delete, --inplace and --partial over a restart"""
        self.sh("rm $L/s/fs.h; seq 100000 >> $L/s/big; rsync -a --delete $L/s/ $M/s/; seq 10 >> $L/s/big; rsync -a --inplace $L/s/ $M/s/")
        self.mount.restart()
        self.sh("""prints_nothing rsync -ain --delete --checksum $L/s/ $M/s/""")

    def attributes(self) -> None:
        """-aX keeps attributes, and copies none of fencefs's own"""
        self.sh("""echo x > $M/x; python3 -c 'import os; os.setxattr(os.environ["M"] + "/x", "user.note", b"kept")'
                   rsync -aX $M/x $L/x; python3 -c 'import os; assert os.listxattr(os.environ["L"] + "/x") == ["user.note"]'""")

    ALL = (both_ways, changes, attributes, Programs.second_start)


class Tar(Programs):
    IS_KEPT = True
    USE = "tar xf $L/out.tar -C $M; diff -r $SOURCE $M/tree"

    def archives(self) -> None:
        """an archive of the mount, and in it"""
        self.sh("""cp -a $SOURCE $M/tree; tar cf $L/out.tar -C $M tree; tar xf $L/out.tar -C $L; diff -r $SOURCE $L/tree
                   tar cf $M/in.tar -C $M tree; tar df $M/in.tar -C $M""")

    def increments(self) -> str:
        """--listed-incremental takes what changed, and no more"""
        return self.sh("""tar cf $L/0.tar --listed-incremental=$L/list -C $M tree; sleep 1; echo new > $M/tree/new
                          tar cvf $L/1.tar --listed-incremental=$L/list -C $M tree | grep -v '/$' > $L/taken
                          [ "$(cat $L/taken)" = tree/new ] || { head -3 $L/taken; wc -l < $L/taken; exit 1; } >&2""")

    def restarted(self) -> str:
        """the same after a restart, which gives files other inode numbers"""
        self.mount.restart()
        return self.sh("""rm $M/tree/new; tar cvf $L/2.tar --listed-incremental=$L/list -C $M tree 2> /dev/null | grep -vc '/$' || true
                          rm -r $L/tree; for n in 0 1 2; do tar xf $L/$n.tar --listed-incremental=/dev/null -C $L; done
                          diff -r $M/tree $L/tree""") + " files are taken again, and it restores the same tree"

    ALL = (archives, increments, restarted, Programs.second_start)


class Sqlite(Programs):
    """The library that Python has. What mount-tests/files/cases/tools.rs checks of it (eviction, restarts) is not checked again."""

    IS_KEPT = True
    USE = """$PYTHON -c 'import sqlite3, sys; c = sqlite3.connect(sys.argv[1])
c.executescript("pragma journal_mode=wal; create table if not exists t(k); insert into t values(1)")
assert c.execute("pragma integrity_check").fetchone() == ("ok",)' $M/db"""
    WRITER = """
import os, signal, sqlite3, sys
c = sqlite3.connect(sys.argv[1], timeout=60); c.execute("pragma journal_mode=" + sys.argv[2]); c.execute("pragma cache_size=10")
for n in range(int(sys.argv[3]), int(sys.argv[3]) + 100):
    with c: c.execute("insert into t values(?, ?)", (n, "v" * 2000))
if sys.argv[4] == "killed":
    c.execute("begin immediate"); c.execute("update t set v = 'half' || v"); os.kill(os.getpid(), signal.SIGKILL)
"""

    def journal(self, mode: str) -> str:
        path = os.path.join(self.m, f"{mode}.db")
        connection = sqlite3.connect(path)
        # SQLite does not wait for the lock that a switch to the write-ahead log needs, so the writers must not race for it.
        connection.execute(f"pragma journal_mode={mode}")
        connection.execute("create table t(k, v)")
        connection.close()
        writers = [subprocess.Popen([sys.executable, "-c", self.WRITER, path, mode, str(n * 1000), end], cwd="/")
                   for n, end in enumerate(("killed", "done", "done"))]
        ends = [writer.wait(300) for writer in writers]
        assert ends == [-9, 0, 0], ends
        self.mount.kill_daemon()
        connection = sqlite3.connect(path, timeout=60)
        found = [connection.execute(f"select {what}").fetchone()[0] for what in
                 ("count(*) from t", "count(*) from t where v like 'half%'", "* from pragma_integrity_check")]
        connection.close()
        assert found == [300, 0, "ok"], found
        return "3 writers, one killed in a transaction, then the daemon: all that was committed, and no more"

    def rollback(self) -> str:
        """rollback journal"""
        return self.journal("delete")

    def wal(self) -> str:
        """write-ahead log"""
        return self.journal("wal")

    ALL = (rollback, wal, Programs.second_start)


class Ccache(Programs):
    CACHE = "export CCACHE_DIR=$M/ccache CCACHE_NOHASHDIR=1\n"
    USE = CACHE + """cd $L/c; rm -f *.o; ccache -z > /dev/null; for i in $(seq 20) 1; do ccache gcc -c $i.c; done; md5sum -c --quiet $L/sums
                     [ $(ccache --print-stats | grep -cxP 'cache_miss\\t20|direct_cache_hit\\t1|internal_error\\t0') = 3 ]"""

    def sources(self, count: int) -> str:
        return f"""mkdir -p $L/c; for i in $(seq {count}); do [ -e $L/c/$i.c ] || (echo "int data$i[] = {{"; seq -s, 20000; echo "}};") > $L/c/$i.c; done
                   cd $L/c\n"""

    def hits(self) -> str:
        """a second build is all hits, over a restart"""
        build = "for i in $(seq 20); do echo $i; done | xargs -P4 -I{} ccache gcc -c {}.c -o $L/c/{}.o\n"
        self.sh(self.CACHE + self.sources(20) + build + "md5sum *.o > $L/sums")
        self.mount.restart()
        said = self.sh(self.CACHE + self.sources(20) + "rm *.o; ccache -z > /dev/null\n" + build + "md5sum -c --quiet $L/sums; ccache --print-stats")
        stats = dict(line.split("\t") for line in said.splitlines() if "\t" in line)
        assert int(stats["direct_cache_hit"]) == 20, said
        return "20 of 20"

    ALL = (hits, Programs.second_start)


class Restic(Programs):
    """A repository in the mount."""

    REPOSITORY = "export RESTIC_PASSWORD=x RESTIC_REPOSITORY=$M/restic RESTIC_CACHE_DIR=$M/cache\n"
    IS_KEPT = True
    USE = REPOSITORY + "[ -e $M/restic/config ] || restic init -q; restic backup -q $SOURCE; restic check -q --read-data"

    def backup(self) -> str:
        """backup, restart, check, restore"""
        self.sh(self.REPOSITORY + "restic init -q; restic backup -q $SOURCE")
        self.mount.restart()
        self.sh(self.REPOSITORY + """restic check -q --read-data; restic restore -q latest --target $L/restored
                                     diff -r $SOURCE $L/restored$SOURCE""")
        return "the same tree"

    def forget(self) -> None:
        """a second backup, forget the first, prune, check"""
        self.sh(self.REPOSITORY + "restic backup -q /etc/apt; restic forget -q --keep-last 1 --group-by '' --prune; restic check -q")

    ALL = (backup, forget, Programs.second_start)


class Borg(Programs):
    """Its lock is a directory that is renamed with a file in it, and it links its configuration before it rewrites it."""

    BORG = "export BORG_BASE_DIR=$L BORG_PASSPHRASE=x BORG_REPO=$M/borg; cd $L\n"
    IS_KEPT = True
    USE = BORG + "[ -e $M/borg/config ] || borg init -e repokey; borg create ::$$ $SOURCE; borg check --verify-data"

    def repository(self) -> str:
        """an encrypted repository: create, restart, check, extract"""
        self.sh(self.BORG + "borg init -e repokey; borg create ::first $SOURCE")
        self.mount.restart()
        self.sh(self.BORG + "borg check --verify-data; borg extract ::first; diff -r $SOURCE $L$SOURCE")
        return "the same tree"

    ALL = (repository, Programs.second_start)


class RocksDb(Programs):
    ROWS = """rows() { seq -f "key%05g ==> $1" 5000; }; has() { ldb --db=$1 dump | grep '==>' | cmp - <(rows $2); }\n"""
    IS_KEPT = True
    USE = ROWS + "rows $$ | ldb --db=$M/db load --create_if_missing --compact; has $M/db $$"

    def checkpoint(self) -> str:
        """a checkpoint keeps its rows while the database is rewritten"""
        linked = self.sh(self.ROWS + """rows old | ldb --db=$M/db load --create_if_missing --compact >&2
                                        ldb --db=$M/db checkpoint --checkpoint_dir=$M/checkpoint >&2; find $M/checkpoint -name '*.sst' -links +1
                                        rows new | ldb --db=$M/db load --compact >&2; has $M/checkpoint old""")
        return "tables are linked" if linked else "tables are copied"

    def killed(self) -> None:
        """both are whole after the daemon is killed"""
        self.mount.kill_daemon()
        self.sh(self.ROWS + "has $M/checkpoint old; has $M/db new; ldb --db=$M/db checkconsistency")

    ALL = (checkpoint, killed, Programs.second_start)


class Fontconfig(Programs):
    USE = """mkdir -p $L/fonts; echo "<fontconfig><dir>$L/fonts</dir><cachedir>$M</cachedir></fontconfig>" > $L/conf
             FONTCONFIG_FILE=$L/conf fc-cache; [ -s $M/*.cache-* ]"""

    def cache(self) -> None:
        """fc-cache, which locks by link(2), writes its cache"""
        self.use()

    ALL = (cache, Programs.second_start)


class NixlCleaner(Programs):
    """SGLang's cleaner on a mount that other keys keep full."""

    def survivors(self, config: str) -> int:
        self.mount.needs_mount()
        return int(self.sh(f"""for i in $(seq 64); do head -c 256K /dev/zero > $M/$$.$i; done
                               $PYTHON -B "{HERE}/nixl_cleaner.py" $M/nixl '{config}'"""))

    def use(self) -> None:
        self.disabled()

    def default(self) -> None:
        """by default it deletes all of its 100 pages"""
        assert self.survivors("{}") == 0

    def disabled(self) -> None:
        """with l3_cleaner_enabled false all stay"""
        assert self.survivors('{"l3_cleaner_enabled": false}') == 100

    ALL = (default, disabled, Programs.second_start)


class Pip(Programs):
    PIP = f"pip() {{ {sys.executable} -m pip --disable-pip-version-check --cache-dir $M/pip \"$@\"; }}\n"
    USE = PIP + "rm -r $L/two; pip download -q --no-deps -d $L/two sortedcontainers==2.4.0 pyyaml==6.0.3; diff -r $L/one $L/two"

    def cached(self) -> str:
        """a second download over a restart, from the cache as far as the index allows one"""
        self.sh(self.PIP + "pip download -q --no-deps -d $L/one sortedcontainers==2.4.0 pyyaml==6.0.3")
        self.mount.restart()
        said = self.sh(self.PIP + "pip download --no-deps -d $L/two sortedcontainers==2.4.0 pyyaml==6.0.3; pip cache info")
        same = filecmp.cmpfiles(f"{self.local}/one", f"{self.local}/two", os.listdir(f"{self.local}/one"), shallow=False)
        assert len(same[0]) == 2, same
        return f"{len(re.findall('Using cached', said))} of 2 from the cache"

    ALL = (cached, Programs.second_start)


class Npm(Programs):
    USE = """cd $L/b; npm ci --prefer-offline --cache $M/npm --no-audit --no-fund --silent
             diff -r $L/a/node_modules $L/b/node_modules; npm cache verify --cache $M/npm"""

    def cached(self) -> None:
        """a second install over a restart, from the cache as far as the registry allows one"""
        self.sh("mkdir $L/a; cd $L/a; npm install --cache $M/npm --no-audit --no-fund --silent semver@7.7.2 ms@2.1.3")
        self.mount.restart()
        self.sh("mkdir $L/b; cp $L/a/package*.json $L/b")
        self.use()

    def modules(self) -> None:
        """node_modules in the mount"""
        self.sh("""mkdir $M/c; cp $L/a/package*.json $M/c; cd $M/c; npm ci --prefer-offline --cache $M/npm --no-audit --no-fund --silent
                   diff -r $L/a/node_modules $M/c/node_modules; node -e 'require("semver").valid("1.2.3") || process.exit(1)'""")

    ALL = (cached, modules, Programs.second_start)
