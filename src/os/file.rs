//! Operations on an open file or directory.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, Gid, Mode, SeekFrom, StatxFlags, StatxTimestamp, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::failed::error_with_path;
use super::owner::{run_excluding_temporary_chmods, with_owner_access};
use super::privileges::is_root;
use super::speculation;
use crate::error::{Error, Result};

/// `stat` retries while ext4 allocates a file's delayed blocks. The pause starts at this and doubles up to the limit below.
const FIRST_STAT_RETRY_PAUSE: Duration = Duration::from_micros(10);
const LONGEST_STAT_RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The magic number of ext2, ext3 and ext4.
const EXT4_SUPER_MAGIC: u64 = 0xEF53;
/// The usual size of a block of XFS.
const BLOCK_BYTES: u64 = 4096;

/// A moment: seconds since the epoch (may be negative) and nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Timespec {
    /// Seconds.
    pub sec: i64,
    /// Nanoseconds, 0 to 999,999,999.
    pub nsec: u32,
}

impl Timespec {
    /// The current time.
    pub fn now() -> Self {
        let t = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        Timespec { sec: t.tv_sec, nsec: t.tv_nsec as u32 }
    }

    /// Milliseconds since 1970, or 0 for an earlier time.
    pub fn millis(self) -> u64 {
        u64::try_from(self.sec)
            .map_or(0, |sec| sec.saturating_mul(1000).saturating_add(u64::from(self.nsec / 1_000_000)))
    }

    /// Converts this time to a `SystemTime`.
    pub fn to_system_time(self) -> SystemTime {
        let nanos = Duration::from_nanos(u64::from(self.nsec.min(999_999_999)));
        if self.sec >= 0 {
            SystemTime::UNIX_EPOCH + Duration::from_secs(self.sec as u64) + nanos
        } else {
            // The FUSE library negates the seconds, which would overflow for `i64::MIN`.
            SystemTime::UNIX_EPOCH - Duration::from_secs(self.sec.max(-i64::MAX).unsigned_abs()) + nanos
        }
    }

    /// Converts a `SystemTime`.
    pub fn from_system_time(t: SystemTime) -> Self {
        match t.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(d) => Timespec { sec: d.as_secs() as i64, nsec: d.subsec_nanos() },
            Err(e) => {
                let d = e.duration();
                let sec = 0_i64.saturating_sub_unsigned(d.as_secs());
                let nsec = d.subsec_nanos();
                if nsec == 0 {
                    Timespec { sec, nsec }
                } else {
                    Timespec { sec: sec - 1, nsec: 1_000_000_000 - nsec }
                }
            }
        }
    }
}

/// The attributes of a file, as stat(2) reports them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attr {
    /// File type and permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Payload length in bytes.
    pub size_bytes: u64,
    /// Allocated blocks of 512 bytes.
    pub blocks: u64,
    /// Last access.
    pub atime: Timespec,
    /// Last change of content.
    pub mtime: Timespec,
    /// Last change of the content or the metadata.
    pub ctime: Timespec,
    /// Device of the filesystem.
    pub dev: u64,
    /// Inode number on the backing filesystem.
    pub ino: u64,
    /// Whether the file still has a name, that is, a link count above 0.
    pub named: bool,
}

impl Attr {
    /// Whether this is a regular file.
    pub fn is_file(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }

    /// Whether this is a directory.
    pub fn is_dir(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }

    /// Allocated bytes.
    pub fn allocated_bytes(&self) -> u64 {
        self.blocks * 512
    }
}

/// The most blocks that a file counts as, 512 TiB. A damaged inode may claim any number, and sums must not overflow.
const MAX_COUNTED_BLOCKS_PER_FILE: i64 = 1 << 40;

impl From<rustix::fs::Stat> for Attr {
    fn from(st: rustix::fs::Stat) -> Self {
        Attr {
            mode: st.st_mode,
            uid: st.st_uid,
            gid: st.st_gid,
            size_bytes: st.st_size.max(0) as u64,
            blocks: st.st_blocks.clamp(0, MAX_COUNTED_BLOCKS_PER_FILE) as u64,
            atime: Timespec { sec: st.st_atime, nsec: st.st_atime_nsec as u32 },
            mtime: Timespec { sec: st.st_mtime, nsec: st.st_mtime_nsec as u32 },
            ctime: Timespec { sec: st.st_ctime, nsec: st.st_ctime_nsec as u32 },
            dev: st.st_dev,
            ino: st.st_ino,
            named: st.st_nlink > 0,
        }
    }
}

