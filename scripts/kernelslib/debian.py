"""QEMU, the kernels and the guests' root directory, fetched once from the machine's Debian mirror."""

import lzma
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
HOME = (REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "kernels").resolve()
QEMU = HOME / "qemu"
# The one guest that is not x86-64. Its kernel has pages of 16 KiB.
ARM64 = "arm64"
ARM64_QEMU = HOME / "qemu-arm64"
ARM64_ROOT = HOME / "root-arm64"
ARM64_PACKAGES = "base-files bash busybox-static coreutils fuse3 kmod libgcc-s1 mount procps python3 sed util-linux".split()
# A kernel that cannot invalidate a cached miss. Debian no longer has its modules, so its only disk is the root, on NVMe.
KEEPS_MISSES = "7.0"
# The release of Debian that has each kernel.
SUITES = {"5.10": "bullseye", "6.1": "bookworm", "6.12": "trixie", KEEPS_MISSES: "trixie-backports", ARM64: "trixie"}
PACKAGES = """apt attr busybox-static crun curl dbus e2fsprogs fuse3 kmod mdadm mount needrestart podman procps python3 systemd-sysv udev
util-linux-extra xfsprogs""".split()
# Named after its packages, so that a longer list is fetched anew.
ROOT = HOME / f"root-{zlib.crc32(' '.join(PACKAGES).encode()):08x}"
INIT = """#!/busybox sh
for module in /*.ko; do /busybox insmod "$module"; done
/busybox mount -t devtmpfs dev /dev
until [ -e "$disk" ]; do /busybox sleep 0.1; done
/busybox mount -t ext4 -o noinit_itable "$disk" /root
exec /busybox switch_root /root "$program"
"""


def output(*command: str | Path, cwd: Path | None = None) -> str:
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


def kernel(version: str) -> Path:
    """The directory with a kernel's `vmlinuz`, `initramfs` and `modules`."""
    return HOME / f"linux-{version}"


def root(version: str) -> Path:
    return ARM64_ROOT if version == ARM64 else ROOT


def qemu(version: str) -> Path:
    return ARM64_QEMU if version == ARM64 else QEMU


def fetch(versions: list[str]) -> None:
    """Fetches what is not there yet."""
    parts: dict[Path, Callable[[Path], None]] = {ROOT: install_root}
    if set(versions) - {ARM64}:
        parts[QEMU] = partial(unpack_qemu, ["qemu-system-x86", "seabios"])
    if ARM64 in versions:
        parts |= {ARM64_QEMU: partial(unpack_qemu, ["qemu-system-arm"]), ARM64_ROOT: unpack_arm64_root}
    parts |= {kernel(version): partial(unpack_kernel, version) for version in versions}
    missing = [place for place in parts if not place.exists()]
    if not missing:
        return
    if not shutil.which("apt-get") or platform.freedesktop_os_release()["ID"] != "debian":
        sys.exit("kernels: needs Debian and its apt-get, to fetch QEMU, the kernels and the guests' packages")
    output("apt-get", "update", "-qq")
    HOME.mkdir(parents=True, exist_ok=True)
    for place in missing:
        print(f"fetching {place}", flush=True)
        with tempfile.TemporaryDirectory(dir=HOME) as scratch:
            # apt downloads as a user of its own.
            os.chmod(scratch, 0o755)
            parts[place](Path(scratch) / "new")
            os.rename(Path(scratch) / "new", place)


