//! Compares `fencefs.h` with the daemon. A C compiler lays out arguments and answers, which the daemon must
//! read and write byte for byte.

use std::process::Command;

use super::{QUERY_REMOVAL_IOCTL, REMOVE_ALL, RemovalArgument};
use crate::control::find_ioctl::{FIND_KEYS_IOCTL, FindBatch};
use crate::control::link_ioctl::{LINK, LinkBatch, TmpfileLink};
use crate::control::load_ioctls::{self, BORROW_DESCRIPTORS, CONNECT_FD_CHANNEL, LOOK_UP};
use crate::control::retain_ioctl::{RETAIN_OPCODE, RetainBatch};
use crate::key::{Epoch, Tenant};
use crate::ledger::RequestState;
use crate::scope::{Generation, Mode, Scope};

/// The bytes of the C variable `value`, which `definition` defines.
fn compiled(definition: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let main = "int main(void) { return fwrite(&value, sizeof value, 1, stdout) != 1; }";
    let source = format!("#include <fencefs.h>\n#include <stdio.h>\n{definition};\n{main}\n");
    std::fs::write(dir.path().join("value.c"), source).unwrap();
    let include = concat!("-I", env!("CARGO_MANIFEST_DIR"), "/packaging/c");
    let arguments = ["-std=c99", "-pedantic", "-Wall", "-Wpadded", "-Werror", include, "value.c"];
    assert!(Command::new("cc").args(arguments).current_dir(&dir).status().unwrap().success());
    let output = Command::new(dir.path().join("a.out")).output().unwrap();
    assert!(output.status.success());
    output.stdout
}

fn structure(name: &str, fields: &str) -> Vec<u8> {
    compiled(&format!("struct fencefs_{name} value = {{.version = FENCEFS_IOC_VERSION, {fields}}}"))
}

#[test]
fn the_numbers_are_the_daemons() {
    let numbers = [
        ("FENCEFS_IOC_REMOVE_ALL", REMOVE_ALL),
        ("FENCEFS_IOC_QUERY", QUERY_REMOVAL_IOCTL),
        ("FENCEFS_IOC_LINK", LINK),
        ("FENCEFS_IOC_FIND", FIND_KEYS_IOCTL),
        ("FENCEFS_IOC_LOOK_UP", LOOK_UP),
        ("FENCEFS_IOC_CONNECT", CONNECT_FD_CHANNEL),
        ("FENCEFS_IOC_BORROW", BORROW_DESCRIPTORS),
        ("FENCEFS_IOC_RETAIN", RETAIN_OPCODE),
        ("FENCEFS_STATE_PENDING", RequestState::Pending as u32),
        ("FENCEFS_STATE_REMOVING", RequestState::Removing as u32),
        ("FENCEFS_STATE_APPLIED", RequestState::Applied as u32),
        ("FENCEFS_STATE_COMPLETE", RequestState::Complete as u32),
        ("FENCEFS_STATE_FAILED", RequestState::Failed as u32),
    ];
    let names = numbers.map(|(name, _)| name).join(", ");
    let bytes = compiled(&format!("uint32_t value[] = {{{names}}}"));
    for ((name, number), found) in numbers.iter().zip(bytes.chunks(4)) {
        assert_eq!(found, number.to_ne_bytes(), "{name}");
    }
}

#[test]
fn a_removal_has_the_daemons_layout() {
    let asked = r#".scope = FENCEFS_SCOPE_TENANT, .tenant = "ab""#;
    let call =
        RemovalArgument::parse(&structure("remove_all", &format!("{asked}, .generation = 7"))).unwrap();
    assert_eq!(call.scope, Scope::Tenant(Tenant::new(b"ab").unwrap()));
    assert_eq!(call.generation, Generation(7));
    let answer = structure("remove_all", &format!("{asked}, .generation = 9, .state = FENCEFS_STATE_FAILED"));
    assert_eq!(call.encode_reply(Generation(9), RequestState::Failed)[..], answer);
    let logical = structure("remove_all", &format!("{asked}, .flags = FENCEFS_REMOVE_LOGICAL"));
    assert_eq!(RemovalArgument::parse(&logical).unwrap().mode, Mode::Logical);
    let global = structure("remove_all", ".scope = FENCEFS_SCOPE_GLOBAL");
    assert_eq!(RemovalArgument::parse(&global).unwrap().scope, Scope::Global);
}

#[test]
fn the_batches_have_the_daemons_layouts() {
    let keys: Vec<Box<[u8]>> = vec![(*b"a").into(), (*b"b").into()];
    let both = ".count = 2, .error = {5, 0}";

    let bytes = structure("link", &format!(r#"{both}, .epoch = 7, .inode = {{8, 9}}, .names = "a\0b""#));
    let batch = LinkBatch::parse(&bytes).unwrap();
    let links = (8..).zip(keys.clone()).map(|(inode, name)| TmpfileLink { inode, name }).collect();
    assert_eq!(batch, LinkBatch { epoch: Epoch(7), links });
    assert!(bytes.starts_with(&batch.encode_reply(&[5, 0])));

    let bytes =
        structure("find", &format!(r#"{both}, .flags = FENCEFS_FIND_USE, .has_ttl = 2, .keys = "a\0b""#));
    let batch = FindBatch::parse(&bytes).unwrap();
    assert_eq!(batch, FindBatch { is_use: true, keys: keys.clone() });
    assert!(bytes.starts_with(&batch.encode_reply(&[Err(5), Ok(true)])));
    let borrow = structure("find", ".has_ttl = 77, .flags = FENCEFS_BORROW_UNVERIFIED");
    let borrow = load_ioctls::parse_borrow(&borrow).unwrap();
    assert_eq!((borrow.channel, borrow.client_verifies), (77, true));

    let bytes = structure("retain", &format!(r#"{both}, .seconds = 60, .keys = "a\0b""#));
    let batch = RetainBatch::parse(&bytes).unwrap();
    assert_eq!(batch, RetainBatch { seconds: 60, keys });
    assert!(bytes.starts_with(&batch.encode_reply([5, 0].into_iter())));
}
