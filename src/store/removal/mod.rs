//! A removal, from the fence that stops its scope to the trash that is emptied.

pub(super) mod evidence;
mod evidence_file;
pub mod fence;
pub(crate) mod kept_directories;
mod look_through;
pub mod ownership;
pub mod remove;
pub(super) mod trash;

use std::collections::HashMap;
use std::sync::Arc;

use super::threads::chore::Chore;
use crate::key::{Epoch, Tenant};
use crate::ledger::Pending;
use crate::sync::{Mutex, MutexGuard};

/// The removals that are accepted and not over.
pub(super) struct Removing {
    scopes: Mutex<remove::Scopes>,
    /// What is known of the epoch directories that removals are taking.
    evidence: Mutex<HashMap<(Tenant, Epoch), Arc<evidence::Evidence>>>,
    kept_directories: Mutex<kept_directories::KeptDirectories>,
    look_through: Chore,
}

impl Removing {
    /// The scopes that are `pending` begin closed.
    pub(super) fn new(pending: &[Pending]) -> Self {
        Removing {
            scopes: Mutex::new(remove::Scopes::new(pending)),
            evidence: Mutex::default(),
            kept_directories: Mutex::default(),
            look_through: Chore::new("fencefs-look"),
        }
    }

    /// How many epoch directories there is evidence of.
    #[cfg(test)]
    pub(super) fn evidence_count(&self) -> usize {
        self.evidence.lock().len()
    }

    /// The closed scopes. Only this folder can close or open one.
    pub(super) fn scopes(&self) -> MutexGuard<'_, remove::Scopes> {
        self.scopes.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scope::{Generation, Mode, Scope};

    #[test]
    fn a_closed_tenant_opens_under_the_highest_generation_that_covers_it() {
        let [a, b] = [b"a", b"b"].map(|name| Tenant::new(name).unwrap());
        let pending = |scope, n| Pending { scope, generation: Generation(n), mode: Mode::Physical };
        let epochs = |pending: &[Pending]| [&a, &b].map(|t| Removing::new(pending).scopes().epoch_of(t));
        let of_a = pending(Scope::Tenant(a.clone()), 5);
        assert_eq!(epochs(std::slice::from_ref(&of_a)), [Some(Epoch(5)), None]);
        assert_eq!(epochs(&[of_a, pending(Scope::Global, 3)]), [Some(Epoch(5)), Some(Epoch(3))]);
    }
}