def source(suite: str, architecture: str = "amd64") -> str:
    """A line of sources.list for a release of Debian, on the mirror that the machine uses."""
    mirrors = output("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not mirrors:
        sys.exit("kernels: apt's sources name no mirror of Debian")
    options = f"arch={architecture} target=Packages signed-by=/usr/share/keyrings/debian-archive-keyring.gpg"
    return f"deb [{options}] {mirrors[0]} {suite} main"


def unpack_qemu(packages: list[str], place: Path) -> None:
    """Unpacks QEMU and the libraries that the machine lacks. Installing it could remove a qemu-utils of another version."""
    archives = place.parent
    (archives / "partial").mkdir()
    flags = ["-qq", "--download-only", "--reinstall", "--no-install-recommends", f"-oDir::Cache::archives={archives}"]
    output("apt-get", "install", *flags, *packages, "qemu-system-common", "qemu-system-data")
    for package in archives.glob("*.deb"):
        output("dpkg-deb", "-x", package, place)


def mmdebstrap(*arguments: str | Path) -> None:
    if not shutil.which("mmdebstrap"):
        print("installing: mmdebstrap", flush=True)
        output("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "-qq", "--no-install-recommends", "mmdebstrap")
    output("mmdebstrap", *arguments)


def install_root(place: Path) -> None:
    """Installs the machine's own release of Debian, so that programs built here find their C library."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    unused = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("man", "locale")]
    mmdebstrap("--variant=essential", f"--include={','.join(PACKAGES)}", *unused, suite, place, source(suite))


def unpack_arm64_root(place: Path) -> None:
    """Only unpacks the packages, since this machine cannot run their installation scripts. So the guest has no systemd."""
    suite, packages = SUITES[ARM64], ",".join(ARM64_PACKAGES)
    mmdebstrap("--variant=extract", "--architectures=arm64", f"--include={packages}", suite, place, source(suite, "arm64"))
    for name in ("mnt", "srv", "usr/local/bin"):
        (place / name).mkdir(parents=True, exist_ok=True)


def download_kernel(version: str, scratch: Path) -> Path:
    """Downloads a kernel. The machine's own package lists stay as they are."""
    architecture, flavour = ("arm64", "arm64-16k") if version == ARM64 else ("amd64", "cloud-amd64")
    (scratch / "lists/partial").mkdir(parents=True)
    (scratch / "sources.list").write_text(source(SUITES[version], architecture) + "\n")
    places = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
    private = [f"-oDir::{name}={scratch / path}" for name, path in places.items()]
    private += ["-oDir::State::status=/dev/null", "-oAPT::Sandbox::User=root", f"-oAPT::Architecture={architecture}"]
    output("apt-get", *private, "update", "-qq", "--error-on=any")
    if version == KEEPS_MISSES:
        # The current kernel of the backports is a later one.
        name = f"linux-binary-7.0.13+deb13-{flavour}"
    else:
        (name,) = re.findall(r"Depends: (linux-image-\S+)", output("apt-cache", *private, "depends", f"linux-image-{flavour}"))
    output("apt-get", *private, "download", "-qq", name, cwd=scratch)
    return next(scratch.glob("*.deb"))


def unpack_kernel(version: str, place: Path) -> None:
    scratch, tree = place.parent, place.parent / "tree"
    output("dpkg-deb", "-x", download_kernel(version, scratch), tree)
    place.mkdir()
    next(tree.glob("**/vmlinuz*")).rename(place / "vmlinuz")
    if version == KEEPS_MISSES:
        (place / "modules").mkdir()
        (place / "initramfs").write_bytes(initramfs(ROOT, [], scratch / "initramfs"))
        return
    next(tree.glob("**/lib/modules")).rename(place / "modules")
    (release,) = os.listdir(place / "modules")
    # The guests' kmod runs in their root directory, because the machine may have none.
    borrowed = ROOT / "lib/modules"
    shutil.rmtree(borrowed, ignore_errors=True)
    (place / "modules").rename(borrowed)
    try:
        output("chroot", ROOT, "/sbin/depmod", release)
        needed = output("chroot", ROOT, "/sbin/modprobe", "-S", release, "--show-depends", "-a", "virtio_pci", "virtio_blk", "ext4")
        modules = [ROOT / path for path in dict.fromkeys(re.findall(r"^insmod /(\S+)", needed, re.MULTILINE))]
        (place / "initramfs").write_bytes(initramfs(root(version), modules, scratch / "initramfs"))
    finally:
        borrowed.rename(place / "modules")


def initramfs(guest_root: Path, modules: list[Path], tree: Path) -> bytes:
    """An archive that loads the root disk's driver and starts the `program` on the `disk` of the kernel's command line."""
    for name in ("dev", "root"):
        (tree / name).mkdir(parents=True)
    shutil.copy(guest_root / "bin/busybox", tree)
    (tree / "init").write_text(INIT)
    (tree / "init").chmod(0o755)
    for order, module in enumerate(modules):
        content = module.read_bytes()
        (tree / f"{order:02}.ko").write_bytes(lzma.decompress(content) if module.suffix == ".xz" else content)
    names = "\n".join(os.listdir(tree)).encode()
    return subprocess.run([ROOT / "bin/busybox", "cpio", "-o", "-H", "newc"], cwd=tree, input=names, check=True, capture_output=True).stdout
