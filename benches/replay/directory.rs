//! A disk tier of real files, in a directory of a mount. One thread makes all calls, and does not wait for pauses.

use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::PathBuf;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, utimensat};

use crate::disk::{Batch, Disk};
use crate::layout::{BLOCK_SIZE, File, Layout};

/// The bytes of a block's KV data. A quarter of it is one block of the filesystem.
const BLOCK_BYTES: u64 = 16 << 10;

pub struct Directory {
    pub path: PathBuf,
    pub layout: Layout,
}

/// A value that names its file all through, so that another file's bytes are noticed.
fn value(file: File) -> Vec<u8> {
    format!("{:64}", name(file)).repeat((file.size() * BLOCK_BYTES / BLOCK_SIZE / 64) as usize).into_bytes()
}

fn name(file: File) -> String {
    format!("{}.{:?}", file.block, file.part)
}

impl Directory {
    fn path_of(&self, file: File) -> PathBuf {
        self.path.join(name(file))
    }
}

impl Disk for Directory {
    fn has(&self, file: File) -> bool {
        self.path_of(file).exists()
    }

    fn load(&mut self, batch: &Batch) -> Result<()> {
        for call in &batch.calls {
            if fs::read(self.path_of(call.file))? != value(call.file) {
                return Err(Error::other(format!("{} has wrong bytes", name(call.file))));
            }
        }
        Ok(())
    }

    fn store(&mut self, batch: &Batch) -> Result<()> {
        let temporary = self.path.join("temporary");
        for call in &batch.calls {
            if self.layout.overwrites() || !self.has(call.file) {
                fs::write(&temporary, value(call.file))?;
                fs::rename(&temporary, self.path_of(call.file))?;
            }
        }
        Ok(())
    }

    fn touch(&mut self, batch: &Batch) -> Result<()> {
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(UTIME_OMIT) };
        for call in &batch.calls {
            match utimensat(CWD, self.path_of(call.file), &times, AtFlags::empty()) {
                Err(e) if e.kind() != ErrorKind::NotFound => return Err(e.into()),
                _ => {}
            }
        }
        Ok(())
    }
}
