//! `fencefs-csi copy-adapters`: the init container that gives a pod the Python package. Its image has no shell.

use std::path::Path;
use std::{fs, io};

use rustix::fs::Mode;

use crate::error::{Result, os_error};

/// Copies the unpacked wheel in `from` into the directory `to`. A second run replaces the files.
pub(crate) fn copy_python_package(from: &Path, to: &Path) -> Result<()> {
    // Make the copies readable for all, since the inference engine may run as another user.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    copy_entries(from, to).map_err(|e| {
        let from = from.display();
        let to = to.display();
        os_error(format!("cannot copy the adapters from {from} to {to}, which must be a writable volume"), e)
    })?;
    log::info!("copied the adapters to {0}; give the engine PYTHONPATH={0}", to.display());
    Ok(())
}

fn copy_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if !entry.file_type()?.is_dir() {
            fs::copy(entry.path(), copy)?;
            continue;
        }
        // Create no parents: if the volume is missing, the files would go into this container and be lost.
        if !copy.is_dir() {
            fs::create_dir(&copy)?;
        }
        copy_entries(&entry.path(), &copy)?;
    }
    Ok(())
}
