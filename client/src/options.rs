//! The settings of a cache.

use std::time::Duration;

/// The settings of a [`Cache`](crate::Cache).
#[derive(Debug, Clone)]
pub struct Options {
    /// A subdirectory for the keys, encoded as a key is and created on demand.
    pub namespace: Option<String>,
    /// The most values in flight on each drive, 1 to 1,024.
    pub depth: usize,
    /// The most bytes in flight on each drive. One load and one put may always run.
    pub bytes_in_flight: usize,
    /// Whether aligned buffers use O_DIRECT.
    pub direct: bool,
    /// How long a call to a drive may hang before the drive counts as stalled and gets no more keys.
    pub timeout: Duration,
    /// Whether to read the mount's event feed, for [`Cache::events`](crate::Cache::events).
    pub events: bool,
    /// Whether puts store a checksum with each value, and gets verify the values that have one.
    pub checksum: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            namespace: None,
            depth: 32,
            bytes_in_flight: 256 << 20,
            direct: true,
            timeout: Duration::from_secs(10),
            events: false,
            checksum: true,
        }
    }
}
