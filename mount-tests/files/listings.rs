//! Listings that overlap with changes and with each other, one system call at a time.

use std::fs::{self, File};
use std::mem::MaybeUninit;

use rustix::fs::RawDir;

use crate::barrier::{Barrier, Held};
use crate::harness::{Builder, Mount, each, each_with, once};
use crate::peer::Peer;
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

/// Begins a peer's step, and holds the reply to its first READDIR back.
fn hold_reply(m: &Mount, peer: &mut Peer, source: &str) -> Held {
    let replies = Barrier::at(m, "listing.reply");
    peer.begin(source);
    replies.hold_first()
}

/// Stores the key `first`, and then `others` more keys. If `first` is stored again, it returns to its place before them.
fn writer_of_listed_keys(m: &Mount, others: usize) -> Peer {
    let mut writer = m.peer();
    writer.run(&format!("for key in ['first', *range({others})]: write(f'{{M}}/{{key}}', b'v')"));
    writer.run("at_rest(); os.listdir(M)");
    writer
}

const BEGIN_TO_STORE_AGAIN: &str = "os.unlink(M + '/first'); file = open(M + '/first', 'wb')";
const END_STORING: &str = "file.write(b'v'); file.close()";
const BEGIN_LISTING: &str = "listing = os.scandir(M); entry = next(listing)";
const FIND_FIRST: &str = "'first' in os.listdir(M)";

#[test]
fn a_late_reply_to_an_older_listing_hides_no_key() {
    // The larger directory needs several replies.
    for others in [1, 1500] {
        each_with(Builder::barriers, |m| {
            let mut writer = writer_of_listed_keys(m, others);
            let [mut older, mut newer] = [m.peer(), m.peer()];
            writer.run(BEGIN_TO_STORE_AGAIN);
            let outdated_reply = hold_reply(m, &mut older, BEGIN_LISTING);
            writer.run(END_STORING);
            let current_reply = hold_reply(m, &mut newer, FIND_FIRST);
            drop(outdated_reply);
            older.finish();
            drop(current_reply);
            assert_eq!(newer.finish()["ok"], true);
            assert_eq!(writer.run(FIND_FIRST), true, "beside {others} keys");
        });
    }
}

#[test]
fn a_late_end_of_a_listing_completes_no_outdated_cache() {
    each_with(Builder::barriers, |m| {
        let mut writer = writer_of_listed_keys(m, 1);
        let [mut oldest, mut older, mut newer] = [m.peer(), m.peer(), m.peer()];
        writer.run(BEGIN_TO_STORE_AGAIN);
        oldest.run(BEGIN_LISTING);
        // A whole listing makes the kernel start its cache anew at the next one.
        assert_eq!(older.run(FIND_FIRST), false);
        let outdated_reply = hold_reply(m, &mut older, BEGIN_LISTING);
        writer.run(END_STORING);
        let end = hold_reply(m, &mut oldest, "len(list(listing))");
        let current_reply = hold_reply(m, &mut newer, FIND_FIRST);
        drop(outdated_reply);
        older.finish();
        drop(end);
        oldest.finish();
        assert_eq!(writer.run(FIND_FIRST), true);
        drop(current_reply);
        assert_eq!(newer.finish()["ok"], true);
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
