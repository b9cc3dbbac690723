//! FSYNC, and writes that ask for one (O_SYNC, O_DSYNC).

use std::sync::Arc;
use std::time::Duration;

use fuser::FileHandle;

use super::table::Handle;
use crate::error::Result;
use crate::fuse::Fs;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::kernel_cache::Stale;
use crate::os;

/// How long an FSYNC that has published waits for the kernel to forget the entry. The close waits for the rest.
const FORGET_WAIT: Duration = Duration::from_millis(50);

impl Fs {
    /// Syncs an open file beside the event loop, and tells `reply` how that went.
    pub(in crate::fuse) fn fsync<Reply>(self: &Arc<Self>, fh: FileHandle, data_only: bool, reply: Reply)
    where
        Reply: FnOnce(Result<()>) + Send + 'static,
    {
        let handle = match self.handle(fh).and_then(|handle| self.keeps(&handle).map(|()| handle)) {
            Ok(handle) => handle,
            Err(e) => return reply(Err(e)),
        };
        let run = move |fs: &Arc<Fs>, _: &Reply, []: [&[u8]; 0]| fs.sync_handle(&handle, data_only);
        let answer = |fs: &Arc<Fs>, reply: Reply, done: Result<Stale>| match done {
            Ok(stale) => fs.after_forgetting_or(FORGET_WAIT, stale, move || reply(Ok(()))),
            Err(e) => reply(Err(e)),
        };
        self.change(Vec::new(), [], Change { waits: true, place: FirstTry::Beside, reply, run, answer });
    }

    fn sync_handle(&self, handle: &Handle, data_only: bool) -> Result<Stale> {
        let Some(writing) = &handle.writing else {
            // Another descriptor of a value that is lost, as `sync /dev/fd/3` opens it.
            handle.open.writing.as_ref().map_or(Ok(()), |made| made.staged.lock().is_whole())?;
            return self.store.sync_value(handle.open.node, &handle.file, data_only).map(|()| None);
        };
        let (mut stale, is_new) = (None, writing.is_published_by_sync());
        if is_new {
            writing.staged.lock().write_out()?;
            writing.staged.lock().is_whole()?;
            stale = self.publish(writing, true)?;
        } else {
            writing.note_synced();
        }
        // Its lock waits for a publication that is under way, which may not know of this sync.
        if writing.staged.lock().is_published() {
            // Its new name counts as well.
            self.store.sync_value(writing.node, &handle.file, data_only && !is_new)?;
        } else {
            // An overwrite has no name yet that could outlast anything: its publication waits for the disk.
            os::write_out(&*handle.file)?;
        }
        writing.staged.lock().is_whole()?;
        Ok(stale)
    }
}
