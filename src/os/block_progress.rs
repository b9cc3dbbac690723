//! Counts the writes that a filesystem's block devices have completed.

use std::fs;
use std::path::{Path, PathBuf};

use super::mountinfo::MountEntry;

/// The fields of a device's statistics that count completed writes, discards and flushes (the kernel's `block/stat.rst`).
const COMPLETED_WRITE_STAT_FIELDS: [usize; 3] = [4, 11, 15];
/// The field that counts the requests in flight.
const IN_FLIGHT_STAT_FIELD: usize = 8;

/// The directories in sysfs of a filesystem's block devices.
#[derive(Default)]
pub(crate) struct BlockDevices(Vec<PathBuf>);

impl BlockDevices {
    pub(crate) fn of(mount: &MountEntry) -> BlockDevices {
        BlockDevices::in_sysfs(Path::new("/sys"), mount)
    }

    fn in_sysfs(sysfs: &Path, mount: &MountEntry) -> BlockDevices {
        if mount.fstype != "btrfs" {
            let (major, minor) = mount.device;
            return BlockDevices(vec![sysfs.join(format!("dev/block/{major}:{minor}"))]);
        }
        // A btrfs mount's device number is virtual, so find its block devices through the mount's source device.
        let source = fs::canonicalize(&mount.source).unwrap_or_else(|_| mount.source.clone());
        let mut filesystems =
            entries(&sysfs.join("fs/btrfs")).into_iter().map(|it| entries(&it.join("devices")));
        BlockDevices(
            filesystems.find(|all| all.iter().any(|it| matches_device_file(it, &source))).unwrap_or_default(),
        )
    }

    /// The sum of the devices' completed writes, discards and flushes. `None` unless all devices keep I/O statistics.
    pub(crate) fn completed_writes(&self) -> Option<u64> {
        let mut sum = 0_u64;
        for device in &self.0 {
            let statistics = fs::read_to_string(device.join("stat")).ok()?;
            let field =
                |at| statistics.split_whitespace().nth(at).and_then(|word| word.parse().ok()).unwrap_or(0);
            if !has_iostats_enabled(device, field(IN_FLIGHT_STAT_FIELD)) {
                return None;
            }
            sum = COMPLETED_WRITE_STAT_FIELDS.map(field).into_iter().fold(sum, u64::wrapping_add);
        }
        (sum > 0).then_some(sum)
    }
}

/// Whether a device's statistics are running. Writing 0 to `queue/iostats` stops them, but keeps their values.
fn has_iostats_enabled(device: &Path, in_flight: u64) -> bool {
    let disk = if device.join("partition").exists() { device.join("..") } else { device.to_owned() };
    let is_on = fs::read_to_string(disk.join("queue/iostats")).is_ok_and(|switch| switch.trim() == "1");
    // A stacked device (no `mq` in sysfs) may keep statistics with `iostats` off. A nonzero `in_flight` shows that.
    is_on || in_flight > 0 && !disk.join("mq").exists()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Whether the sysfs `device` is the device file `node`. A container may lack the link in /dev/mapper, so dm names count.
fn matches_device_file(device: &Path, node: &Path) -> bool {
    let mapped = fs::read_to_string(device.join("dm/name"));
    device.file_name() == node.file_name() || mapped.is_ok_and(|name| node.ends_with(name.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::mountinfo;

    #[test]
    fn every_device_of_a_filesystem_counts_while_its_statistics_run() {
        let sysfs = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = sysfs.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("dev/block/8:1/stat", "9 9 9 9 100 9 9 9 9 9 9 20 9 9 9 3 9\n");
        write("dev/block/8:2/stat", "0 0 0 0 0 0 0 0 0 0 0\n");
        write("fs/btrfs/one/devices/first/stat", "9 9 9 9 5\n");
        write("fs/btrfs/one/devices/dm-77/stat", "9 9 9 9 6\n");
        write("fs/btrfs/one/devices/dm-77/dm/name", "second\n");
        write("fs/btrfs/other/devices/third/stat", "9 9 9 9 1000\n");
        for disk in
            ["dev/block/8:1", "dev/block/8:2", "fs/btrfs/one/devices/first", "fs/btrfs/one/devices/dm-77"]
        {
            write(&format!("{disk}/queue/iostats"), "1\n");
        }
        let writes = |device: &str, filesystem: &str| {
            let line = format!("36 35 {device} / /srv rw - {filesystem} rw\n");
            BlockDevices::in_sysfs(sysfs.path(), &mountinfo::parse(line.as_bytes())[0]).completed_writes()
        };
        assert_eq!(writes("8:1", "ext4 /dev/sda1"), Some(123));
        assert_eq!(writes("0:40", "btrfs /dev/first"), Some(11));
        assert_eq!(writes("0:40", "btrfs /dev/mapper/second"), Some(11));
        assert_eq!(writes("8:2", "xfs /dev/sda2"), None);
        assert_eq!(writes("0:41", "tmpfs none"), None);

        write("fs/btrfs/one/devices/dm-77/queue/iostats", "0\n");
        assert_eq!(writes("0:40", "btrfs /dev/first"), None, "one device has stopped counting");
        write("fs/btrfs/one/devices/dm-77/stat", "9 9 9 9 6 9 9 9 1\n");
        assert_eq!(writes("0:40", "btrfs /dev/first"), Some(11), "it counts a request in flight");

        write("sdb/sdb1/stat", "9 9 9 9 7 9 9 9 1\n");
        write("sdb/sdb1/partition", "1\n");
        write("sdb/mq/0/cpu_list", "0\n");
        std::os::unix::fs::symlink("../../sdb/sdb1", sysfs.path().join("dev/block/8:17")).unwrap();
        for (switch, expected) in [("1\n", Some(7)), ("0\n", None)] {
            write("sdb/queue/iostats", switch);
            assert_eq!(writes("8:17", "ext4 /dev/sdb1"), expected);
        }
    }
}
