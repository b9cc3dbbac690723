//! (tests, feature `fuzzing`) Fuzz targets for the commands' parsers: mount options, control replies and mountinfo.

use clap::CommandFactory;

use super::mount::options::fstab;
use super::shared::control_client;
use super::{Cli, parse};
use crate::os::mountinfo;

/// Parses `bytes` as the list of `-o`, alone and within a command line, and also as a reply of the control file.
pub fn options(bytes: &[u8]) {
    let Ok(list) = std::str::from_utf8(bytes) else { return };
    let expanded = fstab::expand(&mut Cli::command(), vec![list.to_owned()]);
    let argv = ["fencefs", "mount", "/srv/store", "/mnt/cache", "-o", list].map(Into::into).to_vec();
    let parsed = parse(argv);
    assert!(expanded.is_ok() || parsed.is_err(), "{list:?}");
    control_client::fuzz_parse(list);
}

/// Parses `bytes` as the content of `/proc/self/mountinfo`.
pub fn mountinfo(bytes: &[u8]) {
    let lines = bytes.split(|b| *b == b'\n').count();
    assert!(mountinfo::parse(bytes).len() <= lines);
}
