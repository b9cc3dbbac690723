//! Errors of the disk and of background work, kept for the status's `last_error` until they are resolved.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::os::Timespec;
use crate::scope::{Audience, HIDDEN_REMOVAL_ERROR, Scope};
use crate::sync::Mutex;

/// Stands for an error of the whole store whose text can name any tenant or key.
const HIDDEN_STORE_ERROR: &str = "the store has had an error; an administrator can read it in the status";

/// An error's subject, which decides which tenants see the error and what resolves it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorSubject {
    /// The whole store. The error stays until a later one replaces it.
    Store,
    /// Like `Store`, but the text may name any tenant or key.
    Files,
    /// One tenant's keys. Other tenants do not see the error.
    Keys(Tenant),
    /// A removal. The error is resolved when its scope reopens.
    Removal(Scope),
    /// A recurring task, identified by the prefix of its message. The error is resolved when the task succeeds.
    Work(&'static str),
    /// The tenants file declares limits for a tenant that cannot be applied. Resolved once they are, or the file changes.
    Misfit(Tenant),
}

impl ErrorSubject {
    fn concerns(&self, audience: &Audience) -> bool {
        match self {
            ErrorSubject::Store | ErrorSubject::Files | ErrorSubject::Work(_) => true,
            ErrorSubject::Keys(of) | ErrorSubject::Misfit(of) => audience.includes(of),
            ErrorSubject::Removal(scope) => audience.may_see(scope),
        }
    }
}

/// The latest unresolved error of each subject.
#[derive(Debug, Default)]
struct LastErrors {
    count: u64,
    by_subject: BTreeMap<ErrorSubject, LastError>,
    /// By errno: how many requests failed with that error of the disk, and when the last one did.
    of_requests: BTreeMap<i32, (u64, Instant)>,
}

tables!(LastErrors { by_subject, of_requests });

#[derive(Debug)]
struct LastError {
    /// The error's sequence number. Errors are ordered by it and not by time, since the clock may be set back.
    sequence: u64,
    at_ms: u64,
    message: String,
}

/// The errors of background work, for the status.
#[derive(Default)]
pub(crate) struct BackgroundErrorLog(Mutex<LastErrors>);

tables!(BackgroundErrorLog { 0 });

impl BackgroundErrorLog {
    /// The latest unresolved error that concerns `audience`, and its time in milliseconds since 1970.
    pub(in crate::store) fn last(&self, audience: &Audience) -> Option<(String, u64)> {
        let errors = self.0.lock();
        let visible = errors.by_subject.iter().filter(|(about, _)| about.concerns(audience));
        let (about, last) = visible.max_by_key(|(_, error)| error.sequence)?;
        let message = match about {
            ErrorSubject::Removal(scope) if !audience.covers(scope) => HIDDEN_REMOVAL_ERROR,
            ErrorSubject::Files | ErrorSubject::Work(_) if !audience.is_store() => HIDDEN_STORE_ERROR,
            _ => &last.message,
        };
        Some((message.to_owned(), last.at_ms))
    }

    /// Records an error of the whole store whose text may name a tenant or a key, so that only administrators read it.
    pub(crate) fn note_private_error(&self, message: String) {
        self.note_error_about(ErrorSubject::Files, message);
    }

    /// Records an error of the whole store, which every user can read in the status.
    pub(crate) fn note_error(&self, message: String) {
        self.note_error_about(ErrorSubject::Store, message);
    }

    /// Records an error for the status, in place of its subject's previous one.
    pub(in crate::store) fn note_error_about(&self, about: ErrorSubject, message: String) {
        let mut errors = self.0.lock();
        errors.count += 1;
        let error = LastError { sequence: errors.count, at_ms: Timespec::now().millis(), message };
        errors.by_subject.insert(about, error);
    }

