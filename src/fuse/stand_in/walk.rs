//! Screens the requests of a path walk, LOOKUP and GETATTR, while a stand-in store serves in place of the real one.
//!
//! The kernel sends no UNLINK for a name that its LOOKUP has missed. So while the real store is being opened, the daemon
//! reads from /proc what the caller walks the path for, and judges that request instead.

use std::sync::Arc;

use fuser::{Errno, INodeNo};

use super::{RequestTarget, StandInRequestFilter, StandInRequestVerdict};
use crate::control::stand_in::{RequestKind, RequestTargetKind};
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::fuse::reply::errno;
use crate::os::calling_thread::{self, PathWalkPurpose};
use crate::store::{NodeId, UserAndGroups};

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
        self.workers.run_job_blocked_on_another_request(move || {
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
        let Ok(dir) = self.inodes.node(name.parent) else { return };
        self.record_permitted_dir_search(who, dir);
        self.inodes.resolve_inherited_directory_name(dir, &name.name);
        if let Err(e) = self.stand_in_state.make_directory_if_in_real_store(dir, &name.name) {
            log::debug!("cannot give the stand-in a directory of the store: {e}");
        }
    }

    /// Notes that the stand-in store has let this caller search `dir`, since the real store's directory may be stricter.
    fn record_permitted_dir_search(&self, who: Caller, dir: NodeId) {
        let settings = &self.settings;
        // These mount options override the stored owners and modes, so the real store cannot be stricter.
        if settings.uid.or(settings.gid).or(settings.dir_mode).is_some() {
            return;
        }
        let credentials = who.credentials();
        let user = UserAndGroups::of(&credentials);
        // Skip callers with a DAC capability, which the real store honours too. Any caller that the mode denies has it.
        if !credentials.can_bypass_search_permission() && self.stand_in_state.may_search(&user, dir) {
            self.inodes.journal_lookup_by_user(dir, user);
        }
    }

    fn verdict_for_path_walk(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
    ) -> StandInRequestVerdict {
        if self.disk.path_of_store_being_opened().is_none() {
            return self.verdict_for_request(who, asked, about);
        }
        if self.retrying.lock().remove(&who.tid) {
            return StandInRequestVerdict::Hold;
        }
        let asked = match calling_thread::path_walk_purpose(who.tid) {
            Some(PathWalkPurpose::List) => RequestKind::Readdir,
            Some(PathWalkPurpose::RemoveDirectory) => RequestKind::Rmdir,
            Some(PathWalkPurpose::Unlink) => RequestKind::Unlink,
            // The caller's system call is unknown and may be an unlink, so it must wait.
            None if self.classify_request_target(who, about) == RequestTargetKind::Unseen => {
                return StandInRequestVerdict::Hold;
            }
            Some(PathWalkPurpose::Other) | None => asked,
        };
        match (self.verdict_for_request(who, asked, about), about) {
            (StandInRequestVerdict::ServeSuperseded, RequestTarget::Name(name)) => self
                .drop_old_value_of_refused_put(who, name)
                .map_or_else(|e| StandInRequestVerdict::Fail(errno(&e)), |()| StandInRequestVerdict::Serve),
            (verdict, _) => verdict,
        }
    }
}
