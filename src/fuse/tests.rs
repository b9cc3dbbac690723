//! Tests that call the filesystem directly, without a kernel.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::event_loops::EventLoopCounts;
use super::file_io::FileIo;
use super::inodes::InodeNumberMap;
use super::mount::TestFs;
use super::scheduler::schedule::SchedulingPlan;
use crate::at_once::require_waiting_allowed;
use crate::config::{Coordinator, MountSettings, StoreSettings};
use crate::control::removals::Removals;
use crate::error::Result;
use crate::key::Tenant;

const LONG: Duration = Duration::from_secs(60);

/// Builds a filesystem that is not mounted, and whose periodic background threads are stopped.
pub(super) fn quiet() -> (TempDir, Arc<TestFs>) {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let path = dir.path().join("store");
    let settings = StoreSettings::default();
    let removals = Removals::open(&path, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
    removals.store().stop_periodic_threads();
    let top = removals.store().tree.tenant_node(&Tenant::default_tenant()).unwrap();
    let inodes = InodeNumberMap::new(removals.store(), top);
    (
        dir,
        TestFs::new(removals, &MountSettings::default(), inodes, EventLoopCounts::new(None, 1, false))
            .unwrap(),
    )
}

#[test]
fn who_waits_for_the_disk_holds_up_nobody() {
    let (_dir, fs) = quiet();
    let (disk, read) = mpsc::channel::<()>();
    let read = Mutex::new(read);
    let (reply, answers) = mpsc::channel();
    let tell =
        |_: &Arc<FileIo>, reply: mpsc::Sender<&str>, done: Result<_>| reply.send(done.unwrap()).unwrap();
    let cold = move |_: &Arc<FileIo>, _: &_| {
        require_waiting_allowed()?;
        assert!(read.lock().recv().is_err());
        Ok("cold")
    };
    fs.scheduler.schedule(&fs.io, SchedulingPlan::READ, reply.clone(), cold, tell);
    fs.scheduler.schedule(&fs.io, SchedulingPlan::READ, reply, |_, _| Ok("warm"), tell);
    assert_eq!(answers.try_recv().unwrap(), "warm", "it is answered before the other, and at once");
    drop(disk);
    assert_eq!(answers.recv_timeout(LONG).unwrap(), "cold");
}

/// Each handler must call a `screen` method, so that a stand-in store's exhaustive table has a rule for every request.
#[test]
fn every_handler_that_answers_screens_its_request() {
    let handlers = include_str!("mount/dispatch.rs").split("\n    fn ");
    let answering: Vec<_> = handlers.filter(|it| it.contains("self.begin") && it.contains("reply")).collect();
    assert!(answering.len() > 30);
    for handler in answering {
        assert!(handler.contains("screen"), "{handler}");
    }
}
