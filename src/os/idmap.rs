//! Finds out who a thread is, for a FUSE connection that allows idmapped mounts: its requests name no user.
//!
//! The kernel still checks file permissions, so this matters only for the daemon's own checks. From Linux 6.15
//! they use the IDs that the caller's container sees, if root started it and all its mounts of this filesystem
//! have one mapping. Otherwise they use the host's IDs. A caller outside the daemon's PID namespace, even root,
//! gets the permissions of "others".

use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;

use linux_raw_sys::general::{
    __NR_listmount, __NR_statmount, LSMT_ROOT, MNT_ID_REQ_SIZE_VER1, STATMOUNT_MNT_GIDMAP,
    STATMOUNT_MNT_UIDMAP, STATMOUNT_SB_BASIC, mnt_id_req, statmount,
};

use super::thread_status::ThreadStatus;

/// The ID of a user or group that is not known. No file has it.
pub(crate) const UNKNOWN_ID: u32 = u32::MAX;
/// The idmapping of a container is not looked up if it has this many mounts or more.
const MOST_CONTAINER_MOUNTS: usize = 1024;
/// The size of the buffer for a mount's ID maps, which is enough for about a hundred ranges of IDs.
const ID_MAP_BUFFER_BYTES: usize = 4096;

/// The user and group with which a thread accesses files; `None` if it is gone or outside this PID namespace.
///
/// Also `None` for a kernel thread: the NFS server's threads, for example, act for other users while /proc shows root.
pub(crate) fn filesystem_uid_and_gid_of(tid: u32) -> Option<(u32, u32)> {
    let status = ThreadStatus::of(tid);
    // The columns are the real, effective, saved and filesystem ID.
    let for_files = |field| status.numbers(field)?.get(3).copied();
    for_files("Uid").zip(for_files("Gid")).filter(|_| status.number("Kthread") == Some(0))
}

/// Whether /proc belongs to this process's PID namespace. Otherwise [`filesystem_uid_and_gid_of`] would read the wrong
/// thread's status.
pub(crate) fn is_proc_of_own_pid_namespace() -> bool {
    ThreadStatus::own().numbers("NSpid").is_some_and(|numbers| numbers.len() == 1)
}

/// The mount namespace of a container that root started in a user namespace of its own.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ContainerMountNamespace(u64);

impl ContainerMountNamespace {
    /// The container of a thread. `None` for a namespace that a user other than root has made: that user could hide the
    /// mount that a request came through, and so choose the mapping.
    ///
    /// Blocks while the thread is in execve(2), so it must not be called for a close.
    #[expect(unsafe_code, reason = "rustix does not have these ioctls")]
    pub(crate) fn of(tid: u32) -> Option<ContainerMountNamespace> {
        let mounts = File::open(format!("/proc/{tid}/ns/mnt")).ok()?;
        // SAFETY: NS_GET_USERNS takes no argument.
        let fd = unsafe { libc::ioctl(mounts.as_raw_fd(), libc::NS_GET_USERNS) };
        // SAFETY: the ioctl has returned a new descriptor, which nothing else owns.
        let users = (fd >= 0).then(|| unsafe { File::from_raw_fd(fd) })?;
        if users.metadata().ok()?.ino() == std::fs::metadata("/proc/self/ns/user").ok()?.ino() {
            return None;
        }
        let mut creator = UNKNOWN_ID;
        let mut id = 0_u64;
        // SAFETY: NS_GET_OWNER_UID writes one uid_t and NS_GET_MNTNS_ID one u64, each to a variable of that type.
        let is_answered = unsafe {
            libc::ioctl(users.as_raw_fd(), libc::NS_GET_OWNER_UID, &raw mut creator) == 0
                && libc::ioctl(mounts.as_raw_fd(), libc::NS_GET_MNTNS_ID, &raw mut id) == 0
        };
        (is_answered && creator == 0).then_some(ContainerMountNamespace(id))
    }

