//! The simulation's disk: a real, small filesystem that can be filled. Also injects errors into the store's disk calls.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RawDir};
use tempfile::TempDir;

use super::skips::is_excused;
use super::steps::Fault;
use crate::os;

/// A filesystem on a loop device. Without root it is a plain directory, which cannot be filled.
pub(super) struct Disk {
    dir: TempDir,
    is_mounted: bool,
    /// Whether open_by_handle_at(2) works here. The store needs it to find the files that programs keep open.
    pub(super) has_handles: bool,
    /// The files that [`Disk::leave_inodes`] has made.
    inodes_taken: Cell<u64>,
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

impl Disk {
    pub(super) fn new() -> Disk {
        let asked = std::env::var("FENCEFS_TEST_SIMULATION_FS").ok();
        let disk = Disk::of(asked.as_deref().unwrap_or("ext4"));
        assert!(disk.is_mounted || asked.is_none(), "cannot make and mount that filesystem");
        disk
    }

    pub(super) fn of(filesystem: &str) -> Disk {
        let (mebibytes, mkfs): (u64, &[&str]) = match filesystem {
            // Without a journal, ext4 frees blocks at once, which makes runs reproducible.
            "ext4" => (48, &["mkfs.ext4", "-qF", "-b4096", "-I256", "-m0", "-O", "^has_journal"]),
            "ext4 with few inodes" => {
                (48, &["mkfs.ext4", "-qF", "-b4096", "-I256", "-m0", "-N1536", "-O", "^has_journal"])
            }
            "xfs" => (320, &["mkfs.xfs", "-qf"]),
            "btrfs" => (160, &["mkfs.btrfs", "-qf"]),
            other => panic!("FENCEFS_TEST_SIMULATION_FS is {other}, not ext4, xfs or btrfs"),
        };
        // Keep the disk image in memory if there is room, so that syncs cost nothing.
        let memory = os::Dir::open_root(Path::new("/dev/shm")).and_then(|dir| dir.space());
        let has_memory = memory.is_ok_and(|space| space.available_bytes > 4 * (mebibytes << 20));
        let image = tempfile::NamedTempFile::new_in(if has_memory {
            "/dev/shm".into()
        } else {
            std::env::temp_dir()
        })
        .unwrap();
        image.as_file().set_len(mebibytes << 20).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let is_made = succeeds(Command::new(mkfs[0]).args(&mkfs[1..]).arg(image.path()));
        let is_mounted =
            is_made && succeeds(Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(dir.path()));
        if !is_mounted {
            let needs = match (is_made, rustix::process::geteuid().is_root()) {
                (_, false) => "root",
                (false, _) => mkfs[0],
                _ => "loop devices",
            };
            eprintln!("skipped: filling the simulation's disk needs {needs}");
        }
        Disk { dir, is_mounted, has_handles: os::can_open_by_handle(), inodes_taken: Cell::new(0) }
    }

    pub(super) fn store(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    pub(super) fn legacy(&self) -> PathBuf {
        self.dir.path().join("legacy")
    }

    fn filler(&self) -> PathBuf {
        self.dir.path().join("filler")
    }

    /// Deletes all files of the previous simulation run.
    pub(super) fn wipe(&self) {
        self.free();
        for dir in [self.store(), self.legacy(), self.dir.path().join("inodes")]
            .into_iter()
            .filter(|dir| dir.exists())
        {
            fs::remove_dir_all(dir).unwrap();
        }
    }

    /// Takes every free block, as another program would. Returns `false` if the disk is a plain directory and cannot be
    /// filled.
    pub(super) fn fill(&self) -> bool {
        if self.is_mounted {
            let filler = File::options().append(true).create(true).open(self.filler()).unwrap();
            for bytes in [4 << 20, 128 << 10, 4096] {
                while os::fallocate(&filler, 0, filler.metadata().unwrap().len(), bytes).is_ok() {}
            }
        }
        self.is_mounted
    }

    /// Takes every second free block, so that each block of a new file is an extent of its own.
    pub(super) fn fragment(&self) {
        self.fill();
        let filler = File::options().write(true).open(self.filler()).unwrap();
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let length = filler.metadata().unwrap().len();
        for offset in (0..length).step_by(8192) {
            os::fallocate(&filler, punch, offset, 4096).unwrap();
        }
        // A full ext4 keeps some blocks for itself, and those are still in one piece.
        os::fallocate(&filler, 0, length, 16 << 20).unwrap();
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.is_mounted
    }

    fn space(&self) -> os::FsSpace {
        os::Dir::open_root(self.dir.path()).unwrap().space().unwrap()
    }

    /// Takes or frees blocks, as another program would, until about `bytes` are free.
    pub(super) fn leave_bytes(&self, bytes: u64) {
        let filler = File::options().append(true).create(true).open(self.filler()).unwrap();
        let length =
            (filler.metadata().unwrap().len() + self.space().available_bytes - bytes).next_multiple_of(4096);
        filler.set_len(length).unwrap();
        os::fallocate(&filler, 0, 0, length).unwrap();
    }

    /// Creates or deletes files, as another program would, until `count` inodes are free.
    pub(super) fn leave_inodes(&self, count: u64) {
        let dir = self.dir.path().join("inodes");
        if fs::create_dir(&dir).is_ok() {
            self.inodes_taken.set(0);
        }
        let taken = self.inodes_taken.get();
        let free = self.space().available_inodes;
        let wanted = taken + free - count;
        (taken..wanted).for_each(|n| drop(File::create(dir.join(n.to_string())).unwrap()));
        (wanted..taken).for_each(|n| fs::remove_file(dir.join(n.to_string())).unwrap());
        self.inodes_taken.set(wanted);
    }

    pub(super) fn free(&self) {
        if self.filler().exists() {
            fs::remove_file(self.filler()).unwrap();
            // Sync, because XFS and btrfs would otherwise free the space only later.
            os::Dir::open_root(self.dir.path()).unwrap().sync_filesystem().unwrap();
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.is_mounted {
            succeeds(Command::new("umount").arg("--lazy").arg(self.dir.path()));
        }
    }
}

/// The allocated bytes of the files below a directory, if it exists.
pub(super) fn bytes_below(dir: &Path) -> u64 {
    if dir.exists() { bytes_in(CWD, dir) } else { 0 }
}

/// Sums the allocated bytes below a directory, in few system calls, since every step walks hundreds of shards.
fn bytes_in(parent: BorrowedFd<'_>, name: impl rustix::path::Arg) -> u64 {
    let dir = rustix::fs::openat(parent, name, OFlags::NOATIME | OFlags::CLOEXEC, Mode::empty()).unwrap();
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut entries = RawDir::new(&dir, &mut buffer);
    let mut bytes = 0;
    while let Some(entry) = entries.next() {
        let entry = entry.unwrap();
        bytes += match (entry.file_type(), entry.file_name()) {
            (_, name) if [c".", c".."].contains(&name) => 0,
            (FileType::Directory, name) => bytes_in(dir.as_fd(), name),
            (_, name) => rustix::fs::statat(&dir, name, AtFlags::empty()).unwrap().st_blocks as u64 * 512,
        };
    }
    bytes
}

/// The files below a directory, if it exists.
pub(super) fn files_below(dir: &Path) -> Vec<fs::DirEntry> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => files.extend(files_below(&entry.path())),
            false => files.push(entry),
        }
    }
    files
}