/// The total and the free space of a filesystem.
#[derive(Debug, Clone, Copy)]
pub struct FsSpace {
    /// The filesystem's size.
    pub total_bytes: u64,
    /// What an ordinary user may still allocate.
    pub available_bytes: u64,
    /// Inodes in all; 0 where the filesystem makes them as needed.
    pub total_inodes: u64,
    /// Inodes left.
    pub available_inodes: u64,
}

/// The new value of a file's access or modification time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetTime {
    /// Leaves the time unchanged.
    Keep,
    /// Sets the current time, by the backing filesystem's clock.
    Now,
    /// Sets the given time.
    At(Timespec),
}

/// Like [`stat`], but never waits. While ext4 writes a file back, the result may therefore have too few blocks.
pub fn stat_unsettled(fd: impl AsFd) -> Result<Attr> {
    call!("stat");
    fstat(&fd).and_then(|attr| without_speculative_blocks(&fd, attr))
}

pub(super) fn fstat(fd: impl AsFd) -> Result<Attr> {
    run_excluding_temporary_chmods(|| rustix::fs::fstat(&fd))
        .map(Attr::from)
        .map_err(|e| error_with_path("cannot stat", &fd, e))
}

/// Whether a file has more blocks than its content needs, plus one block for its extended attributes.
pub(crate) fn has_excess_blocks(blocks: u64, size_bytes: u64) -> bool {
    (blocks * 512).div_ceil(BLOCK_BYTES) > size_bytes.div_ceil(BLOCK_BYTES) + 1
}

/// Subtracts the blocks that XFS has preallocated speculatively from a file's attributes (`speculation.rs`).
fn without_speculative_blocks(fd: impl AsFd, attr: Attr) -> Result<Attr> {
    let content_bytes = attr.size_bytes.next_multiple_of(BLOCK_BYTES);
    let has_excess = attr.is_file() && has_excess_blocks(attr.blocks, attr.size_bytes);
    if !has_excess || !speculation::is_speculatively_preallocated(fd.as_fd()) {
        return Ok(attr);
    }
    let Some(excess_bytes) = speculation::allocated_bytes_from(fd.as_fd(), content_bytes) else {
        return Ok(attr);
    };
    // If the file has grown or lost its excess meanwhile, only the blocks of its content are certain.
    let has_changed = fstat(&fd)?.blocks != attr.blocks;
    let blocks =
        if has_changed { content_bytes / 512 } else { attr.blocks.saturating_sub(excess_bytes / 512) };
    Ok(Attr { blocks, ..attr })
}

/// A file's creation time, which no program can set. If the filesystem does not record it, the change time instead.
pub fn born(fd: impl AsFd) -> Result<Timespec> {
    statx(fd).map(|(_, born)| born)
}

/// [`stat`] and [`born`] in one system call.
pub(crate) fn stat_and_birth_time(fd: impl AsFd) -> Result<(Attr, Timespec)> {
    let (attr, born) = statx(&fd)?;
    Ok((
        if is_ext4_allocating_delayed_blocks(&fd, &attr) {
            stat(&fd)?
        } else {
            without_speculative_blocks(&fd, attr)?
        },
        born,
    ))
}

fn statx(fd: impl AsFd) -> Result<(Attr, Timespec)> {
    call!("stat");
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
    let found = run_excluding_temporary_chmods(|| rustix::fs::statx(&fd, c"", AtFlags::EMPTY_PATH, wanted))
        .map_err(|e| error_with_path("cannot stat", &fd, e))?;
    let time = |at: StatxTimestamp| Timespec { sec: at.tv_sec, nsec: at.tv_nsec };
    let attr = Attr {
        mode: found.stx_mode.into(),
        uid: found.stx_uid,
        gid: found.stx_gid,
        size_bytes: found.stx_size,
        blocks: found.stx_blocks.min(MAX_COUNTED_BLOCKS_PER_FILE as u64),
        atime: time(found.stx_atime),
        mtime: time(found.stx_mtime),
        ctime: time(found.stx_ctime),
        dev: rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor),
        ino: found.stx_ino,
        named: found.stx_nlink > 0,
    };
    let has_birth = found.stx_mask & StatxFlags::BTIME.bits() != 0;
    Ok((attr, if has_birth { time(found.stx_btime) } else { attr.ctime }))
}

