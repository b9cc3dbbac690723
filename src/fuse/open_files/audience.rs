//! What a caller is to a written file: the facts for `writes::rules`, gathered outside the file's lock.

use std::sync::Arc;

use super::pending_write::PendingWrite;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::writes::Flags;
use crate::fuse::writes::rules::{self, Relation, Visibility};
use crate::fuse::writes::state::{Event, Intent};
use crate::os::process;

impl Fs {
    pub(in crate::fuse) fn is_opener(&self, who: Caller, writing: &PendingWrite) -> bool {
        let process = self.opens.processes.of(who);
        writing.state(|write| write.is_opener(process))
    }

    pub(super) fn descends_from_opener(&self, who: Caller, writing: &PendingWrite) -> bool {
        let ancestors = self.opens.processes.ancestors(who);
        writing.state(|write| write.openers.iter().any(|opener| ancestors.contains(&opener.pid)))
    }

    pub(super) fn relation(&self, who: Caller, writing: &PendingWrite) -> Relation {
        let process = self.opens.processes.of(who);
        let known = writing.state(|write| match () {
            () if who.tid == 0 => Some(Relation::Unknown),
            () if write.is_opener(process) => Some(Relation::Opener),
            () if process.is_among(&write.readers) => Some(Relation::GivenName),
            // Ancestors are costly to read, and no rule asks for them here.
            () if !write.is_read_write && write.intent != Intent::Exclusive => Some(Relation::Stranger),
            () => None,
        });
        known.unwrap_or_else(|| match self.descends_from_opener(who, writing) {
            true => Relation::Descendant,
            false => Relation::Stranger,
        })
    }

    pub(in crate::fuse) fn visibility(&self, who: Caller, writing: &PendingWrite) -> Visibility {
        let relation = self.relation(who, writing);
        let [with_data, when_empty] =
            writing.state(|write| [false, true].map(|is_empty| rules::visibility(write, relation, is_empty)));
        if with_data != when_empty && writing.is_empty() { when_empty } else { with_data }
    }

    /// Records the caller as a reader if an opener started it with the file's name. This can block on the caller's other threads.
    pub(in crate::fuse) fn check_arguments(&self, who: Caller, writing: &PendingWrite) {
        if writing.state(|write| write.intent == Intent::Exclusive)
            && process::was_given(who.tid, &writing.place().1)
            && self.descends_from_opener(who, writing)
        {
            writing.step(Event::GivenTo(self.opens.processes.of(who)));
        }
    }

    /// The overwrite among `writes` that the caller's open continues.
    pub(super) fn joinable_overwrite(
        &self,
        who: Caller,
        flags: i32,
        mut writes: Vec<Arc<PendingWrite>>,
    ) -> Option<Arc<PendingWrite>> {
        writes.retain(|writing| !writing.is_created() && !writing.integrity.is_doomed());
        writes.retain(|writing| {
            let process = self.opens.processes.of(who);
            writing.state(|write| rules::joins_overwrite(write, Flags(flags), process, who.tid))
        });
        writes.into_iter().max_by_key(|writing| writing.state(|write| write.thread == who.tid))
    }
}
