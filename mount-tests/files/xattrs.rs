//! Extended attributes: the user's own last; what fencefs tells about a key can be read and not set.

use std::fs;
use std::io::Write;
use std::path::Path;

use rustix::fs::{
    CWD, RenameFlags, XattrFlags, fsetxattr, getxattr, listxattr, removexattr, renameat_with, setxattr,
};
use rustix::io::Errno;

use crate::harness::{each, each_with, fencefs};

fn get(path: &Path, name: &str) -> Result<String, Errno> {
    let mut value = vec![0; 8192];
    let length = getxattr(path, name, &mut value[..])?;
    Ok(String::from_utf8(value[..length].to_vec()).unwrap())
}

fn list(path: &Path) -> Vec<String> {
    let mut names = vec![0; 8192];
    let length = listxattr(path, &mut names[..]).unwrap();
    let text = String::from_utf8(names[..length].to_vec()).unwrap();
    text.split_terminator('\0').map(str::to_owned).collect()
}

#[test]
fn the_users_own_last() {
    each(|m| {
        fs::write(m.key("k"), b"v").unwrap();
        let k = m.key("k");
        setxattr(&k, "user.mine", b"one", XattrFlags::CREATE).unwrap();
        setxattr(&k, "user.other", b"two", XattrFlags::empty()).unwrap();
        assert_eq!(setxattr(&k, "user.mine", b"x", XattrFlags::CREATE), Err(Errno::EXIST));
        assert_eq!(setxattr(&k, "user.none", b"x", XattrFlags::REPLACE), Err(Errno::NODATA));
        m.remount();
        assert_eq!(get(&k, "user.mine").unwrap(), "one");
        let mut names = list(&k);
        names.sort();
        assert_eq!(names, ["user.mine", "user.other"]);
        removexattr(&k, "user.other").unwrap();
        assert_eq!(get(&k, "user.other"), Err(Errno::NODATA));
        m.shell("mv $M/k $M/k2").ok();
        assert_eq!(get(&m.key("k2"), "user.mine").unwrap(), "one");
    });
}

/// The attributes of a file share one block on ext4; that it is full is no fault of the disk's.
#[test]
fn more_than_fits_is_told_to_who_sets_it_alone() {
    each(|m| {
        fs::write(m.key("k"), b"v").unwrap();
        let set = |n| setxattr(m.key("k"), format!("user.n{n}"), &[b'x'; 3000], XattrFlags::empty());
        let refused = (0..20).find_map(|n| set(n).err());
        assert!(refused.is_none_or(|e| e == Errno::NOSPC), "{refused:?}");
        // One that is being written keeps room for what makes it a key.
        let mut file = fs::File::create(m.key("new")).unwrap();
        file.write_all(b"w").unwrap();
        let set = |n| fsetxattr(&file, format!("user.n{n}"), &[b'x'; 40], XattrFlags::empty());
        let refused = (0..200).find_map(|n| set(n).err());
        assert!(refused.is_none_or(|e| e == Errno::NOSPC), "{refused:?}");
        crate::storm::close(file).unwrap();
        assert_eq!(m.status()["last_error"], serde_json::Value::Null);
        assert_eq!(
            (fs::read(m.key("k")).unwrap(), fs::read(m.key("new")).unwrap()),
            (b"v".into(), b"w".into())
        );
    });
}

