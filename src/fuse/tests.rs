//! Requests without a kernel that asks.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;

use super::Fs;
use super::change::{Change, FirstTry};
use super::open_files::retried_lookups::tests::quiet;
use crate::at_once::may_wait;
use crate::error::Result;

const LONG: Duration = Duration::from_secs(60);

#[test]
fn who_waits_for_the_disk_holds_up_nobody() {
    let (_dir, fs) = quiet();
    let (disk, read) = mpsc::channel::<()>();
    let read = Mutex::new(read);
    let (reply, answers) = mpsc::channel();
    let tell =
        |_: &Arc<Fs>, reply: mpsc::Sender<Vec<u8>>, done: Result<Vec<u8>>| reply.send(done.unwrap()).unwrap();
    let look = Change {
        waits: false,
        place: FirstTry::AtOnce,
        reply: reply.clone(),
        run: move |_: &Arc<Fs>, _: &_, [name]: [&[u8]; 1]| {
            may_wait()?;
            assert!(read.lock().recv().is_err());
            Ok(name.to_vec())
        },
        answer: tell,
    };
    fs.change(Vec::new(), [b"cold"], look);
    let run = |_: &Arc<Fs>, _: &_, [name]: [&[u8]; 1]| Ok(name.to_vec());
    fs.change(
        Vec::new(),
        [b"warm"],
        Change { waits: false, place: FirstTry::AtOnce, reply, run, answer: tell },
    );
    assert_eq!(answers.try_recv().unwrap(), b"warm", "it is answered before the other, and at once");
    drop(disk);
    assert_eq!(answers.recv_timeout(LONG).unwrap(), b"cold");
}
