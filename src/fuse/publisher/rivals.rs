//! Refuses a file that one process writes in parts, through several opens with O_TRUNC.
//!
//! Each such open writes a value of its own, since it may be a whole put. A value with a gap shows that it was only a part.

use super::ValuePublisher;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::os::{self, Attr};

impl ValuePublisher {
    /// Fails if a write at `offset` would leave a gap in a value that has rivals.
    pub(crate) fn refuse_write_of_a_part(&self, writing: &PendingWrite, offset: u64) -> Result<()> {
        if offset == 0 || !has_rivals(writing) || offset <= writing.attr().size_bytes {
            return Ok(());
        }
        let e = written_in_parts_error();
        writing.integrity.mark_failed_with_cause(&e);
        self.fail_staged_rivals(writing, &e);
        Err(e)
    }

    /// Fails if a closed value with rivals is only a part. A part that was published before it becomes a miss.
    pub(super) fn refuse_close_of_a_part(&self, writing: &PendingWrite, attr: &Attr) -> Result<()> {
        if !has_rivals(writing) {
            return Ok(());
        }
        let e = written_in_parts_error();
        let has_failed_as_part =
            writing.integrity.require_no_data_lost().is_err_and(|lost| lost.errno() == e.errno());
        if !has_failed_as_part && !os::has_hole(writing.file.file_after_write_blocking(), attr.size_bytes) {
            return Ok(());
        }
        require_blocking_allowed("deleting a part of a file")?;
        self.fail_staged_rivals(writing, &e);
        let at = writing.target_name();
        let is_rival = |id: &_| writing.state(|write| write.rivals.contains(id));
        if let Some(part) = self.store.child(at.dir, &at.name).filter(is_rival) {
            self.drop_value_unless_kept(&at, part);
        }
        Err(e)
    }

    fn fail_staged_rivals(&self, writing: &PendingWrite, cause: &Error) {
        let at = writing.target_name();
        for other in self.shared.writes.staged_under_name(at.dir, &*at.name) {
            if writing.state(|write| write.rivals.contains(&other.node)) {
                other.integrity.mark_failed_with_cause(cause);
            }
        }
    }
}

fn has_rivals(writing: &PendingWrite) -> bool {
    writing.state(|write| !write.rivals.is_empty())
}

fn written_in_parts_error() -> Error {
    Error::new(Kind::Locked, "a file was written in parts through several opens with O_TRUNC; open it once")
}