/// The record of a key that moves says both names. Where its attributes leave no room for that it moves all the same, and nothing
/// is evicted for it.
#[test]
fn a_key_whose_attributes_are_full_is_renamed_edited_and_replaced() {
    each_with(
        |b| b.arg("--checksum").arg("on"),
        |m| {
            let [old, new, third] = ["o", "n", "t"].map(|letter| m.key(letter.repeat(80)));
            fs::write(m.key("other"), b"o").unwrap();
            fs::write(&old, b"v").unwrap();
            let set = |n| setxattr(&old, format!("user.{n}"), b"x", XattrFlags::empty());
            let full = (0..500).find(|n| set(*n).is_err()).unwrap_or(500);
            // A copy would not see what a writer still writes.
            let mut open = fs::File::options().append(true).open(&old).unwrap();
            assert_eq!(renameat_with(CWD, &old, CWD, &new, RenameFlags::empty()), Err(Errno::BUSY));
            open.write_all(b"1").unwrap();
            crate::storm::close(open).unwrap();
            fs::write(&old, b"v").unwrap();
            fs::rename(&old, &new).unwrap();
            assert!(!old.exists());
            assert_eq!(get(&new, &format!("user.{}", full - 1)).unwrap(), "x");
            m.shell(&format!("printf w >> {}", new.display())).ok();
            assert_eq!(fs::read(&new).unwrap(), b"vw");
            fs::write(&third, b"t").unwrap();
            // Nobody copies for an exchange: it is refused, and both stay.
            let exchanged = renameat_with(CWD, &third, CWD, &new, RenameFlags::EXCHANGE);
            assert_eq!(exchanged, Err(Errno::NOSPC));
            assert_eq!((fs::read(&new).unwrap(), fs::read(&third).unwrap()), (b"vw".into(), b"t".into()));
            fs::rename(&third, &new).unwrap();
            assert_eq!(fs::read(&new).unwrap(), b"t");
            assert_eq!((&m.status()["last_error"], m.status_number("keys")), (&serde_json::Value::Null, 2));
            m.remount();
            assert_eq!(
                (fs::read(m.key("other")).unwrap(), fs::read(&new).unwrap()),
                (b"o".into(), b"t".into())
            );
        },
    );
}

#[test]
fn what_fencefs_tells_is_read_only_and_unlisted() {
    each(|m| {
        fs::create_dir(m.key("a")).unwrap();
        fs::write(m.key("a/b"), b"v").unwrap();
        let k = m.key("a/b");
        assert_eq!(get(&k, "user.fencefs.digest").unwrap(), "64c719bce58a6a9d621f9888577b399c");
        assert_eq!(get(&k, "user.fencefs.tenant").unwrap(), "default");
        assert_eq!(get(&k, "user.fencefs.epoch").unwrap(), "0");
        assert!(
            get(&k, "user.fencefs.path")
                .unwrap()
                .ends_with("t/default/0/6/4/64c719bce58a6a9d621f9888577b399c")
        );
        assert_eq!(fs::read(m.record_of("a/b")).unwrap(), b"v");
        // Until its release, the file takes an epoch as its writer's condition.
        m.wait_for_rest();
        for name in ["digest", "tenant", "epoch", "path"] {
            let name = format!("user.fencefs.{name}");
            assert_eq!(setxattr(&k, &name, b"1", XattrFlags::empty()), Err(Errno::PERM), "{name}");
            assert_eq!(removexattr(&k, &name), Err(Errno::PERM), "{name}");
        }
        // The record's own attribute is nobody's to see or set.
        assert_eq!(get(&k, "user.fencefs"), Err(Errno::NODATA));
        assert_eq!(setxattr(&k, "user.fencefs", b"1", XattrFlags::empty()), Err(Errno::PERM));
        assert_eq!(list(&k), [""; 0]);
        m.shell("cp -a $M/a/b $W/copy; tar --xattrs -C $M -cf $W/out.tar a").ok();
    });
}

#[test]
fn pins_by_attribute_and_by_command() {
    each(|m| {
        fs::write(m.key("k"), b"v").unwrap();
        let k = m.key("k");
        setxattr(&k, "user.fencefs.pin", b"1", XattrFlags::empty()).unwrap();
        assert_eq!(get(&k, "user.fencefs.pin").unwrap(), "1");
        m.remount();
        assert_eq!(get(&k, "user.fencefs.pin").unwrap(), "1");
        fencefs(["unpin".as_ref(), k.as_os_str()]).ok();
        assert_ne!(get(&k, "user.fencefs.pin").as_deref(), Ok("1"));
        fencefs(["pin".as_ref(), k.as_os_str()]).ok();
        assert_eq!(get(&k, "user.fencefs.pin").unwrap(), "1");
        setxattr(&k, "user.fencefs.pin", b"0", XattrFlags::empty()).unwrap();
        assert_ne!(get(&k, "user.fencefs.pin").as_deref(), Ok("1"));
        assert_eq!(setxattr(&k, "user.fencefs.pin", b"yes", XattrFlags::empty()), Err(Errno::INVAL));
        assert_eq!(list(&k), [""; 0]);
    });
}
