//! Reads `/proc/self/mountinfo`. That sends no request to any filesystem, so it works even if a mount is dead.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use super::mounts;
use crate::error::{Error, Result};

/// The filesystem type of fencefs mounts.
pub(crate) const FSTYPE: &str = "fuse.fencefs";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountEntry {
    pub(crate) id: u64,
    /// The ID of the parent mount.
    pub(crate) parent: u64,
    /// The device's major and minor number.
    pub(crate) device: (u32, u32),
    /// The directory of the filesystem that is the root of this mount.
    pub(crate) root: PathBuf,
    /// The options of the mount and of its filesystem, as the kernel lists them.
    pub(crate) options: Vec<u8>,
    /// Whether the mount or its filesystem is read-only.
    pub(crate) is_read_only: bool,
    /// The group of mounts with which this mount shares mount events.
    pub(crate) peer_group: Option<u64>,
    /// Whether this mount receives the mount events of another group.
    pub(crate) is_slave: bool,
    pub(crate) mountpoint: PathBuf,
    /// The filesystem's type, for instance `fuse.fencefs`.
    pub(crate) fstype: String,
    /// The mount's source. For a fencefs mount it is the canonical path of the store.
    pub(crate) source: PathBuf,
}

impl MountEntry {
    pub(crate) fn is_fencefs(&self) -> bool {
        self.fstype == FSTYPE
    }

    /// Whether this is a fencefs mount of `store`.
    pub(crate) fn is_mount_of_store(&self, store: &Path) -> bool {
        self.is_fencefs() && self.source == store
    }

    /// Whether this mount is on the root of `below`, and so hides it.
    pub(crate) fn covers(&self, below: &MountEntry) -> bool {
        self.parent == below.id && self.id != below.id && self.mountpoint == below.mountpoint
    }

    /// Unmounts this fencefs mount lazily, even with files open. Another mount that has taken its place since stays.
    pub(crate) fn detach(&self) -> Result<()> {
        mounts::detach_as_any_user(&self.mountpoint, self.device.1).map(drop)
    }
}

/// Every mount that this process can see, in the order of mounting.
pub(crate) fn read() -> Result<Vec<MountEntry>> {
    let text = std::fs::read("/proc/self/mountinfo")
        .map_err(|e| Error::os("cannot list the mounts in /proc/self/mountinfo", e))?;
    Ok(parse(&text))
}

/// The mount that is visible at exactly this path: the last one there that no other mount covers. The order alone does not
/// tell, because a new mount can be put beneath an older one.
pub(crate) fn topmost<'a>(mounts: &'a [MountEntry], mountpoint: &Path) -> Option<&'a MountEntry> {
    let here = || mounts.iter().rev().filter(|m| m.mountpoint == mountpoint);
    here().find(|m| !here().any(|above| above.covers(m)))
}

/// Like [`topmost`], but reads the current mounts.
pub(crate) fn read_topmost_at(mountpoint: &Path) -> Result<Option<MountEntry>> {
    Ok(topmost(&read()?, mountpoint).cloned())
}

/// The mount that is now visible at exactly this path, if it is a fencefs mount.
pub(crate) fn fencefs_at(mountpoint: &Path) -> Result<Option<MountEntry>> {
    Ok(read_topmost_at(mountpoint)?.filter(MountEntry::is_fencefs))
}

/// The innermost mount at or above a canonical path.
pub(crate) fn containing<'a>(mounts: &'a [MountEntry], path: &Path) -> Option<&'a MountEntry> {
    path.ancestors().find_map(|dir| topmost(mounts, dir))
}

