//! Screens the requests of a path walk, LOOKUP and GETATTR, while a stand-in store serves in place of the real one.
//!
//! A LOOKUP names one component, and the kernel sends no UNLINK for a name that it has missed. So the daemon reads from
//! /proc which path the caller walks, and what for.

use std::sync::Arc;

use fuser::{Errno, INodeNo};

use super::absence::Claim;
use super::{RequestTarget, StandInRequestFilter, StandInRequestVerdict};
use crate::control::stand_in::{RequestKind, RequestTargetKind};
use crate::error::Result;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::fuse::reply::errno;
use crate::key::{RecordKind, Tenant};
use crate::os::calling_thread::{self, PathWalk, PathWalkPurpose};
use crate::store::service::stand_in::absent::Absence;
use crate::store::{NodeId, ROOT, UserAndGroups};

impl StandInRequestFilter {
    /// Calls `serve` for a LOOKUP of `name` in `ino`, or for a GETATTR of `ino`, if the request may be served.
    pub(crate) fn serve_lookup_or_getattr_if_allowed<R: Send + 'static>(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        name: Option<&[u8]>,
        reply: R,
        fail: fn(R, Errno),
        serve: impl FnOnce(R) + Send + 'static,
    ) {
        let screen = Arc::clone(self);
        let name = name.map(|name| ParentInodeAndName { parent: ino, name: name.into() });
        self.shared.workers.run_job_blocked_on_another_request(move || {
            let verdict = match &name {
                Some(name) => {
                    screen.mirror_directory_for_lookup(who, name);
                    screen.verdict_for_path_walk(who, RequestKind::Lookup, RequestTarget::Name(name))
                }
                None => screen.verdict_for_path_walk(who, RequestKind::Getattr, RequestTarget::Inode(ino)),
            };
            if let Some(reply) = screen.apply_verdict(verdict, who, reply, fail) {
                serve(reply);
            }
        });
    }

    /// Creates the directory of this name in the stand-in store, if the real store has one or a program still uses one.
    fn mirror_directory_for_lookup(&self, who: Caller, name: &ParentInodeAndName) {
        let Ok(dir) = self.shared.inodes.node(name.parent) else { return };
        self.record_permitted_dir_search(who, dir);
        self.shared.inodes.resolve_inherited_directory_name(dir, &name.name);
        if let Err(e) = self.store.stand_in.make_directory_if_in_real_store(dir, &name.name) {
            log::debug!("cannot give the stand-in a directory of the store: {e}");
        }
    }

    /// Notes that the stand-in store has let this caller search `dir`, since the real store's directory may be stricter.
    fn record_permitted_dir_search(&self, who: Caller, dir: NodeId) {
        let settings = &self.shared.settings;
        // These mount options override the stored owners and modes, so the real store cannot be stricter.
        if settings.uid.or(settings.gid).or(settings.dir_mode).is_some() {
            return;
        }
        let credentials = who.credentials();
        let user = UserAndGroups::of(&credentials);
        // Skip callers with a DAC capability, which the real store honours too. Any caller that the mode denies has it.
        if !credentials.can_bypass_search_permission() && self.store.stand_in.may_search(&user, dir) {
            self.shared.inodes.journal_lookup_by_user(dir, user);
        }
    }

    fn verdict_for_path_walk(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
    ) -> StandInRequestVerdict {
        let is_opening = self.store.disk.path_of_store_being_opened().is_some();
        if self.retrying.lock().remove(&who.tid) {
            return StandInRequestVerdict::Hold;
        }
        let subject = self.classify_request_target(who, about);
        if !is_opening && subject != RequestTargetKind::Unseen {
            if let Err(e) = self.note_missed_tenant(who, about) {
                return StandInRequestVerdict::Fail(errno(&e));
            }
            return self.verdict(who, asked, about, subject, None);
        }
        let walk = calling_thread::path_walk(who.tid);
        let asked = match walk.purpose {
            PathWalkPurpose::List if is_opening => RequestKind::Readdir,
            PathWalkPurpose::RemoveDirectory if is_opening => RequestKind::Rmdir,
            _ => asked,
        };
        match (about, asked, subject) {
            (RequestTarget::Name(name), RequestKind::Lookup, RequestTargetKind::Unseen) => {
                self.verdict_for_miss(who, name, &walk)
            }
            _ => self.verdict(who, asked, about, subject, None),
        }
    }

    /// Notes the LOOKUP of a tenant that only the missing drive may know, unless the caller is about to make it.
    fn note_missed_tenant(&self, who: Caller, about: RequestTarget<'_>) -> Result<()> {
        let RequestTarget::Name(name) = about else { return Ok(()) };
        let is_missed = self.shared.inodes.node(name.parent).is_ok_and(|dir| dir == ROOT)
            && self.store.child(ROOT, &name.name).is_none()
            && !self.shared.inodes.is_reserved_name(ROOT, &name.name);
        let Some(tenant) = Tenant::new(&name.name).ok().filter(|_| is_missed) else { return Ok(()) };
        match calling_thread::path_walk(who.tid).purpose {
            PathWalkPurpose::MakeDirectory => Ok(()),
            _ => self.store.stand_in.note_tenant_absent(&tenant),
        }
    }

    /// Judges the LOOKUP of a name that the stand-in lacks.
    fn verdict_for_miss(
        &self,
        who: Caller,
        name: &ParentInodeAndName,
        walk: &PathWalk,
    ) -> StandInRequestVerdict {
        let about = RequestTarget::Name(name);
        // Only a call that changes the key may wait for the store.
        let asked =
            if walk.purpose == PathWalkPurpose::Get { RequestKind::Lookup } else { RequestKind::Unlink };
        if self.may_be_protected_in_real_store(who, name, RecordKind::File) {
            return self.verdict(who, asked, about, RequestTargetKind::Protected, None);
        }
        if walk.purpose != PathWalkPurpose::Unlink && self.copy_small_file(name) {
            return StandInRequestVerdict::Serve;
        }
        let claim = self.claim_of_miss(name, walk);
        let verdict = self.verdict(who, asked, about, RequestTargetKind::Unseen, claim.as_ref());
        match (&verdict, claim) {
            (StandInRequestVerdict::Serve, Some(claim)) if walk.purpose == PathWalkPurpose::Unlink => {
                match self.make_durable(&claim) {
                    Ok(()) => verdict,
                    Err(e) => StandInRequestVerdict::Fail(errno(&e)),
                }
            }
            _ => verdict,
        }
    }

    /// Returns whether the stand-in has the name now.
    fn copy_small_file(&self, name: &ParentInodeAndName) -> bool {
        let Ok(dir) = self.shared.inodes.node(name.parent) else { return false };
        if let Err(e) = self.store.stand_in.copy_small_file_from_real_store(dir, &name.name) {
            log::debug!("cannot give the stand-in a small file of the store: {e}");
        }
        self.store.child(dir, &name.name).is_some()
    }

    /// What a miss tells the caller. If its path is unknown, that may be about anything below the name.
    fn claim_of_miss(&self, name: &ParentInodeAndName, walk: &PathWalk) -> Option<Claim> {
        let absence = match walk.purpose {
            // The directory will exist, and its maker has asked for no key in it.
            PathWalkPurpose::MakeDirectory => return None,
            PathWalkPurpose::Get | PathWalkPurpose::Other => Absence::Missed,
            PathWalkPurpose::Unlink | PathWalkPurpose::RemoveDirectory | PathWalkPurpose::List => {
                Absence::Deleted
            }
        };
        match walk.paths_after(&name.name) {
            Some(paths) => self.claim_below(name, &paths, absence),
            None => self.claim_below(name, &[Vec::new()], Absence::Deleted),
        }
    }
}
