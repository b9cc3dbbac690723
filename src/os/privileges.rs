//! Drops the privileges that a daemon does not need before it serves, which limits the harm of an exploited bug.
//!
//! Capabilities belong to a thread, and new threads inherit them. So the main thread must call these functions before it
//! starts any other.
//!
//! The supervisor keeps all of root's privileges, because a newer daemon may need more of them. It reads no external input.
//!
//! # What fencefs enforces (docs/reference/operations.md)
//!
//! - Printed names have their control, invisible and bidirectional formatting characters escaped as `\uXXXX`.
//! - A store is refused if another user owns its directory or one of the files at its top, or can write to such a file.
//!   fencefs takes the write permission for the directory away from other users.
//! - The daemon follows no symbolic link inside the store, and writes no core dump.
//! - A daemon that runs as root keeps only the capabilities `CHOWN`, `DAC_OVERRIDE`, `DAC_READ_SEARCH`, `FOWNER`, `FSETID`,
//!   `LEASE`, `LINUX_IMMUTABLE`, `SYS_ADMIN`, `SYS_PTRACE`, `SYS_RESOURCE`, `SYS_NICE` and `NET_ADMIN`.
//!   The supervisor keeps all of root's privileges.

use std::os::unix::net::UnixDatagram;

use rustix::mount::{FsOpenFlags, fsopen};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use rustix::process::{DumpableBehavior, PidfdFlags, getpid, pidfd_open};
use rustix::thread::{CapabilitySet, CapabilitySets};

/// The capabilities that a root daemon needs. Five of them let it manage values that have their writers' owners and modes.
/// `SYS_ADMIN` registers passthrough files and unmounts. `SYS_PTRACE` shows how a caller ended, `SYS_RESOURCE` gives the
/// store a full disk's reserved blocks, and `SYS_NICE` raises a thread's priority. `LEASE` tells whether another user's
/// file has stayed open from the last daemon, and `LINUX_IMMUTABLE` stops its writer.
const DAEMON_CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::DAC_READ_SEARCH)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::LEASE)
    .union(CapabilitySet::LINUX_IMMUTABLE)
    .union(CapabilitySet::SYS_ADMIN)
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::SYS_PTRACE)
    .union(CapabilitySet::SYS_RESOURCE);
/// Needed to hand the mount to a new daemon: FUSE replies then pass through a socket with a huge buffer (SO_SNDBUFFORCE).
const HAND_OVER_CAPABILITIES: CapabilitySet = CapabilitySet::NET_ADMIN;
/// The options of `docker run` that let a container mount. Docker's AppArmor profile forbids all mounts.
/// The last two capabilities let the daemon recognise a killed writer, and hand its mount over.
pub(crate) const DOCKER_RUN_MOUNT_OPTIONS: &str = "--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined --cap-add SYS_PTRACE --cap-add NET_ADMIN";

/// Drops the other capabilities, and makes the process undumpable, since its memory has values and perhaps a password. An
/// ordinary user's daemon has no capabilities to drop, and must not set no_new_privs: it unmounts through set-uid
/// fusermount3.
pub(crate) fn drop_unneeded_privileges(is_supervised: bool) {
    if is_root() {
        drop_capabilities_except(if is_supervised {
            DAEMON_CAPABILITIES | HAND_OVER_CAPABILITIES
        } else {
            DAEMON_CAPABILITIES
        });
    }
    warn_on_failure(
        "cannot turn off core dumps",
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable),
    );
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process may call mount(2) itself.
pub(crate) fn can_mount() -> bool {
    rustix::thread::capabilities(None)
        .map_or(is_root(), |has| has.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// Whether a daemon that has dropped its other capabilities may still open its supervisor's files in /proc.
pub(crate) fn can_inspect_supervisor() -> bool {
    rustix::thread::capabilities(None).is_ok_and(|has| has.effective.contains(CapabilitySet::SYS_PTRACE))
}

/// Whether this process could mount as a supervisor does, and hand the mount from daemon to daemon.
/// It tries the calls, since a sandbox or a user namespace can refuse them in spite of the capabilities.
pub(crate) fn can_supervise() -> bool {
    let can_hand_over =
        || UnixDatagram::unbound().is_ok_and(|it| set_socket_send_buffer_size_force(it, 0).is_ok());
    // The processes find each other in /proc, which may be that of another PID namespace.
    let own_pid = std::process::id().to_string();
    is_root()
        && std::fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == own_pid.as_str())
        && can_inspect_supervisor()
        && fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC).is_ok()
        && pidfd_open(getpid(), PidfdFlags::empty()).is_ok()
        && can_hand_over()
}

/// Whether a set-uid helper could gain the capability to mount. A root daemon sets no_new_privs, so its helpers cannot.
pub(crate) fn can_setuid_helper_mount() -> bool {
    !is_root() && rustix::thread::capability_is_in_bounding_set(CapabilitySet::SYS_ADMIN).unwrap_or(true)
}

/// Drops all capabilities.
pub(crate) fn drop_all_capabilities() {
    drop_capabilities_except(CapabilitySet::empty());
}

/// Drops all capabilities except `used`, and sets no_new_privs, so that no program started later gains any.
fn drop_capabilities_except(used: CapabilitySet) {
    warn_on_failure("cannot set no_new_privs", rustix::thread::set_no_new_privs(true));
    let kept = rustix::thread::capabilities(None).and_then(|has| {
        let kept = has.permitted & used;
        let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
        rustix::thread::set_capabilities(None, sets)
    });
    warn_on_failure("cannot drop its unneeded capabilities", kept);
}

/// Only logs a failure, since serving the mount matters more than dropping privileges.
fn warn_on_failure(what: &str, done: rustix::io::Result<()>) {
    if let Err(e) = done {
        log::warn!("this process {what}: {e}");
    }
}
