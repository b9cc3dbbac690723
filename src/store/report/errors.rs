//! What went wrong beside an operation, until it is known to be over.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::key::Tenant;
use crate::os::Timespec;
use crate::scope::Scope;
use crate::sync::Mutex;

/// What an error is about: whom to tell, and when it is over.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum About {
    /// The store. Nothing says that it is over.
    Store,
    /// The keys of a tenant: others are not told.
    Keys(Tenant),
    /// A removal; over when its scope is open again.
    Removal(Scope),
    /// Something that is done again and again, by the beginning of its sentence; over when it succeeds.
    Work(&'static str),
}

impl About {
    fn concerns(&self, tenant: &Tenant) -> bool {
        match self {
            About::Store | About::Work(_) => true,
            About::Keys(of) => of == tenant,
            About::Removal(scope) => scope.includes_tenant(tenant),
        }
    }
}

/// Of everything that an error was about the last one.
#[derive(Debug, Default)]
struct LastErrors {
    noted: u64,
    of: BTreeMap<About, Noted>,
}

#[derive(Debug)]
struct Noted {
    /// How many were noted before: a clock may be set back.
    turn: u64,
    at_ms: u64,
    sentence: String,
}

impl LastErrors {
    fn note(&mut self, about: About, sentence: String) {
        self.noted += 1;
        self.of.insert(about, Noted { turn: self.noted, at_ms: Timespec::now().millis(), sentence });
    }

    /// The last one that is not over, and when it was (milliseconds since 1970); for a tenant, of what concerns it.
    pub(in crate::store) fn last(&self, tenant: Option<&Tenant>) -> Option<(String, u64)> {
        let told = self.of.iter().filter(|(about, _)| tenant.is_none_or(|tenant| about.concerns(tenant)));
        let (_, last) = told.max_by_key(|(_, noted)| noted.turn)?;
        Some((last.sentence.clone(), last.at_ms))
    }
}

/// The errors of background work, for the status.
#[derive(Default)]
pub(in crate::store) struct Errors(Mutex<LastErrors>);

impl Errors {
    /// The latest open error of the store, or of one tenant, and its time in milliseconds since 1970.
    pub(in crate::store) fn last(&self, tenant: Option<&Tenant>) -> Option<(String, u64)> {
        self.0.lock().last(tenant)
    }

    /// Shows in the status what went wrong beside an operation.
    pub(in crate::store) fn note_error(&self, sentence: String) {
        self.note_error_about(About::Store, sentence);
    }

    /// The same, with what it is about.
    pub(in crate::store) fn note_error_about(&self, about: About, sentence: String) {
        self.0.lock().note(about, sentence);
    }

    /// The same of something that is done again and again: shown until it goes well. `what` begins the sentence: "cannot ...".
    pub(in crate::store) fn note_work<T>(&self, what: &'static str, done: &Result<T>) {
        let mut errors = self.0.lock();
        match done {
            Ok(_) => _ = errors.of.remove(&About::Work(what)),
            Err(e) => errors.note(About::Work(what), format!("{what}: {e}")),
        }
    }

    /// A scope was cleared or removed: the errors about its keys and its removals are over.
    pub(in crate::store) fn end_errors(&self, done: &Scope) {
        let is_over = |about: &About| match about {
            About::Removal(scope) => done.includes(scope),
            About::Keys(tenant) => done.includes_tenant(tenant),
            About::Store | About::Work(_) => false,
        };
        self.0.lock().of.retain(|about, _| !is_over(about));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_shown_until_it_is_over() {
        let mut errors = LastErrors::default();
        let last = |errors: &LastErrors, tenant| errors.last(tenant).map(|(sentence, at)| (sentence, at > 0));
        let shown = |sentence: &str| Some((sentence.to_owned(), true));
        let [a, b] = ["a", "b"].map(|name| Tenant::new(name.as_bytes()).unwrap());
        errors.note(About::Store, "one".into());
        errors.note(About::Removal(Scope::Tenant(a.clone())), "two".into());
        errors.note(About::Keys(b.clone()), "three".into());
        assert_eq!(last(&errors, None), shown("three"));
        assert_eq!((last(&errors, Some(&a)), last(&errors, Some(&b))), (shown("two"), shown("three")));
        errors.of.remove(&About::Keys(b.clone()));
        assert_eq!((last(&errors, None), last(&errors, Some(&b))), (shown("two"), shown("one")));
    }
}
