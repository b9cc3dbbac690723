//! `StandInRequestFilter` applies the rules in `control/stand_in.rs` to requests, while a *stand-in* replaces the real
//! store. It owns the threads that it has sent into a retry.
//!
//! The kernel may cache nothing of a stand-in, so each path walk reaches the daemon. A call that must wait does so in
//! the first request of its walk. It holds no directory's lock there, behind which gets would queue.

mod absence;
mod subject;
mod walk;

use std::collections::HashSet;
use std::sync::Arc;

use fuser::Errno;
use parking_lot::Mutex;

use crate::control::stand_in::{RequestKind, RequestTargetKind, StandInTreatment, look_up_treatment};
use crate::fuse::access::AccessControl;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::fuse::reply::errno;
use crate::fuse::shared::Shared;
use crate::fuse::writes::ticket::RetriedCallKind;
use crate::os::kernel::{self, FuseKernelFeature};
use crate::store::Store;

pub(super) use subject::RequestTarget;

enum StandInRequestVerdict {
    Serve,
    Hold,
    Fail(Errno),
}

/// Holds or refuses the requests that a stand-in, the fallback for the real store, cannot answer. Other mounts have none.
pub(super) struct StandInRequestFilter {
    /// The IDs of the client threads that got ESTALE. The first request of each thread's retry is held back.
    retrying: Mutex<HashSet<u32>>,
    access: Arc<AccessControl>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(StandInRequestFilter { retrying } except { access, shared, store });

impl StandInRequestFilter {
    pub(super) fn new(store: &Arc<Store>, shared: &Arc<Shared>, access: &Arc<AccessControl>) -> Arc<Self> {
        Arc::new(StandInRequestFilter {
            retrying: Mutex::default(),
            access: Arc::clone(access),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    /// Returns the reply of a request that may be served. Any other request is held, or is answered through `fail`.
    pub(super) fn admit_hold_or_refuse<R: Send + 'static>(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
        reply: R,
        fail: fn(R, Errno),
    ) -> Option<R> {
        self.apply_verdict(self.verdict_for_request(who, asked, about), who, reply, fail)
    }

    fn apply_verdict<R: Send + 'static>(
        &self,
        verdict: StandInRequestVerdict,
        who: Caller,
        reply: R,
        fail: fn(R, Errno),
    ) -> Option<R> {
        match verdict {
            StandInRequestVerdict::Serve => return Some(reply),
            StandInRequestVerdict::Hold => self.shared.held.hold(who.tid, move |errno| fail(reply, errno)),
            StandInRequestVerdict::Fail(errno) => fail(reply, errno),
        }
        None
    }

    fn verdict_for_request(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
    ) -> StandInRequestVerdict {
        let subject = self.classify_request_target(who, about);
        let claim = self.claim_of_request(asked, about, subject);
        self.verdict(who, asked, about, subject, claim.as_ref())
    }

    /// Looks up the rule for a request. If the request is served, its `claim` is noted first.
    fn verdict(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
        subject: RequestTargetKind,
        claim: Option<&absence::Claim>,
    ) -> StandInRequestVerdict {
        let is_contradicted = claim.is_some_and(|claim| self.store_contradicts(claim));
        let subject = if is_contradicted { RequestTargetKind::Protected } else { subject };
        match (look_up_treatment(&self.store.disk, asked, subject), subject, about) {
            (StandInTreatment::Serve | StandInTreatment::Warn, ..) => {
                match claim.map(|claim| self.note(claim)) {
                    Some(Err(e)) => StandInRequestVerdict::Fail(errno(&e)),
                    Some(Ok(())) | None => StandInRequestVerdict::Serve,
                }
            }
            (StandInTreatment::Refuse, ..) => StandInRequestVerdict::Fail(Errno::ENOSPC),
            (StandInTreatment::Fail, ..) => StandInRequestVerdict::Fail(Errno::ENODEV),
            (StandInTreatment::Wait, RequestTargetKind::Protected, RequestTarget::NewName(name, _)) => {
                self.answer_estale_to_release_dir_lock(who, name)
            }
            (StandInTreatment::Wait, ..) => StandInRequestVerdict::Hold,
        }
    }

    /// Answers ESTALE, so that the kernel unlocks the directory and walks the path again. The call then waits in that walk.
    fn answer_estale_to_release_dir_lock(
        &self,
        who: Caller,
        name: &ParentInodeAndName,
    ) -> StandInRequestVerdict {
        // The kernel retries a call only once after ESTALE. Without FUSE's RESEND, a change of daemon needs that retry.
        if kernel::is_feature_missing(FuseKernelFeature::Resend) {
            return StandInRequestVerdict::Hold;
        }
        self.retrying.lock().insert(who.tid);
        if let RetriedCallKind::Open(flags) = who.call {
            self.shared.inodes.journal_open_refused_with_estale(who.tid, flags.0);
        }
        if let Ok(dir) = self.shared.inodes.node(name.parent) {
            self.shared.cache.invalidate_attributes(dir);
        }
        StandInRequestVerdict::Fail(Errno::ESTALE)
    }
}
