//! Tracks a persistent failure to use the coordinator, which is logged once and shown in the status while it lasts.

use parking_lot::Mutex;

use super::local::now_ms;
use crate::error::{Error, Kind, Result};

/// An ongoing failure to read from or write to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// The kind of the latest error.
    pub kind: Kind,
    /// The message of the latest error.
    pub why: String,
    /// When errors of this kind began, in milliseconds since 1970.
    pub since_ms: u64,
}

impl Trouble {
    /// The word that the status shows for this failure.
    pub fn word(&self) -> &'static str {
        match self.kind {
            Kind::Unreachable => "unreachable",
            Kind::NoSpace => "full",
            Kind::AccessDenied => "refused",
            Kind::Stale => "stale",
            _ => "failed",
        }
    }
}

/// Tracks whether a repeated operation is failing, and since when.
#[derive(Debug, Default)]
pub struct Lasting(Mutex<Option<Trouble>>);

impl Lasting {
    /// Records the operation's latest result, and logs when a failure begins or ends. `what` has the form "cannot ...".
    pub fn note<T>(&self, what: &str, done: &Result<T>) {
        match done {
            Ok(_) => self.note_recovery(what),
            Err(e) => self.note_failure(what, e),
        }
    }

    fn note_failure(&self, what: &str, e: &Error) {
        let mut known = self.0.lock();
        let since_ms = known.as_ref().filter(|known| known.kind == e.kind()).map(|known| known.since_ms);
        if since_ms.is_none() {
            log::warn!("{what}: {e}");
        }
        let since_ms = since_ms.unwrap_or_else(now_ms);
        *known = Some(Trouble { kind: e.kind(), why: e.to_string(), since_ms });
    }

    fn note_recovery(&self, what: &str) {
        if let Some(over) = self.0.lock().take() {
            log::warn!("resolved after {} s: {what}", now_ms().saturating_sub(over.since_ms) / 1000);
        }
    }

    /// The current failure, or `None` if the operation last succeeded.
    pub fn now(&self) -> Option<Trouble> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trouble_has_a_beginning_and_an_end() {
        let lasting = Lasting::default();
        let fails = |kind| lasting.note("cannot ask", &Err::<(), _>(Error::new(kind, "no")));
        assert_eq!(lasting.now(), None);
        fails(Kind::NoSpace);
        let first = lasting.now().unwrap();
        assert_eq!((first.word(), first.why.as_str()), ("full", "no"));
        std::thread::sleep(std::time::Duration::from_millis(2));
        fails(Kind::NoSpace);
        assert_eq!(lasting.now(), Some(first.clone()), "the same one goes on");
        fails(Kind::Unreachable);
        let next = lasting.now().unwrap();
        assert!(next.word() == "unreachable" && next.since_ms > first.since_ms);
        lasting.note("cannot ask", &Ok(()));
        assert_eq!(lasting.now(), None);
    }
}
