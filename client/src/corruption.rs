//! Deletes a value that differs from its checksum.
//!
//! A get's buffer does not prove that, because another get may have filled the same buffer, or an edit may have changed
//! the value during the read. So the value is read once more, into memory of its own.

use std::fs;
use std::io::Result;
use std::path::Path;

use rustix::fs::OFlags;

use crate::damage::DamageKind;
use crate::drive::Drive;
use crate::facts::KeyFileStat;
use crate::health::SyscallKind;
use crate::lookup::{call_on_key_file, stat_key_file};
use crate::{buffer, checksum};

/// Deletes the key's value if it differs from its checksum. With `is_direct`, the page cache is bypassed.
pub(crate) fn delete_if_corrupt(drive: &Drive, name: &str, is_direct: bool) -> Result<()> {
    let path = drive.directory.key_path(name);
    let Some((file, _)) = call_on_key_file(drive, || buffer::open(&path, OFlags::RDONLY, is_direct))? else {
        return Ok(());
    };
    let corrupt = drive.health.run_with_hang_detection(SyscallKind::Read, move || {
        let Some(stored) = checksum::stored_on_mount(&file)? else { return Ok(None) };
        let found = KeyFileStat::of(&file, Path::new(""))?;
        let differs = checksum::of_file(&file, found.length)? != stored;
        let is_unedited = checksum::stored_on_mount(&file)? == Some(stored);
        Ok((differs && is_unedited).then_some(found))
    })?;
    let Some(corrupt) = corrupt else { return Ok(()) };
    // A put may have replaced the value meanwhile.
    if stat_key_file(drive, name)? != Some(corrupt) {
        return Ok(());
    }
    // If the value cannot be deleted, as in a read-only volume, it counts as missing until a put replaces it.
    if call_on_key_file(drive, || fs::remove_file(&path)).is_err() {
        drive.damage.add(name, &corrupt, DamageKind::Unreadable);
    }
    drive.report_lost_key_event(name, "damaged");
    Ok(())
}