    /// The idmapping of the container's mounts of the FUSE connection with this number, if all have the same one (Linux
    /// 6.15). They must agree, because a request does not say which mount it came through.
    pub(crate) fn idmap_of_fuse_mounts(self, connection: u32) -> Option<MountIdmap> {
        let mut found = None;
        for mount in self.mounts()? {
            let device = self.statmount(mount, STATMOUNT_SB_BASIC)?.head;
            if (device.sb_dev_major, device.sb_dev_minor) == (0, connection) {
                let mapping =
                    self.statmount(mount, STATMOUNT_MNT_UIDMAP | STATMOUNT_MNT_GIDMAP)?.mapping()?;
                if *found.get_or_insert_with(|| mapping.clone()) != mapping {
                    return None;
                }
            }
        }
        found
    }

    fn build_mnt_id_req(self, mount: u64, param: u64) -> mnt_id_req {
        mnt_id_req { size: MNT_ID_REQ_SIZE_VER1, spare: 0, mnt_id: mount, param, mnt_ns_id: self.0 }
    }

    #[expect(unsafe_code, reason = "rustix does not have listmount(2)")]
    fn mounts(self) -> Option<Vec<u64>> {
        let request = self.build_mnt_id_req(i64::from(LSMT_ROOT).cast_unsigned(), 0);
        let mut ids = vec![0_u64; MOST_CONTAINER_MOUNTS];
        // SAFETY: listmount reads the request, and writes at most the given number of IDs.
        let count =
            unsafe { libc::syscall(__NR_listmount as _, &raw const request, ids.as_mut_ptr(), ids.len(), 0) };
        ids.truncate(usize::try_from(count).ok().filter(|count| *count < MOST_CONTAINER_MOUNTS)?);
        Some(ids)
    }

    #[expect(unsafe_code, reason = "rustix does not have statmount(2)")]
    fn statmount(self, mount: u64, wanted: u32) -> Option<StatmountReply> {
        let request = self.build_mnt_id_req(mount, wanted.into());
        // SAFETY: the reply consists of integers, so any bytes are valid. statmount writes at most the given size.
        unsafe {
            let mut reply: StatmountReply = std::mem::zeroed();
            let done = libc::syscall(
                __NR_statmount as _,
                &raw const request,
                &raw mut reply,
                size_of::<StatmountReply>(),
                0,
            );
            (done == 0).then_some(reply)
        }
    }
}

/// A reply of statmount(2).
#[repr(C)]
struct StatmountReply {
    head: statmount,
    strings: [u8; ID_MAP_BUFFER_BYTES],
}

impl StatmountReply {
    /// `None` for a mount that is not idmapped.
    fn mapping(&self) -> Option<MountIdmap> {
        let map = |offset: u32, count: u32| {
            let ranges = self.strings.get(offset as usize..)?.split(|byte| *byte == 0).take(count as usize);
            IdMap::parse(ranges).filter(|_| count > 0)
        };
        Some(MountIdmap {
            users: map(self.head.mnt_uidmap, self.head.mnt_uidmap_num)?,
            groups: map(self.head.mnt_gidmap, self.head.mnt_gidmap_num)?,
        })
    }
}

/// How an idmapped mount translates between the IDs that files have and those of the host's processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountIdmap {
    pub(super) users: IdMap,
    pub(super) groups: IdMap,
}

/// Ranges of IDs, each as its first ID on files, its first ID on the host, and its length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdMap(pub(super) Vec<[u32; 3]>);

impl IdMap {
    fn parse<'a>(ranges: impl Iterator<Item = &'a [u8]>) -> Option<IdMap> {
        let range = |text| {
            let numbers = str::from_utf8(text).ok()?.split(' ').map(|number| number.parse().ok());
            numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
        };
        ranges.map(range).collect::<Option<_>>().map(IdMap)
    }

    /// Translates an ID of the host to the ID on files, or to `UNKNOWN_ID` if no range has it.
    pub(super) fn host_id_to_file_id(&self, host_id: u32) -> u32 {
        let translate = |&[on_files, on_host, count]: &[u32; 3]| {
            on_files.checked_add(host_id.checked_sub(on_host).filter(|offset| *offset < count)?)
        };
        self.0.iter().find_map(translate).unwrap_or(UNKNOWN_ID)
    }

    /// Whether an ID on files maps to an ID of the host.
    pub(super) fn covers(&self, file_id: u32) -> bool {
        self.0
            .iter()
            .any(|&[on_files, _, count]| file_id.checked_sub(on_files).is_some_and(|offset| offset < count))
    }
}