/// Attributes of an open file. Its blocks leave out those that XFS has allocated ahead of a growing file.
pub fn stat(fd: impl AsFd) -> Result<Attr> {
    let ask = || stat_unsettled(&fd);
    let mut attr = ask()?;
    let mut pause = FIRST_STAT_RETRY_PAUSE;
    while pause < LONGEST_STAT_RETRY_PAUSE && is_ext4_allocating_delayed_blocks(&fd, &attr) {
        std::thread::sleep(pause);
        pause *= 2;
        attr = ask()?;
    }
    Ok(attr)
}

/// Whether ext4 is allocating a file's delayed blocks right now. They then count as neither reserved nor allocated, so a
/// file of a megabyte may report no blocks. On other filesystems, or with holes, a file can really have fewer blocks than
/// its length needs.
fn is_ext4_allocating_delayed_blocks(fd: impl AsFd, attr: &Attr) -> bool {
    attr.is_file()
        // A short file may be inline in its inode, which ext4 reports as some sectors.
        && (attr.size_bytes > 4096 || attr.blocks == 0)
        && attr.allocated_bytes() < attr.size_bytes
        && is_ext4(&fd)
        && has_no_hole(&fd, attr.size_bytes).unwrap_or(false)
}

pub(crate) fn is_ext4(fd: impl AsFd) -> bool {
    rustix::fs::fstatfs(fd).is_ok_and(|fs| fs.f_type as u64 == EXT4_SUPER_MAGIC)
}

/// Whether a file of this length has a hole, or blocks that are allocated and unwritten.
pub(crate) fn has_hole(fd: impl AsFd, size_bytes: u64) -> bool {
    size_bytes > 0 && !has_no_hole(fd, size_bytes).unwrap_or(false)
}

fn has_no_hole(fd: impl AsFd, size_bytes: u64) -> rustix::io::Result<bool> {
    let before = rustix::fs::tell(&fd)?;
    let hole = rustix::fs::seek(&fd, SeekFrom::Hole(0));
    rustix::fs::seek(&fd, SeekFrom::Start(before))?;
    Ok(hole? >= size_bytes)
}

/// Sets permission bits.
pub fn chmod(fd: impl AsFd, mode: u32) -> Result<()> {
    call!("chmod");
    run_excluding_temporary_chmods(|| rustix::fs::fchmod(&fd, Mode::from_raw_mode(mode & 0o7777)))
        .map_err(|e| error_with_path("cannot change the mode of", &fd, e))
}

/// Sets owner and group; `None` leaves one as it is.
pub fn chown(fd: impl AsFd, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
    call!("chown");
    // The crate's tests give their files to root. An ordinary user who runs them keeps those files.
    #[cfg(test)]
    if (uid.unwrap_or(0), gid.unwrap_or(0)) == (0, 0) && !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    run_excluding_temporary_chmods(|| rustix::fs::fchown(&fd, uid.map(Uid::from_raw), gid.map(Gid::from_raw)))
        .map_err(|e| error_with_path("cannot change the owner of", &fd, e))
}

/// Sets access and modification times.
pub fn set_times(fd: impl AsFd, atime: SetTime, mtime: SetTime) -> Result<()> {
    call!("utimens");
    let spec = |t: SetTime| match t {
        SetTime::Keep => rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
        SetTime::Now => rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW },
        SetTime::At(t) => rustix::fs::Timespec { tv_sec: t.sec, tv_nsec: i64::from(t.nsec) },
    };
    let times = Timestamps { last_access: spec(atime), last_modification: spec(mtime) };
    rustix::fs::futimens(&fd, &times).map_err(|e| error_with_path("cannot set the times of", &fd, e))
}

/// Sets the length of a file.
pub fn truncate(fd: impl AsFd, size_bytes: u64) -> Result<()> {
    call!("truncate");
    rustix::fs::ftruncate(&fd, size_bytes).map_err(|e| error_with_path("cannot truncate", &fd, e))
}

/// fallocate(2) with raw mode bits.
pub fn fallocate(fd: impl AsFd, mode: i32, offset: u64, length: u64) -> Result<()> {
    call!("fallocate");
    let flags = rustix::fs::FallocateFlags::from_bits_retain(mode as u32);
    rustix::fs::fallocate(&fd, flags, offset, length)
        .map_err(|e| error_with_path("cannot allocate space in", &fd, e))
}

