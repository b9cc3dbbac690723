//! What surrounds the daemon on a host: the unit, containers, umount(8) and `fencefs doctor`.

mod clock;
mod doctor;
#[cfg(feature = "failpoints")]
mod max_wait;
mod no_drive;
mod plain;
#[cfg(feature = "failpoints")]
mod stand_in;
mod umount;
mod unit;

use std::process::Command;

use crate::harness::{BINARY, Builder};
use crate::machine::can_mount_images;
use crate::shell::run_script;

/// `$W` is a shared mount, as under systemd, and `$W/disk` a drive. `container SOURCE` starts a process with that volume.
/// `fails STATUS PATTERN COMMAND...` expects that exit status and output.
const PRELUDE: &str = r#"
trap 'note_failure $? "$BASH_COMMAND"; cat $W/said >&2' ERR
# The copies of other tests' mounts would keep their daemons and drives.
findmnt -rno TARGET | grep -F /fencefs-test- | xargs -r umount -ilc || true
mount -t tmpfs --make-shared host $W; cd $W; mkdir disk mnt volume; touch said; mkfifo ready; exec 5<> ready
truncate -s 128M img; mkfs.ext4 -q -m 0 -b 4096 img; mount -o loop img disk
S=$W/disk/store R=$W/mnt M=$W/mnt/default
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
namespace() { unshare -m --propagation slave sh -ec "$1; echo >&5; exec sleep 100" & read -rt 30 -u 5; }
container() { namespace "mount --bind $1 volume"; }
stop() { kill $1; wait $1 || true; }
fails() { local status=0; "${@:3}" > said 2>&1 || status=$?; [ $status = $1 ]; grep -Eq -- "$2" said; }
"#;

/// Runs a script in a mount namespace of its own, where no other test copies its mounts.
#[track_caller]
pub(crate) fn on_a_host(script: &str) {
    if !can_mount_images() {
        return;
    }
    let m = Builder::new().prepare();
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging");
    let script = format!("F={BINARY} PACKAGING={packaging}{PRELUDE}{script}");
    run_script(m.with_names(Command::new("unshare").args(["-m", "bash"])), &script).ok();
}
