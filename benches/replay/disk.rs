//! What the model of an engine asks of a disk tier.

use std::io::Result;
use std::time::Duration;

use crate::layout::{Call, File};

/// The calls that one thread of each rank makes in a row.
pub struct Batch {
    pub calls: Vec<Call>,
    pub thread: u32,
    /// Simulated time since the start.
    pub at: Duration,
}

/// The disk tier.
pub trait Disk {
    fn has(&self, file: File) -> bool;
    fn load(&mut self, batch: &Batch) -> Result<()>;
    fn store(&mut self, batch: &Batch) -> Result<()>;
    /// Marks files as used without reading them.
    fn touch(&mut self, batch: &Batch) -> Result<()>;
}