/// Which boundary a seek looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hole {
    /// SEEK_HOLE.
    Hole,
    /// SEEK_DATA.
    Data,
}

/// The offset of the next hole or data at or after `offset`. Fails with ENXIO past the end.
pub fn seek_hole(fd: impl AsFd, what: Hole, offset: u64) -> Result<u64> {
    let from = match what {
        Hole::Hole => SeekFrom::Hole(offset),
        Hole::Data => SeekFrom::Data(offset),
    };
    rustix::fs::seek(&fd, from).map_err(|e| error_with_path("cannot seek in", &fd, e))
}

/// Copies up to `length` bytes inside the kernel, and returns how many it has copied.
pub fn copy_range(from: &File, from_offset: u64, to: &File, to_offset: u64, length: usize) -> Result<usize> {
    crate::at_once::assert_off_event_loop("copy");
    call!("copy");
    let mut a = from_offset;
    let mut b = to_offset;
    rustix::fs::copy_file_range(from, Some(&mut a), to, Some(&mut b), length)
        .map_err(|e| error_with_path("cannot copy a range to", to, e))
}

/// Makes content and metadata durable.
pub fn sync_file(fd: impl AsFd) -> Result<()> {
    crate::at_once::assert_off_event_loop("fsync");
    call!("fsync");
    rustix::fs::fsync(&fd).map_err(|e| error_with_path("cannot sync", &fd, e))
}

/// Makes content durable.
pub fn sync_data(fd: impl AsFd) -> Result<()> {
    crate::at_once::assert_off_event_loop("fdatasync");
    call!("fdatasync");
    rustix::fs::fdatasync(&fd).map_err(|e| error_with_path("cannot sync", &fd, e))
}

/// Creates an anonymous file in memory (memfd_create(2)).
pub fn memory_file(called: &str) -> Result<File> {
    rustix::fs::memfd_create(called, rustix::fs::MemfdFlags::CLOEXEC)
        .map(File::from)
        .map_err(|e| Error::os("cannot make a file in memory", e))
}

/// Takes an exclusive flock without waiting, and returns whether it got the lock.
pub fn lock_exclusive(fd: impl AsFd) -> Result<bool> {
    match rustix::fs::flock(&fd, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(e) => Err(error_with_path("cannot lock", &fd, e)),
    }
}

/// Whether setting an extended attribute may create it, replace it, or do both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XattrMode {
    /// Creates or replaces.
    Set,
    /// Fails if the attribute exists.
    Create,
    /// Fails if the attribute does not exist.
    Replace,
}

/// Calls `call` with an xattr's name. Before Linux 6.6 tmpfs refuses `user.` names, so root prefixes `trusted.` there.
fn with_trusted_xattr_fallback<T>(
    fd: impl AsFd,
    name: &str,
    mut call: impl FnMut(&str) -> rustix::io::Result<T>,
) -> rustix::io::Result<T> {
    let is_tmpfs = || rustix::fs::fstatfs(&fd).is_ok_and(|fs| fs.f_type == libc::TMPFS_MAGIC);
    match with_owner_access(&fd, || call(name)) {
        Err(Errno::OPNOTSUPP) if name.starts_with("user.") && is_root() && is_tmpfs() => {
            call(&format!("{TRUSTED_XATTR_PREFIX}{name}"))
        }
        done => done,
    }
}

const TRUSTED_XATTR_PREFIX: &str = "trusted.";

/// Reads an extended attribute; `None` when it is not set.
pub fn xattr_get(fd: impl AsFd, name: &str, max_bytes: usize) -> Result<Option<Vec<u8>>> {
    call!("getxattr");
    let mut buf = Vec::with_capacity(max_bytes);
    match with_trusted_xattr_fallback(&fd, name, |name| {
        rustix::fs::fgetxattr(&fd, name, rustix::buffer::spare_capacity(&mut buf))
    }) {
        Ok(_) => Ok(Some(buf)),
        Err(Errno::NODATA) => Ok(None),
        Err(e) => Err(error_with_path(format!("cannot read attribute {name} of"), &fd, e)),
    }
}

