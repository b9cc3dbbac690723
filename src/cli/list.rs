//! `fencefs list`: lists the fencefs mounts and their stores. It asks no daemon, so a dead one cannot block it.
//!
//! # list (docs/reference/formats.md)
//!
//! `--json` prints one object per mount, with the members `mountpoint` and `store`.

use clap::Args;
use serde_json::json;

use super::print;
use super::shared::table::align_columns;
use crate::error::Result;
use crate::os::mountinfo::{self, MountEntry};

/// List this machine's fencefs mounts and their stores
#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Print one JSON object per mount
    #[arg(long)]
    json: bool,
}

/// Prints the fencefs mounts, in the order in which they were mounted.
pub(super) fn run(args: &ListArgs) -> Result<()> {
    let mut mounts = mountinfo::read()?;
    mounts.retain(MountEntry::is_fencefs);
    print(if args.json { format_mounts_as_json_lines(&mounts) } else { table(&mounts) })
}

fn format_mounts_as_json_lines(mounts: &[MountEntry]) -> String {
    let object = |m: &MountEntry| json!({ "mountpoint": m.mountpoint.to_string_lossy(), "store": m.source.to_string_lossy() });
    mounts.iter().map(|mount| format!("{}\n", object(mount))).collect()
}

fn table(mounts: &[MountEntry]) -> String {
    let mut rows = vec![["MOUNTPOINT", "STORE"].map(str::to_owned)];
    rows.extend(mounts.iter().map(|m| [&m.mountpoint, &m.source].map(|path| path.display().to_string())));
    align_columns(&rows, 0..0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_have_a_line_each() {
        let mounts = mountinfo::parse(
            b"91 27 0:64 / /mnt/a\\040b rw - fuse.fencefs /srv/a rw\n93 27 0:65 / /m rw - fuse.fencefs /srv/b rw\n",
        );
        assert_eq!(table(&mounts), "MOUNTPOINT  STORE\n/mnt/a b    /srv/a\n/m          /srv/b\n");
        assert_eq!(
            format_mounts_as_json_lines(&mounts[1..]),
            "{\"mountpoint\":\"/m\",\"store\":\"/srv/b\"}\n"
        );
    }
}
