//! Formats blank drives once, and finds the filesystem again. The node's `wipefs`, `mkfs.ext4` and `mdadm` do the work.
//!
//! Only a device without any signature is ever formatted. One with our label is used as it is, and any other is refused.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;
use tonic::Status;

use crate::error::{Result, os_error};

/// The label of our filesystem, and the name of our array.
const LABEL: &str = "fencefs";
const RAID_ARRAY_PATH: &str = "/dev/md/fencefs";
const FILESYSTEM_TYPE: &str = "ext4";
const RAID_MEMBER_SIGNATURE: &str = "linux_raid_member";
/// Signatures are within this distance of a device's start or end.
const SIGNATURE_REGION_BYTES: u64 = 4 << 20;
const PROGRAM_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A block device, under the name that the user gave.
#[derive(Clone)]
pub(crate) struct Device {
    pub(crate) path: PathBuf,
    pub(crate) number: u64,
}

#[derive(Deserialize)]
struct Signature {
    r#type: String,
    label: Option<String>,
}

#[derive(Default, Deserialize)]
struct Signatures {
    signatures: Vec<Signature>,
}

fn nothing_changed_error(why: String) -> Status {
    Status::failed_precondition(format!("{why}; nothing was changed (see the chart's drive.devices)"))
}

impl Device {
    /// Fails unless the paths name distinct block devices.
    pub(crate) fn from_distinct_paths(paths: &[PathBuf]) -> Result<Vec<Self>> {
        let mut devices: Vec<Self> = Vec::new();
        for path in paths {
            let device = Self::at(path)?;
            if let Some(same) = devices.iter().find(|other| other.number == device.number) {
                return Err(nothing_changed_error(format!(
                    "{} and {} are one device",
                    same.path.display(),
                    path.display()
                )));
            }
            devices.push(device);
        }
        Ok(devices)
    }

    fn at(path: &Path) -> Result<Self> {
        match fs::metadata(path) {
            Ok(found) if found.file_type().is_block_device() => {
                Ok(Self { path: path.to_owned(), number: found.rdev() })
            }
            Ok(_) => Err(nothing_changed_error(format!("{} is not a block device", path.display()))),
            Err(e) => Err(nothing_changed_error(format!("cannot find {} on this node: {e}", path.display()))),
        }
    }