/// Sets an extended attribute.
pub fn xattr_set(fd: impl AsFd, name: &str, value: &[u8], mode: XattrMode) -> Result<()> {
    call!("setxattr");
    let flags = match mode {
        XattrMode::Set => XattrFlags::empty(),
        XattrMode::Create => XattrFlags::CREATE,
        XattrMode::Replace => XattrFlags::REPLACE,
    };
    with_trusted_xattr_fallback(&fd, name, |name| rustix::fs::fsetxattr(&fd, name, value, flags))
        .map_err(|e| error_with_path(format!("cannot set attribute {name} of"), &fd, e))
}

/// The allocated bytes of a file that has been unlinked; 0 if it still has a name.
pub fn unlinked_bytes(fd: impl AsFd) -> u64 {
    rustix::fs::fstat(fd).ok().filter(|s| s.st_nlink == 0).map_or(0, |s| s.st_blocks.unsigned_abs() * 512)
}

/// The names of all extended attributes.
pub fn xattr_list(fd: impl AsFd) -> Result<Vec<String>> {
    call!("listxattr");
    let mut buf = Vec::with_capacity(64 * 1024);
    rustix::fs::flistxattr(&fd, rustix::buffer::spare_capacity(&mut buf))
        .map_err(|e| error_with_path("cannot list the attributes of", &fd, e))?;
    Ok(buf
        .split(|b| *b == 0)
        .filter(|n| !n.is_empty())
        .map(|n| {
            n.strip_prefix(TRUSTED_XATTR_PREFIX.as_bytes())
                .filter(|rest| rest.starts_with(b"user."))
                .unwrap_or(n)
        })
        .map(|n| String::from_utf8_lossy(n).into_owned())
        .collect())
}

/// Removes an extended attribute, and returns whether it was set.
pub fn xattr_remove(fd: impl AsFd, name: &str) -> Result<bool> {
    call!("removexattr");
    match with_trusted_xattr_fallback(&fd, name, |name| rustix::fs::fremovexattr(&fd, name)) {
        Ok(()) => Ok(true),
        Err(Errno::NODATA) => Ok(false),
        Err(e) => Err(error_with_path(format!("cannot remove attribute {name} of"), &fd, e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absurd_figures_of_an_inode_overflow_nothing() {
        let mut st = rustix::fs::fstat(tempfile::tempfile().unwrap()).unwrap();
        for (blocks, counted_bytes) in [(-32, 0), (i64::MAX, 512 << 40)] {
            (st.st_blocks, st.st_size) = (blocks, -1);
            let attr = Attr::from(st);
            assert_eq!((attr.allocated_bytes(), attr.size_bytes), (counted_bytes, 0));
        }
        for (sec, shown) in [(i64::MIN, -i64::MAX), (i64::MAX, i64::MAX)] {
            let time = Timespec { sec, nsec: u32::MAX }.to_system_time();
            assert_eq!(Timespec::from_system_time(time).sec, shown);
        }
        let earliest = SystemTime::UNIX_EPOCH - Duration::from_secs(1 << 63);
        assert_eq!(Timespec::from_system_time(earliest).sec, i64::MIN);
    }

    #[test]
    fn times_before_the_epoch_round_trip() {
        for t in [
            Timespec { sec: -157_766_400, nsec: 0 },
            Timespec { sec: -2, nsec: 5 },
            Timespec { sec: 7, nsec: 999_999_999 },
        ] {
            assert_eq!(Timespec::from_system_time(t.to_system_time()), t);
        }
    }

    /// Polls `stat` without a pause while the filesystem of the temporary directory writes the file back.
    #[test]
    fn a_file_has_its_blocks_while_it_is_written_out() {
        use std::os::unix::fs::FileExt;
        const BYTES: usize = 1 << 20;
        // On overlayfs, statfs does not show that ext4 lies below.
        if rustix::fs::statfs(std::env::temp_dir()).unwrap().f_type == libc::OVERLAYFS_SUPER_MAGIC {
            return eprintln!("skipped: needs a temporary directory outside an overlay");
        }
        for _ in 0..100 {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&[1; BYTES], 0).unwrap();
            rustix::fs::seek(&file, SeekFrom::Start(5)).unwrap();
            std::thread::scope(|threads| {
                let writing = threads.spawn(|| file.sync_data().unwrap());
                while !writing.is_finished() {
                    let blocks = stat(&file).unwrap().blocks;
                    assert_eq!(rustix::fs::tell(&file).unwrap(), 5);
                    assert!(blocks * 512 >= BYTES as u64, "{blocks} blocks");
                }
            });
        }
    }
}
