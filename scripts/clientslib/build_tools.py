"""Package managers and compile caches: they rename directories into place, hold lock files open and pass temporary files on.

uv does not notice an evicted file of an unpacked package, and installs the broken package until `uv cache clean`. cargo's incremental
builds warn that they copy files. A `node_modules` directory works on a mount.
"""

import itertools
import multiprocessing
import os
import shutil
import subprocess
import tempfile
from multiprocessing.synchronize import Barrier
from pathlib import Path

from clientslib.programs import Programs


class Uv(Programs):
    """Installs a wheel that it is given, so no index is needed."""

    UV = """export UV_CACHE_DIR=$M/uv UV_OFFLINE=1 UV_PYTHON_DOWNLOADS=never; uv() { $PYTHON -m uv -q "$@"; }
            install() { uv venv -p $PYTHON $1; uv pip install -p $1 $L/demo/dist/*.whl; $1/bin/python -c 'import demo; demo.hello()'; }
         """
    IS_KEPT = True
    USE = UV + "install $L/env$$"

    def cached(self) -> None:
        """four installs at once share the cache, with their environments in the mount"""
        self.sh(self.UV + """cd $L; uv init --lib --vcs none -p $PYTHON demo; uv build --wheel -p $PYTHON demo
                             for i in 1 2 3 4; do install $M/env$i & pids[i]=$!; done; for pid in ${pids[@]}; do wait $pid; done""")

    def restarted(self) -> None:
        """an install after a restart unpacks nothing again"""
        before = self.sh("ls $M/uv/archive-*")
        self.mount.restart()
        assert self.sh(self.UV + "install $L/env; ls $M/uv/archive-*") == before

    def eviction(self) -> str:
        """a cached package has lost a file, as by eviction"""
        said = self.sh(self.UV + "rm $M/uv/archive-*/*/demo/__init__.py; install $L/damaged 2> /dev/null || echo broken")
        self.sh(self.UV + "uv cache clean; install $L/mended")
        return "the install is broken until `uv cache clean`" if said else "it is unpacked again"

    ALL = (cached, restarted, eviction, Programs.second_start)


class Cargo(Programs):
    CARGO = "export CARGO_INCREMENTAL=1 CARGO_TARGET_DIR=$M/target; cd $M\n"
    IS_KEPT = True
    USE = CARGO + "[ -d $L/hello ] || cargo new -q --vcs none $L/hello; cd $L/hello; cargo run -q --offline | grep Hello"

    def incremental(self) -> None:
        """three incremental builds, each of which finalizes its session directory"""
        self.sh(self.CARGO + """cargo new -q --vcs none demo; cd demo
                for i in 1 2 3; do
                    echo "fn main() { println!(\\"$i\\") }" > src/main.rs; [ $(cargo run -q --offline) = $i ]
                    ls $M/target/debug/incremental/*/s-*/dep-graph.bin; prints_nothing find $M/target -name '*-working'
                done""")

    def restarted(self) -> None:
        """nothing is rebuilt after a restart, and cargo clean removes everything"""
        self.mount.restart()
        self.sh(self.CARGO + "cd demo; cargo build -v --offline 2>&1 | grep 'Fresh demo'; cargo clean -q; [ ! -e $M/target ]")

    ALL = (incremental, restarted, Programs.second_start)


KERNELS = 20
ARTIFACTS = ("kernel.json", "kernel.ptx", "lib/kernel.so")


def compiler_of(kernel: Path) -> bytes:
    """The one process that wrote all the artifacts of a kernel."""
    (content,) = {(kernel / name).read_bytes() for name in ARTIFACTS}
    assert content == content[:1] * 50_000, f"{kernel} is torn"
    return content[:1]


def compile_kernels(cache: Path, rank: bytes, barrier: Barrier) -> None:
    for n in range(KERNELS):
        staged, kernel = Path(tempfile.mkdtemp(dir=cache)), cache / f"hash{n}"
        (staged / "lib").mkdir()
        for name in ARTIFACTS:
            (staged / name).write_bytes(rank * 50_000)
        kernel.mkdir(exist_ok=True)
        barrier.wait(120)
        try:
            staged.replace(kernel)
        except OSError:
            shutil.rmtree(staged)
            assert compiler_of(kernel) != rank
        else:
            assert compiler_of(kernel) == rank


class CompileCache(Programs):
    """The file operations of a cache like torch.compile's, without a compiler."""

    # It takes a kernel's directory for whole, so it needs a tenant that never evicts.
    IS_KEPT = True
    # A process tells its own files from those of earlier runs by this number.
    RANKS = itertools.count()

    def race(self) -> str:
        """eight processes rename their directories to one name"""
        barrier = multiprocessing.Barrier(8)
        ranks = [multiprocessing.Process(target=compile_kernels, args=(Path(self.m), bytes([next(self.RANKS)]), barrier)) for _ in range(8)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
        assert not any(rank.exitcode for rank in ranks), "a process met a torn or missing directory"
        assert len(os.listdir(self.m)) == KERNELS, os.listdir(self.m)
        return f"{KERNELS} times: one wins, all read its files"

    def use(self) -> None:
        self.race()

    def killed(self) -> None:
        """the same directories after the daemon is killed"""
        before = {kernel: compiler_of(kernel) for kernel in Path(self.m).iterdir()}
        self.mount.kill_daemon()
        assert {kernel: compiler_of(kernel) for kernel in Path(self.m).iterdir()} == before

    ALL = (race, killed, Programs.second_start)


class TemporaryFiles(Programs):
    def argument(self) -> None:
        """gcc compiles a NamedTemporaryFile that is flushed and open, with TMPDIR in the mount"""
        with tempfile.NamedTemporaryFile(dir=self.m, suffix=".c") as source:
            source.write(b'int puts(const char *); int main(void) { puts("built"); }')
            source.flush()
            assert self.sh(f"TMPDIR=$M gcc {source.name} -o $M/program; $M/program") == "built"

    def use(self) -> None:
        self.argument()

    def piped(self) -> str:
        """a program that gets the name through a pipe reads it"""
        with tempfile.NamedTemporaryFile(dir=self.m, buffering=0) as file:
            def read() -> bytes:
                return subprocess.run(["sh", "-c", 'read name; cat < "$name"'], input=file.name.encode(), capture_output=True, check=False).stdout
            file.write(b"hi")
            early = read()
            os.fsync(file.fileno())
            assert read() == b"hi"
        return "at once" if early else "after fsync"

    def directory(self) -> None:
        """a TemporaryDirectory is removed while a file in it is open"""
        directory = tempfile.TemporaryDirectory(dir=self.m)
        with open(os.path.join(directory.name, "log"), "wb", buffering=0) as log:
            log.write(b"x")
            directory.cleanup()
        assert not os.path.exists(directory.name)

    ALL = (argument, piped, directory, Programs.second_start)