    /// Whether the device has our signature of type `kind`. `false` if it is blank and unused. Anything else is an error.
    fn has_our_signature(&self, kind: &str) -> Result<bool> {
        let at = self.path.display();
        let listed = run_node_program("wipefs", &["--no-act", "--json"], [self])?;
        let found = match listed.trim() {
            "" => Signatures::default(),
            json => serde_json::from_str(json)
                .map_err(|e| nothing_changed_error(format!("cannot read what wipefs says of {at}: {e}")))?,
        };
        let is_own = |found: &Signature| {
            let label = found.label.as_deref().unwrap_or_default();
            // The label of a RAID member is `HOST:NAME`.
            let name = if kind == RAID_MEMBER_SIGNATURE { label.rsplit(':').next() } else { Some(label) };
            found.r#type == kind && name == Some(LABEL)
        };
        if let Some(Signature { r#type, label }) = found.signatures.iter().find(|found| !is_own(found)) {
            let label = label.as_ref().map(|label| format!(" with the label {label:?}")).unwrap_or_default();
            return Err(nothing_changed_error(format!(
                "{at} is not blank: it has a signature of the type {type}{label}, which `wipefs -a {at}` would erase with all its data"
            )));
        }
        if found.signatures.is_empty() {
            self.require_readable_and_unused()
                .map_err(|e| nothing_changed_error(format!("{at} is in use or cannot be read: {e}")))?;
        }
        Ok(!found.signatures.is_empty())
    }

    /// Checks that the device is readable and not in use (O_EXCL), since `wipefs` lists nothing for an unreadable device.
    fn require_readable_and_unused(&self) -> io::Result<()> {
        let mut device = File::options().read(true).custom_flags(libc::O_EXCL).open(&self.path)?;
        let length = device.seek(SeekFrom::End(0))?;
        for start in [0, length.saturating_sub(SIGNATURE_REGION_BYTES)] {
            device.seek(SeekFrom::Start(start))?;
            io::copy(&mut (&device).take(SIGNATURE_REGION_BYTES), &mut io::sink())?;
        }
        Ok(())
    }

    /// The name of the array that the device is a running member of.
    fn running_array_name(&self) -> Option<PathBuf> {
        let major = rustix::fs::major(self.number);
        let minor = rustix::fs::minor(self.number);
        let holder = fs::read_dir(format!("/sys/dev/block/{major}:{minor}/holders")).ok()?.next()?.ok()?;
        Some(Path::new("/dev").join(holder.file_name()))
    }
}

/// The device that should hold the filesystem: the only one, or the array of several if that is already running.
pub(crate) fn sole_device_or_running_array(devices: &[Device]) -> Option<Device> {
    if let [only] = devices {
        return Some(only.clone());
    }
    let array = devices.first()?.running_array_name()?;
    devices
        .iter()
        .all(|device| device.running_array_name().as_ref() == Some(&array))
        .then(|| Device::at(&array).ok())?
}

/// Returns the device with our filesystem. Several devices are joined as RAID 0.
pub(crate) fn ensure_filesystem(devices: &[Device]) -> Result<Device> {
    if devices.len() > 1 {
        ensure_raid_array(devices)?;
    }
    let device = sole_device_or_running_array(devices)
        .ok_or_else(|| nothing_changed_error("the devices are not in one array".to_owned()))?;
    if !device.has_our_signature(FILESYSTEM_TYPE)? {
        // An inode of 512 bytes has room for an engine's key.
        run_node_program("mkfs.ext4", &["-q", "-m", "0", "-b", "4096", "-I", "512", "-L", LABEL], [&device])?;
        log::info!("formatted {}", device.path.display());
    }
    Ok(device)
}

fn ensure_raid_array(devices: &[Device]) -> Result<()> {
    let ours = devices
        .iter()
        .map(|device| device.has_our_signature(RAID_MEMBER_SIGNATURE))
        .collect::<Result<Vec<_>>>()?;
    match ours.iter().position(|is_ours| !is_ours) {
        None if sole_device_or_running_array(devices).is_some() => Ok(()),
        None => run_node_program("mdadm", &["--assemble", RAID_ARRAY_PATH], devices).map(drop),
        Some(blank) if ours.contains(&true) => Err(nothing_changed_error(format!(
            "{} is blank, but other devices are of an earlier array: to start anew, stop that with `mdadm --stop` and run `wipefs -a` on them",
            devices[blank].path.display()
        ))),
        Some(_) => {
            let count = format!("--raid-devices={}", devices.len());
            let options = [
                "--create",
                RAID_ARRAY_PATH,
                "--run",
                "--level=0",
                "--metadata=1.2",
                "--homehost=any",
                &count,
            ];
            run_node_program("mdadm", &options, devices)?;
            // The drives of an earlier array still hold its filesystem's superblock, but the rest is scrambled.
            wipe_filesystem(devices)
        }
    }
}

/// Returns the device with our filesystem, if there is one. It assembles our array, and formats nothing.
pub(crate) fn find_filesystem(devices: &[Device]) -> Result<Option<Device>> {
    if devices.len() > 1 {
        let ours = devices
            .iter()
            .map(|device| device.has_our_signature(RAID_MEMBER_SIGNATURE))
            .collect::<Result<Vec<_>>>()?;
        if ours.contains(&false) {
            return Ok(None);
        }
        ensure_raid_array(devices)?;
    }
    let Some(device) = sole_device_or_running_array(devices) else { return Ok(None) };
    Ok(device.has_our_signature(FILESYSTEM_TYPE)?.then_some(device))
}

/// Erases the signature of our filesystem from the running array.
fn wipe_filesystem(devices: &[Device]) -> Result<()> {
    match sole_device_or_running_array(devices) {
        Some(array) if array.has_our_signature(FILESYSTEM_TYPE)? => {
            run_node_program("wipefs", &["--all"], [&array]).map(drop)
        }
        _ => Ok(()),
    }
}

/// Makes the devices blank again. Their filesystem must be unmounted.
pub(crate) fn wipe(devices: &[Device]) -> Result<()> {
    let is_array = devices.len() > 1;
    let mut ours = Vec::new();
    for device in devices {
        ours.extend(
            device
                .has_our_signature(if is_array { RAID_MEMBER_SIGNATURE } else { FILESYSTEM_TYPE })?
                .then_some(device),
        );
    }
    if is_array && let Some(array) = sole_device_or_running_array(devices) {
        wipe_filesystem(devices)?;
        run_node_program("mdadm", &["--stop"], [&array])?;
    }
    ours.into_iter().try_for_each(|device| run_node_program("wipefs", &["--all"], [device]).map(drop))
}

/// Runs a program of the node, and returns its output.
fn run_node_program<'a>(
    program: &str,
    options: &[&str],
    on: impl IntoIterator<Item = &'a Device>,
) -> Result<String> {
    let mut command = Command::new(program);
    command
        .args(options)
        .args(on.into_iter().map(|device| &device.path))
        .env("PATH", PROGRAM_SEARCH_PATH)
        .stdin(Stdio::null());
    let done = command.output().map_err(|e| {
        os_error(format!("cannot run {program}, which a node needs for the chart's drive.type blank"), e)
    })?;
    if !done.status.success() {
        let stderr = String::from_utf8_lossy(&done.stderr);
        return Err(Status::internal(format!("{program} {} failed: {}", options.join(" "), stderr.trim())));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}
