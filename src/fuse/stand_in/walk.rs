//! The requests of a path walk in a stand-in: LOOKUP and GETATTR.
//!
//! The kernel sends no UNLINK for a name that its LOOKUP has missed. So during a scan, the daemon reads from /proc
//! what the caller walks the path for, and judges that request instead.

use std::sync::Arc;

use fuser::{Errno, INodeNo};

use super::{About, StandInScreen, Verdict};
use crate::control::stand_in::{RequestKind, Subject};
use crate::fuse::access::entry::RequestName;
use crate::fuse::caller::Caller;
use crate::fuse::reply::errno;
use crate::os::calling_thread::{self, Purpose};
use crate::store::{NodeId, User};

impl StandInScreen {
    /// Calls `serve` for a LOOKUP of `name` in `ino`, or for a GETATTR of `ino`, if the request may be served.
    pub(crate) fn screen_path_walk<R: Send + 'static>(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        name: Option<&[u8]>,
        reply: R,
        fail: fn(R, Errno),
        serve: impl FnOnce(R) + Send + 'static,
    ) {
        let screen = Arc::clone(self);
        let name = name.map(|name| RequestName { parent: ino, name: name.into() });
        self.workers.run_waiting(move || {
            let verdict = match &name {
                Some(name) => {
                    screen.prepare_lookup(who, name);
                    screen.judge_walk(who, RequestKind::Lookup, About::Name(name))
                }
                None => screen.judge_walk(who, RequestKind::Getattr, About::Inode(ino)),
            };
            if let Some(reply) = screen.enforce(verdict, who, reply, fail) {
                serve(reply);
            }
        });
    }

    /// Gives the stand-in the directory of this name, if the store has one or a program still uses one.
    fn prepare_lookup(&self, who: Caller, name: &RequestName) {
        let Ok(dir) = self.inodes.node(name.parent) else { return };
        self.note_search(who, dir);
        self.inodes.adopt_name(dir, &name.name);
        if let Err(e) = self.stand_in_state.learn_directory(dir, &name.name) {
            log::debug!("cannot give the stand-in a directory of the store: {e}");
        }
    }

    /// Notes that a stand-in's directory has admitted this caller, since the store's directory may be stricter.
    fn note_search(&self, who: Caller, dir: NodeId) {
        let settings = &self.settings;
        // With these options, the stored owners and modes do not decide.
        if settings.uid.or(settings.gid).or(settings.dir_mode).is_some() {
            return;
        }
        let credentials = who.credentials();
        let user = User::of(&credentials);
        // Skip callers with a capability, which also works in the store. One whom the mode denies must have one.
        if !credentials.searches_everywhere() && self.stand_in_state.may_search(&user, dir) {
            self.inodes.note_search(dir, user);
        }
    }

    fn judge_walk(&self, who: Caller, asked: RequestKind<'_>, about: About<'_>) -> Verdict {
        if self.disk.opening_store().is_none() {
            return self.judge(who, asked, about);
        }
        if self.retrying.lock().remove(&who.tid) {
            return Verdict::Hold;
        }
        let asked = match calling_thread::purpose(who.tid) {
            Some(Purpose::List) => RequestKind::Readdir,
            Some(Purpose::RemoveDirectory) => RequestKind::Rmdir,
            Some(Purpose::Unlink) => RequestKind::Unlink,
            // The caller's system call is unknown and may be an unlink, so it must wait.
            None if self.subject_in_stand_in(who, about) == Subject::Unseen => return Verdict::Hold,
            Some(Purpose::Other) | None => asked,
        };
        match (self.judge(who, asked, about), about) {
            (Verdict::ServeSuperseded, About::Name(name)) => self
                .supersede_refused_put(who, name)
                .map_or_else(|e| Verdict::Fail(errno(&e)), |()| Verdict::Serve),
            (verdict, _) => verdict,
        }
    }
}
