//! Requests without a kernel that asks.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;

use super::Fs;
use super::open_files::retried_lookups::tests::quiet;
use super::schedule::Plan;
use crate::at_once::may_wait;
use crate::error::Result;

const LONG: Duration = Duration::from_secs(60);

#[test]
fn who_waits_for_the_disk_holds_up_nobody() {
    let (_dir, fs) = quiet();
    let (disk, read) = mpsc::channel::<()>();
    let read = Mutex::new(read);
    let (reply, answers) = mpsc::channel();
    let tell = |_: &Arc<Fs>, reply: mpsc::Sender<&str>, done: Result<_>| reply.send(done.unwrap()).unwrap();
    let cold = move |_: &Arc<Fs>, _: &_| {
        may_wait()?;
        assert!(read.lock().recv().is_err());
        Ok("cold")
    };
    fs.schedule(Plan::READ, reply.clone(), cold, tell);
    fs.schedule(Plan::READ, reply, |_, _| Ok("warm"), tell);
    assert_eq!(answers.try_recv().unwrap(), "warm", "it is answered before the other, and at once");
    drop(disk);
    assert_eq!(answers.recv_timeout(LONG).unwrap(), "cold");
}

/// The stand-in's table is exhaustive, so a handler that screens its request has a row there.
#[test]
fn every_handler_that_answers_screens_its_request() {
    let handlers = include_str!("dispatch.rs").split("\n    fn ");
    let answering: Vec<_> = handlers.filter(|it| it.contains("self.begin") && it.contains("reply")).collect();
    assert!(answering.len() > 30);
    for handler in answering {
        assert!(handler.contains("screen"), "{handler}");
    }
}
