//! Jobs that guard themselves with a pid file during the long run.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::storm::Storm;

pub(super) const TENANT: &str = "jobs";
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the storm stops. A second job must never get the lock.
pub(super) fn exclude_each_other(storm: &Storm) {
    for round in (0_u64..).take_while(|_| !storm.stop.load(Ordering::SeqCst)) {
        std::thread::sleep(PAUSE);
        let _mounted = storm.begin();
        if let Err(e) = run_two(&storm.mnt.join(TENANT).join(format!("{}.pid", round % 2)), round) {
            assert!(storm.is_restarting.load(Ordering::SeqCst), "round {round} of the jobs: {e}");
        }
    }
}

fn run_two(path: &Path, round: u64) -> std::io::Result<()> {
    let truncates = round.is_multiple_of(2);
    let open = || File::options().create(true).write(true).truncate(truncates).append(!truncates).open(path);
    let mut first = open()?;
    first.lock()?;
    writeln!(first, "{round}")?;
    for _ in 0..2 {
        if !matches!(open()?.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(std::io::Error::other("a second job has the lock"));
        }
    }
    // A child that another thread is starting may hold a copy of the descriptor.
    first.unlock()?;
    drop(first);
    if round.is_multiple_of(3) { fs::remove_file(path) } else { Ok(()) }
}