/// Whether `counted_bytes` matches the `disk_bytes` of the files below `dir`. It may lack a block for each file whose
/// extents do not fit into an ext4 inode, because writeback adds that block after the store has counted the file.
pub(super) fn is_count_right(dir: &Path, counted_bytes: u64, disk_bytes: u64) -> bool {
    let Some(lacking_bytes) = disk_bytes.checked_sub(counted_bytes) else { return false };
    let trees = || files_below(dir).iter().filter(|file| has_extent_tree(&file.path())).count() as u64;
    let is_explained = lacking_bytes > 0 && lacking_bytes <= trees() * 4096;
    is_excused("a count is exact", &[(is_explained, "a block of extents")]) || lacking_bytes == 0
}

fn has_extent_tree(file: &Path) -> bool {
    let Ok(output) = Command::new("filefrag").arg(file).env("LC_ALL", "C").output() else { return false };
    // The output of filefrag(8) ends like "5 extents found". An ext4 inode holds four.
    let line = String::from_utf8_lossy(&output.stdout);
    let extents = line.split_whitespace().nth_back(2).and_then(|number| number.parse::<u64>().ok());
    extents.is_some_and(|extents| extents > 4)
}

/// What the injected errors have done in one step.
#[derive(Default)]
pub(super) struct Injected {
    pub(super) calls: usize,
    /// A call was made to fail.
    pub(super) has_failed: bool,
    /// One of the calls that were made to fail was a sync of the filesystem.
    pub(super) has_failed_sync: bool,
    /// The simulated process is dead: no call reaches the disk any more.
    pub(super) has_crashed: bool,
}

/// Injects errors into this thread's disk calls, until the injector is dropped.
pub(super) struct Injector(pub(super) Rc<RefCell<Injected>>);

impl Injector {
    /// Starts injecting `fault`, if given. In addition, `broken` can name a kind of disk call that fails every time,
    /// and the errno that it fails with.
    pub(super) fn start(fault: Option<Fault>, broken: Option<(&'static str, i32)>) -> Injector {
        let injected = Rc::new(RefCell::new(Injected::default()));
        let shared = Rc::clone(&injected);
        crate::step::at_calls(Some(Box::new(move |call| {
            let mut injected = shared.borrow_mut();
            let errno = match fault {
                Some(Fault::Once { call: nth, errno }) if injected.calls == nth => Some(errno),
                Some(Fault::From { call: nth, errno }) if injected.calls >= nth => Some(errno),
                Some(Fault::Crash { call: nth }) if injected.calls >= nth => {
                    injected.has_crashed = true;
                    Some(libc::EIO)
                }
                _ => broken.filter(|(name, _)| *name == call).map(|(_, errno)| errno),
            };
            injected.calls += 1;
            injected.has_failed |= errno.is_some();
            injected.has_failed_sync |= errno.is_some() && call == "syncfs";
            errno
        })));
        Injector(injected)
    }
}

impl Drop for Injector {
    fn drop(&mut self) {
        crate::step::at_calls(None);
    }
}
