//! Makes a kernel that sends short READs fill its page cache with long ones.
//!
//! # Buffered loads on older kernels (docs/reference/files.md)
//!
//! Before Linux 7.3, a daemon that runs as root raises the mount's `read_ahead_kb` in `/sys/class/bdi` from 128 to 1024,
//! which speeds up loads without passthrough.
//! It leaves any other value alone.

use std::fs;

use super::MAX_WRITE_BYTES;
use crate::os::kernel;

/// The kernel's default read-ahead window. The answer to INIT can only lower it.
const DEFAULT_READ_AHEAD_KIB: u32 = 128;
const WIDE_READ_AHEAD_KIB: u32 = MAX_WRITE_BYTES >> 10;

/// Raises a mount's `read_ahead_kb` if the kernel sends short READs. Returns whether such a kernel has the raised value.
pub(super) fn widen_read_ahead_if_needed(connection: u32) -> bool {
    if kernel::limits().sends_long_reads {
        return false;
    }
    let setting = format!("/sys/class/bdi/0:{connection}/read_ahead_kb");
    let present_kib = fs::read_to_string(&setting).ok().and_then(|text| text.trim().parse().ok());
    if present_kib != Some(DEFAULT_READ_AHEAD_KIB) {
        return present_kib >= Some(WIDE_READ_AHEAD_KIB);
    }
    let written = fs::write(&setting, WIDE_READ_AHEAD_KIB.to_string());
    written
        .inspect_err(|e| {
            log::info!("buffered loads stay at {DEFAULT_READ_AHEAD_KIB} KiB a request: {setting}: {e}")
        })
        .is_ok()
}