/// Parses mountinfo. A line that does not parse is left out, since it cannot be a fencefs mount.
pub(crate) fn parse(text: &[u8]) -> Vec<MountEntry> {
    text.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

/// `ID PARENT MAJOR:MINOR ROOT MOUNTPOINT OPTIONS [TAG...] - FSTYPE SOURCE SUPER_OPTIONS`.
fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|b| *b == b' ');
    let mut text = || std::str::from_utf8(fields.next()?).ok();
    let id = text()?.parse().ok()?;
    let parent = text()?.parse().ok()?;
    let device = text()?;
    let (major, minor) = device.split_once(':')?;
    let root = fields.next()?;
    let mountpoint = fields.next()?;
    let options = fields.next()?;
    let tags: Vec<_> =
        fields.by_ref().take_while(|field| *field != b"-").map(String::from_utf8_lossy).collect();
    let fstype = unescape(fields.next()?);
    let source = fields.next()?;
    let options: Vec<_> = std::iter::once(options).chain(fields).collect();
    Some(MountEntry {
        id,
        parent,
        device: (major.parse().ok()?, minor.parse().ok()?),
        root: OsString::from_vec(unescape(root)).into(),
        options: options.join(&b' '),
        is_read_only: options.iter().any(|options| options.starts_with(b"ro")),
        peer_group: tags.iter().find_map(|tag| tag.strip_prefix("shared:")?.parse().ok()),
        is_slave: tags.iter().any(|tag| tag.starts_with("master:")),
        mountpoint: OsString::from_vec(unescape(mountpoint)).into(),
        fstype: String::from_utf8(fstype).ok()?,
        source: OsString::from_vec(unescape(source)).into(),
    })
}

/// Decodes the kernel's octal escapes (`\ooo`) of space, tab, newline, backslash and `#`.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        match tail {
            [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..] if *first == b'\\' => {
                out.push(((a - b'0') << 6) | ((b - b'0') << 3) | (c - b'0'));
                rest = after;
            }
            _ => {
                out.push(*first);
                rest = tail;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &[u8] = b"\
        22 27 0:21 / /proc rw,nosuid shared:12 - proc proc rw\n\
        27 1 254:1 / / rw,relatime - ext4 /dev/vda1 rw\n\
        90 27 0:63 / /mnt/with\\040space\\134x rw,nosuid shared:1 master:2 - fuse.fencefs /srv/my\\040store rw,user_id=0\n\
        91 27 0:64 / /mnt/a rw - fuse.fencefs /srv/a rw\n\
        92 91 0:65 / /mnt/a rw - tmpfs  rw\n\
        nonsense\n\
        93 27 0:x / /bad rw - tmpfs none rw\n\
        94 27 0:66 / /no-dash rw\n";

    #[test]
    fn lines_parse() {
        let mounts = parse(TEXT);
        assert_eq!(mounts.len(), 5);
        assert_eq!(
            mounts[2],
            MountEntry {
                id: 90,
                parent: 27,
                device: (0, 63),
                root: "/".into(),
                options: b"rw,nosuid rw,user_id=0".to_vec(),
                is_read_only: false,
                peer_group: Some(1),
                is_slave: true,
                mountpoint: "/mnt/with space\\x".into(),
                fstype: FSTYPE.into(),
                source: "/srv/my store".into(),
            }
        );
        assert!(mounts[2].is_fencefs());
        assert_eq!(mounts[4].source, PathBuf::new());
    }

    #[test]
    fn the_last_mount_covers_the_others() {
        let mounts = parse(TEXT);
        assert_eq!(topmost(&mounts, Path::new("/mnt/a")).unwrap().fstype, "tmpfs");
        assert_eq!(topmost(&mounts, Path::new("/mnt")), None);
    }

    #[test]
    fn a_mount_beneath_an_older_one_is_not_seen() {
        let mounts = parse(
            b"1 1 0:1 / / rw - rootfs rootfs rw\n\
              91 92 0:64 / /mnt/a rw - fuse.fencefs /srv/a rw\n\
              92 1 0:65 / /mnt/a rw - fuse.fencefs /srv/a rw\n",
        );
        assert_eq!(topmost(&mounts, Path::new("/mnt/a")).unwrap().id, 91);
        assert_eq!(topmost(&mounts, Path::new("/")).unwrap().id, 1);
    }

    #[test]
    fn escapes_end_where_they_end() {
        assert_eq!(unescape(b"a\\011b\\0x\\777\\04"), b"a\tb\\0x\\777\\04");
        assert_eq!(unescape(b"\\"), b"\\");
        assert_eq!(unescape(b"\\377"), b"\xff");
    }

    #[test]
    fn this_machine_has_mounts() {
        assert!(read().unwrap().iter().any(|m| m.mountpoint == Path::new("/")));
    }
}