    /// Records the error of a recurring task, or clears it if the task succeeded. `what` begins the message: "cannot ...".
    pub(crate) fn note_task_outcome<T>(&self, what: &'static str, done: &Result<T>) {
        match done {
            Ok(_) => _ = self.0.lock().by_subject.remove(&ErrorSubject::Work(what)),
            Err(e) => self.note_error_about(ErrorSubject::Work(what), format!("{what}: {e}")),
        }
    }

    /// Why the limits that the tenants file declares for a tenant could not be applied, if they could not.
    pub(in crate::store) fn unapplied_limits_reason(&self, tenant: &Tenant) -> Option<String> {
        Some(self.0.lock().by_subject.get(&ErrorSubject::Misfit(tenant.clone()))?.message.clone())
    }

    /// Clears the error about declared limits that could not be applied: for one tenant, or for `None` for all tenants.
    pub(in crate::store) fn clear_unapplied_limits_errors(&self, tenant: Option<&Tenant>) {
        let subjects = &mut self.0.lock().by_subject;
        match tenant {
            Some(tenant) => _ = subjects.remove(&ErrorSubject::Misfit(tenant.clone())),
            None => subjects.retain(|about, _| !matches!(about, ErrorSubject::Misfit(_))),
        }
    }

    /// Counts a request that failed with a disk error. Returns whether this errno is the first of its kind in a while.
    pub(in crate::store) fn count_request_error(&self, errno: i32) -> bool {
        let mut errors = self.0.lock();
        let last = errors.of_requests.get(&errno).copied();
        errors.of_requests.insert(errno, (last.map_or(1, |(count, _)| count + 1), Instant::now()));
        last.is_none_or(|(_, at)| at.elapsed() >= limits::DISK_ERROR_LOG_QUIET_PERIOD)
    }

    /// The number of requests that failed with an error of the disk, by errno.
    pub(in crate::store) fn request_errors(&self) -> Vec<(i32, u64)> {
        self.0.lock().of_requests.iter().map(|(errno, (count, _))| (*errno, *count)).collect()
    }

    /// Clears the errors about a scope's keys and removals, after the scope was emptied or removed.
    pub(in crate::store) fn clear_errors_of_scope(&self, done: &Scope) {
        let is_resolved = |about: &ErrorSubject| match about {
            ErrorSubject::Removal(scope) => done.includes(scope),
            ErrorSubject::Keys(tenant) => done.includes_tenant(tenant),
            ErrorSubject::Store | ErrorSubject::Files | ErrorSubject::Work(_) | ErrorSubject::Misfit(_) => {
                false
            }
        };
        self.0.lock().by_subject.retain(|about, _| !is_resolved(about));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_shown_until_it_is_resolved() {
        let errors = BackgroundErrorLog::default();
        let last = |errors: &BackgroundErrorLog, tenant: Option<&Tenant>| {
            let audience = tenant.cloned().map_or(Audience::Store, Audience::Tenant);
            errors.last(&audience).map(|(message, at)| (message, at > 0))
        };
        let shown = |message: &str| Some((message.to_owned(), true));
        let [a, b] = ["a", "b"].map(|name| Tenant::new(name.as_bytes()).unwrap());
        errors.note_error_about(ErrorSubject::Store, "one".into());
        errors.note_error_about(ErrorSubject::Removal(Scope::Tenant(a.clone())), "two".into());
        errors.note_error_about(ErrorSubject::Keys(b.clone()), "three".into());
        assert_eq!(last(&errors, None), shown("three"));
        assert_eq!((last(&errors, Some(&a)), last(&errors, Some(&b))), (shown("two"), shown("three")));
        errors.clear_errors_of_scope(&Scope::Tenant(b.clone()));
        assert_eq!((last(&errors, None), last(&errors, Some(&b))), (shown("two"), shown("one")));
        errors.note_private_error("four".into());
        assert_eq!(
            (last(&errors, None), last(&errors, Some(&b))),
            (shown("four"), shown(HIDDEN_STORE_ERROR))
        );
    }
}
