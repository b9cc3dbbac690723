//! Listings whose replies reach the kernel's cache late, after a change and after the start of a newer listing.

use crate::barrier::{Barrier, Held};
use crate::harness::{Builder, Mount, each_with};
use crate::peer::Peer;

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
