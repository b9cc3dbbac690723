//! The formats on disk: file names, a record's attribute, the format file, the checkpoint, and Mooncake's files.

pub mod checkpoint;
mod cursor;
pub mod evidence;
pub mod layout;
pub mod legacy;
pub mod order;
pub mod record;
pub mod renamed_directory;
pub mod retentions;
pub mod superblock;
