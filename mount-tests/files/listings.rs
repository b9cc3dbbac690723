//! Listings that overlap with changes and with each other, one system call at a time.

use std::fs::{self, File};
use std::mem::MaybeUninit;

use rustix::fs::RawDir;

use crate::harness::{Mount, each, once};
use crate::removal::remove;

const KEYS: usize = 20;

/// The names that one getdents64(2) returns.
fn some_names(directory: &File) -> Vec<String> {
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut entries = RawDir::new(directory, &mut buffer);
    let mut names = Vec::new();
    while let Some(entry) = entries.next() {
        names.push(entry.unwrap().file_name().to_str().unwrap().to_owned());
        if entries.is_buffer_empty() {
            break;
        }
    }
    names
}

fn remaining_names(directory: &File) -> Vec<String> {
    std::iter::repeat_with(|| some_names(directory)).take_while(|names| !names.is_empty()).flatten().collect()
}

/// Fills a new tenant, and returns a listing that has shown all keys but has not reached its end.
fn unfinished_listing(m: &Mount, tenant: &str) -> File {
    let path = m.mnt.join(tenant);
    fs::create_dir(&path).unwrap();
    (0..KEYS).for_each(|n| fs::write(path.join(n.to_string()), "old").unwrap());
    m.wait_for_rest();
    let listing = File::open(path).unwrap();
    assert_eq!(some_names(&listing).len(), KEYS + 2);
    listing
}

#[test]
fn a_listing_shows_no_key_that_an_older_listing_has_cached() {
    each(|m| {
        for (tenant, scope) in [("a", None), ("b", Some("tenant=b")), ("c", Some("scope=global"))] {
            let older = unfinished_listing(m, tenant);
            match scope {
                Some(scope) => _ = remove(m, scope),
                None => (0..KEYS).for_each(|n| fs::remove_file(m.mnt.join(format!("{tenant}/{n}"))).unwrap()),
            }
            let newer = File::open(m.mnt.join(tenant)).unwrap();
            let mut names = some_names(&newer);
            remaining_names(&older);
            names.extend(remaining_names(&newer));
            assert_eq!(names, [".", ".."], "{scope:?}");
        }
    });
}

#[test]
fn a_key_that_is_stored_again_is_not_listed_again() {
    each(|m| {
        let listing = unfinished_listing(m, "a");
        m.shell("cd $R/a; rm 1 2; echo new > 1; echo new > 2.tmp; mv 2.tmp 2; echo new > other").ok();
        assert_eq!(remaining_names(&listing), ["other"]);
        assert_eq!(fs::read_dir(m.mnt.join("a")).unwrap().count(), KEYS + 1);
    });
}

/// Each entry takes 32 bytes of the kernel's cache, so without one key they fill a page exactly.
#[test]
fn a_listing_goes_on_after_its_last_key_has_left_the_cache() {
    once(|m| {
        let keys = rustix::param::page_size() / 32 - 1;
        (0..keys).for_each(|n| fs::write(m.key(n.to_string()), "v").unwrap());
        let listing = File::open(m.keys()).unwrap();
        assert_eq!(fs::read_dir(m.keys()).unwrap().count(), keys);
        let first = some_names(&listing);
        fs::remove_file(m.key(first.last().unwrap())).unwrap();
        assert_eq!(fs::read_dir(m.keys()).unwrap().count(), keys - 1);
        assert_eq!(first.len() + remaining_names(&listing).len(), keys + 2);
    });
}

#[test]
fn the_kernel_lists_an_unchanged_directory_by_itself() {
    once(|m| {
        let requests = || m.shell("at_rest $R; grep '_count{.*readdir' $R/.fencefs/metrics").ok();
        // Another test drops the machine's unused inodes, with their listings.
        let _in_use = File::open(m.keys()).unwrap();
        for key in ["a", "b"] {
            m.shell(&format!("echo v > $M/{key}; at_rest $R; ls $M")).ok();
            let before = requests();
            m.shell("ls $M; ls $M").ok();
            assert_eq!(requests(), before);
        }
    });
}
