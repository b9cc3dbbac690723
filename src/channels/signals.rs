//! The signals that a supervisor and a daemon obey.

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::{Error, Result};

/// Asks for an unmount. SIGINT does too, and in the foreground SIGHUP.
pub(crate) const UNMOUNT_SIGNAL: Signal = Signal::TERM;
/// Asks a supervisor for a new daemon, and a daemon to release the mount. It also tells a guard that its daemon died.
pub(crate) const HAND_OVER: Signal = Signal::USR1;
/// Tells a daemon that a request to reload its options waits in its memfd.
pub(crate) const RELOAD_IN_PLACE: Signal = Signal::USR2;

/// Installs handlers for SIGTERM, SIGINT and SIGHUP, which ask for a stop, and for the signals in `others`.
pub(crate) fn catch_stop_signals_and(others: &[Signal]) -> Result<Signals> {
    Signals::new([SIGTERM, SIGINT, SIGHUP].into_iter().chain(others.iter().map(|signal| signal.as_raw())))
        .map_err(|e| Error::os("cannot install signal handlers", e))
}

/// A blocking iterator over the caught signals. It skips SIGHUP if the process runs in the background.
pub(crate) fn iter_caught_signals(caught: &mut Signals, in_background: bool) -> impl Iterator<Item = Signal> {
    caught
        .forever()
        .filter(move |signal| *signal != SIGHUP || !in_background)
        .filter_map(Signal::from_named_raw)
}
