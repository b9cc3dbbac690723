//! Decides who sees a staged file, and what an open gets.
//!
//! # Who sees a new file
//!
//! Before a new file is published, stat and readdir find it for these processes:
//!
//! - A process that has opened it. Only the thread that did so can read it by its name, unless the file was
//!   created with O_EXCL or is a pool.
//! - A command that the writer or its child started with the file's name as an argument, if the file was
//!   created with O_EXCL. `cat tmp123` and `--file=tmp123` count, but `-ftmp123` does not. The command can
//!   read the file, and its readdir finds the file after a stat. Other children cannot read it, since they
//!   may be workers that must not read half a value.
//! - Any process, while the file is empty, if it was created with O_EXCL or the mount has an on-access
//!   virus scanner. An open for reading fails with ENOENT.
//! - Any process, once the opener has closed the file and another descriptor still holds it. An open for reading
//!   fails with ENOENT, but a rename publishes the value.
//!
//! A process that can see the file can also unlink it. A process that can read the file can also rename it.
//!
//! # Several writers of one key
//!
//! An open without O_TRUNC shares a value that its own process is writing. In another process it does so only for a new key,
//! and only with O_CREAT. The separate staged values of one key differ only in their content. The first writer is their
//! owner, and a rename applies to all of them.
//!
//! # Pool files (docs/reference/writing.md)
//!
//! A *pool* is a new file that is open for reading and writing, and to which ftruncate or fallocate
//! has given at least 1 MiB.
//! Like any new file, it is hidden from other processes until it is closed or synced.
//! So an engine that replaces a running one gets ENOENT when it unlinks the pool.
//! Its next create with O_EXCL still succeeds, and gives it a separate file.
//! If the daemon may not trace the engine, as without root on Ubuntu, that create succeeds even without the unlink.
//!
//! # Clients outside the daemon's PID namespace (docs/reference/writing.md)
//!
//! The daemon [cannot tell such clients apart](../containers.md#without-the-hosts-pid-namespace), so
//! these rules apply to them:
//!
//! - Until a new file is published, an open for reading fails with ENOENT, even for the writer.
//!   But all such clients see its name, and can rename, change and unlink it.
//! - A new file can be opened while it is empty, and the reader then sees it grow.
//! - If a key is renamed while its overwrite is open, the rename publishes the new content only after an fsync.
//! - If the writer of an overwrite opens the file again, as by `/dev/stdout`, the descriptor that is closed last wins.
//! - During an overwrite, fstat shows the old length, which misleads `dd conv=sparse`.
//! - An overwrite can wait up to 1 s for the readers of the old value.
//!   If one remains, an overwrite with O_RDWR fails with EBUSY.
//!   Without passthrough, any other overwrite goes on, and a reader that has mapped the file gets SIGBUS.

use super::OpenFileFlags;
use super::state::{FirstOpenIntent, TmpfileOrigin, TruncationTarget, WritePhase, WriteState};
use super::ticket::RetryRouteToInode;
use crate::key::is_temporary_name;
use crate::os::process::Process;
use crate::store::NodeId;

/// The greatest length of a value that may be a pid file: enough for a process id, a host name and a time.
pub(crate) const MAX_PID_FILE_BYTES: u64 = 512;
/// The least length of a pool file, in which an engine keeps its whole cache. A memory-mapped lock file is shorter.
const MIN_CACHE_POOL_FILE_BYTES: u64 = 1 << 20;

/// How a calling process is related to the processes that opened a written file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RelationToWriter {
    Opener,
    /// An opener started the caller with the file's name as an argument.
    GivenName,
    /// A child of an opener, or a child's child.
    Descendant,
    Stranger,
    /// The caller is in a foreign PID namespace, so the daemon cannot identify it.
    Unknown,
}

/// The relation of a process to a write. `None` if that depends on the process's ancestors, which are costly to read.
pub(crate) fn relation_to_writer_ignoring_ancestors(
    write: &WriteState,
    process: Process,
) -> Option<RelationToWriter> {
    match () {
        () if process == Process::UNKNOWN => Some(RelationToWriter::Unknown),
        () if write.is_opener(process) => Some(RelationToWriter::Opener),
        () if process.is_among(&write.readers) => Some(RelationToWriter::GivenName),
        () => (!write.is_read_write && write.intent != FirstOpenIntent::Exclusive)
            .then_some(RelationToWriter::Stranger),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StagedFileVisibility {
    Hidden,
    /// stat and readdir find the file, but it cannot be read.
    NameOnly,
    Readable,
}

/// How much a caller sees of an unpublished new file. The module's comment has the rules.
pub(crate) fn visibility(write: &WriteState, who: RelationToWriter, is_empty: bool) -> StagedFileVisibility {
    match who {
        RelationToWriter::Opener | RelationToWriter::GivenName => StagedFileVisibility::Readable,
        // Unknown callers count as one process, since the writer among them must be able to rename its file.
        RelationToWriter::Unknown if write.openers.contains(&Process::UNKNOWN) => {
            StagedFileVisibility::Readable
        }
        RelationToWriter::Descendant if write.is_read_write && is_empty => StagedFileVisibility::Readable,
        // Show the name: the creator waits for a virus scanner's lookup, and holds the lock that a miss would need.
        _ if (write.intent == FirstOpenIntent::Exclusive || write.is_scanned) && is_empty => {
            StagedFileVisibility::NameOnly
        }
        _ if write.shows_name_while_held() => StagedFileVisibility::NameOnly,
        _ => StagedFileVisibility::Hidden,
    }
}

/// Whether a staged file is an engine's cache pool: it is open for reading too, and was given a large length in advance.
pub(crate) fn is_presized_read_write_file(write: &WriteState) -> bool {
    write.is_read_write && write.sized_bytes >= MIN_CACHE_POOL_FILE_BYTES
}

/// Whether a staged file makes a create with O_EXCL fail. Even a hidden file does, since it may be a lock with content, as
/// git's are. The exception is an engine's hidden cache file (a pool) that the engine's successor has tried to unlink.
pub(crate) fn fails_exclusive_create(write: &WriteState, seen: StagedFileVisibility) -> bool {
    seen != StagedFileVisibility::Hidden || !write.is_unlink_attempted
}

/// Whether a new file outside `by-key` is taken for a temporary file. O_EXCL is no sign: LMCache opens `KEY.tmp` without it.
pub(crate) fn looks_like_temporary_file(name: &[u8], flags: OpenFileFlags) -> bool {
    flags.writes() && !flags.reads() && is_temporary_name(name)
}

/// Whether a value must fail at its write if it cannot be stored. Shells ignore the result of close(2), but not that of the
/// rename or the link which a temporary file needs.
pub(crate) fn is_close_maybe_unchecked(write: &WriteState) -> bool {
    let is_overwrite = write.inode.overwritten_node().is_some();
    write.is_staged_under_name()
        && (is_overwrite || !write.is_read_write && !is_temporary_name(&write.name.name))
}

/// What an open of a staged file gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StagedOpenVerdict {
    /// The open shares the value that is already being written, instead of starting a new value.
    Join,
    /// The open stages a separate value but shares the inode, since the file may be a lock file.
    StageOnInode,
    /// The open gets a separate staged value, on a new inode.
    StageApart,
    /// ESTALE, so that the kernel walks the path again.
    Retry,
    /// The open fails with ENOENT.
    Miss,
}

/// Whether a file is written to become a key's value. One made with O_EXCL, as by mkstemp(3), is its maker's to open again.
fn is_put(write: &WriteState) -> bool {
    write.intent == FirstOpenIntent::Plain && !write.is_unnamed()
}

/// Decides how to serve a CREATE without O_EXCL of a key that is being created. Each O_TRUNC writes a value of its own.
pub(crate) fn decide_concurrent_create(
    write: &WriteState,
    flags: OpenFileFlags,
    who: RelationToWriter,
    may_be_pid_file: bool,
) -> StagedOpenVerdict {
    if write.intent == FirstOpenIntent::Lock && flags.writes() {
        StagedOpenVerdict::StageOnInode
    } else if !flags.truncates() || who == RelationToWriter::Opener && !is_put(write) {
        StagedOpenVerdict::Join
    } else if flags.writes() && may_be_pid_file {
        StagedOpenVerdict::StageOnInode
    } else {
        StagedOpenVerdict::StageApart
    }
}

/// The greatest length of another writer's value on an inode that an open shares although no lock is seen. A writer that
/// can map the file would see the other's data there.
pub(crate) fn most_bytes_on_shared_inode(flags: OpenFileFlags) -> u64 {
    if flags.reads() { 0 } else { MAX_PID_FILE_BYTES }
}

/// What the rules need to know about one more open of a file that is being written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StagedFileOpenFacts {
    pub(crate) flags: OpenFileFlags,
    pub(crate) process: Process,
    pub(crate) thread: u32,
}

/// A yes-or-no rule about an open of a file that is being written.
pub(crate) type StagedOpenPredicate = fn(&WriteState, StagedFileOpenFacts) -> bool;

/// Decides an OPEN of a staged file's inode. The OPEN does not prove that the caller may see the file, since CREATE fills a
/// negative entry while other path walks pass it. A retry after ESTALE tells such a walk from a reopened descriptor.
pub(crate) fn decide_open_of_staged_file(
    write: &WriteState,
    flags: OpenFileFlags,
    who: RelationToWriter,
    arrival: RetryRouteToInode,
    is_empty: bool,
) -> StagedOpenVerdict {
    if write.is_unnamed() {
        // Only a descriptor leads to an O_TMPFILE file.
        return StagedOpenVerdict::Join;
    }
    let as_create = match decide_concurrent_create(write, flags, who, is_empty) {
        StagedOpenVerdict::Join => StagedOpenVerdict::Join,
        // An OPEN cannot answer with another inode.
        _ => StagedOpenVerdict::StageOnInode,
    };
    if who == RelationToWriter::Unknown {
        return if flags.writes() || is_empty { as_create } else { StagedOpenVerdict::Miss };
    }
    let is_another_put = flags.writes() && flags.truncates() && is_put(write);
    if visibility(write, who, is_empty) == StagedFileVisibility::Readable && !is_another_put
        || arrival == RetryRouteToInode::ByDescriptor
    {
        return StagedOpenVerdict::Join;
    }
    let saw_name_only = write.intent == FirstOpenIntent::Exclusive && who == RelationToWriter::Stranger;
    match (arrival == RetryRouteToInode::Found, flags.writes()) {
        (true, true) => as_create,
        (false, true) if saw_name_only && is_empty => as_create,
        (true, false) => StagedOpenVerdict::Miss,
        (false, false) if saw_name_only => StagedOpenVerdict::Miss,
        (false, _) => StagedOpenVerdict::Retry,
    }
}

/// Whether an open would let another thread of the writer read half a value by its name. A pool is no value.
pub(crate) fn is_read_by_other_thread(write: &WriteState, open: StagedFileOpenFacts) -> bool {
    let is_value = is_put(write) && !is_presized_read_write_file(write);
    is_value && !open.flags.writes() && write.is_opener(open.process) && open.thread != write.thread
}

/// Whether `process` may link an O_TMPFILE file by the batch ioctl. It must have made the file, with the same user and
/// directory (`origin`) as the ioctl's own file. In a foreign PID namespace, only the user and the directory decide.
pub(crate) fn may_link_tmpfile_by_ioctl(
    write: &WriteState,
    origin: Option<TmpfileOrigin>,
    process: Process,
) -> bool {
    origin.is_some()
        && write.origin == origin
        && write.openers.first().is_some_and(|maker| maker.is_same_process_as(process))
}

/// Whether a reader may open an inode that is still open but has lost its key. A discarded value is incomplete, so it may
/// be reached only through a descriptor or by the lookup of the caller's own retry.
pub(crate) fn may_read_unlinked(arrival: RetryRouteToInode, is_whole: bool) -> bool {
    matches!(arrival, RetryRouteToInode::ByDescriptor | RetryRouteToInode::Found)
        || arrival != RetryRouteToInode::First && is_whole
}

/// Whether a reader that opens a replaced inode, which nobody has open, gets the key's current value. It does if the kernel
/// cannot retry the open again: it came by an O_PATH descriptor, or through a negative entry that a CREATE has filled.
pub(crate) fn stale_inode_open_gets_current_value(arrival: RetryRouteToInode) -> bool {
    matches!(arrival, RetryRouteToInode::ByDescriptor | RetryRouteToInode::AfterMiss)
}

/// Whether another open of a key gets the overwrite that the caller's process has staged.
pub(crate) fn open_joins_staged_overwrite(write: &WriteState, open: StagedFileOpenFacts) -> bool {
    write.phase == WritePhase::Staged
        && write.is_open()
        && write.is_opener(open.process)
        && open.flags.writes()
        && !open.flags.truncates()
}

/// Whether reopening a descriptor of the old inode gives this overwrite. An unlinked overwrite of an empty file does not
/// count: the reopen gets that old file, which other descriptors may read (`exec 3>$t 4<$t; rm $t`).
pub(crate) fn reopen_of_old_inode_gets_this_write(write: &WriteState) -> bool {
    write.uses_old_values_inode()
        && (write.phase != WritePhase::Discarded || write.truncation != TruncationTarget::OfNothing)
}

/// Whether a rename first publishes an overwrite of its source, so the new name does not get the old bytes. The value must
/// be the caller's, be closed, or be synced if the caller is unknown. A lock file (old and new value empty) must keep its inode.
pub(crate) fn rename_publishes_overwrite(
    write: &WriteState,
    who: RelationToWriter,
    is_lock_file: bool,
) -> bool {
    let is_writer = who == RelationToWriter::Opener
        || who == RelationToWriter::Unknown && write.is_synced
        || write.shows_name_while_held();
    write.phase == WritePhase::Staged && is_writer && !is_lock_file
}

/// Whether an empty staged value is dropped in favour of `value`, which the key has at the last close. This imitates ext4,
/// where O_TRUNC takes effect at the open, so that data which others write afterwards stays.
pub(crate) fn empty_write_yields_to_value(write: &WriteState, value: NodeId) -> bool {
    match write.truncation {
        TruncationTarget::OfNothing => true,
        TruncationTarget::Of(old) => old != value,
        TruncationTarget::OfAnyValue => false,
    }
}

/// Whether a reader's open should wait for an overwrite on the same inode, whose length would cut the reader's map,
/// sendfile(2) and copy_file_range(2) short. A caller in a foreign PID namespace may be the writer, so never waits.
pub(crate) fn reader_must_wait_for_overwrite(
    write: &WriteState,
    thread: u32,
    arrival: RetryRouteToInode,
) -> bool {
    let is_another = thread != write.thread && thread != 0 && write.thread != 0;
    write.uses_old_values_inode() && write.is_staged() && is_another && arrival == RetryRouteToInode::First
}

/// Whether an overwriter that shares the old inode could map the old value. With passthrough, a map shows the backing file.
pub(crate) fn writer_could_mmap_old_value(
    flags: OpenFileFlags,
    is_passed_through: bool,
    old_bytes: u64,
) -> bool {
    flags.is_read_write() && is_passed_through && old_bytes > 0
}

/// The facts of an O_TRUNC open of a published key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverwriteOpenFacts {
    pub(crate) flags: OpenFileFlags,
    pub(crate) arrival: RetryRouteToInode,
    pub(crate) via: OverwriteRequestKind,
    /// The length of the old value, or of a value that is staged on its inode and mapped.
    pub(crate) old_bytes: u64,
    /// Readers of the inode use the page cache.
    pub(crate) is_cached: bool,
    /// The inode is open for reading, and nobody else overwrites it.
    pub(crate) is_only_read: bool,
    /// The opened inode has already lost its key to a newer value, which is the one to overwrite.
    pub(crate) is_replaced: bool,
    /// The caller has a descriptor that writes this inode, and may be opening that again.
    pub(crate) may_reopen: bool,
}

/// How an overwrite was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OverwriteRequestKind {
    /// CREATE, whose answer can name another inode.
    Create,
    Open,
    /// OPEN from a foreign PID namespace, where a retry cannot be matched to its thread.
    AnonymousOpen,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OverwriteInodeChoice {
    OwnInode,
    /// The kernel retries only once, so the new inode is reserved before ESTALE is returned.
    RetryToOwnInode,
    Retry,
    ShareInode,
    /// The kernel will cut the page cache of the inode, or would map its backing file, so its readers must finish first.
    ShareInodeAfterReaders,
}

/// Chooses the old inode or a new one for an overwrite. O_TRUNC empties an inode, so only lock files prefer the old one.
pub(crate) fn choose_overwrite_inode(facts: OverwriteOpenFacts) -> OverwriteInodeChoice {
    let OverwriteOpenFacts {
        flags,
        arrival,
        via,
        old_bytes,
        is_cached,
        is_only_read,
        is_replaced,
        may_reopen,
    } = facts;
    let may_be_pid_file = old_bytes <= MAX_PID_FILE_BYTES
        && !(flags.is_read_write() || is_cached || is_only_read || is_replaced);
    let needs_inode = old_bytes > 0 && !may_be_pid_file;
    let can_retry = arrival.allows_retry();
    let has_no_inode = arrival == RetryRouteToInode::Found || via == OverwriteRequestKind::AnonymousOpen;
    match via {
        OverwriteRequestKind::Create if needs_inode => OverwriteInodeChoice::OwnInode,
        OverwriteRequestKind::Open if needs_inode && can_retry => OverwriteInodeChoice::RetryToOwnInode,
        _ if may_reopen || is_replaced && can_retry => OverwriteInodeChoice::Retry,
        _ if has_no_inode && old_bytes > 0 && (is_cached || flags.is_read_write()) => {
            OverwriteInodeChoice::ShareInodeAfterReaders
        }
        _ => OverwriteInodeChoice::ShareInode,
    }
}

#[cfg(test)]
mod tests {
    use libc::{O_APPEND, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

    use super::RelationToWriter::{Descendant, GivenName, Opener, Stranger, Unknown};
    use super::StagedFileVisibility::{Hidden, NameOnly, Readable};
    use super::*;
    use crate::fuse::writes::state::tests::{OPENER, OTHER, created};

    const FLAGS: [i32; 7] = [
        O_RDONLY,
        O_WRONLY,
        O_RDWR,
        O_WRONLY | O_TRUNC,
        O_RDWR | O_TRUNC,
        O_WRONLY | O_EXCL,
        O_RDWR | O_EXCL,
    ];
    const ARRIVALS: [RetryRouteToInode; 5] = [
        RetryRouteToInode::First,
        RetryRouteToInode::ByDescriptor,
        RetryRouteToInode::AfterLookup,
        RetryRouteToInode::Found,
        RetryRouteToInode::AfterMiss,
    ];

    #[test]
    fn who_sees_a_new_file() {
        for (flags, who, when_empty, with_data) in [
            (O_WRONLY, Opener, Readable, Readable),
            (O_RDWR | O_EXCL, GivenName, Readable, Readable),
            (O_RDWR, Descendant, Readable, Hidden),
            (O_WRONLY, Descendant, Hidden, Hidden),
            (O_WRONLY | O_EXCL, Stranger, NameOnly, Hidden),
            (O_RDWR, Stranger, Hidden, Hidden),
            (O_RDWR, Unknown, Hidden, Hidden),
        ] {
            let seen = [true, false].map(|is_empty| visibility(&created(flags), who, is_empty));
            assert_eq!(seen, [when_empty, with_data], "{flags:o}, {who:?}");
        }
    }

    #[test]
    fn several_writers_of_one_key() {
        for (flags, who, when_empty, with_data) in [
            (O_WRONLY | O_TRUNC, Opener, StagedOpenVerdict::StageOnInode, StagedOpenVerdict::StageApart),
            (O_WRONLY | O_APPEND, Stranger, StagedOpenVerdict::Join, StagedOpenVerdict::Join),
            (O_RDWR | O_TRUNC, Stranger, StagedOpenVerdict::StageOnInode, StagedOpenVerdict::StageApart),
            (O_WRONLY | O_TRUNC, Stranger, StagedOpenVerdict::StageOnInode, StagedOpenVerdict::StageApart),
        ] {
            let got = [true, false].map(|is_empty| {
                decide_concurrent_create(&created(O_WRONLY), OpenFileFlags(flags), who, is_empty)
            });
            assert_eq!(got, [when_empty, with_data], "{flags:o}, {who:?}");
        }
    }

    #[test]
    fn in_every_case_an_open_by_path_keeps_staged_data_from_other_processes() {
        for (first, flags) in
            FLAGS[1..].iter().flat_map(|first| FLAGS.map(|flags| (*first, OpenFileFlags(flags))))
        {
            for (who, arrival) in
                [Descendant, Stranger, Unknown].iter().flat_map(|w| ARRIVALS.map(|a| (*w, a)))
            {
                let verdict = decide_open_of_staged_file(&created(first), flags, who, arrival, false);
                let case = format!("{first:o}, {flags:?}, {who:?}, {arrival:?}: {verdict:?}");
                let has_retried =
                    matches!(arrival, RetryRouteToInode::ByDescriptor | RetryRouteToInode::Found);
                assert!(verdict != StagedOpenVerdict::Retry || !has_retried, "{case}");
                let appends = flags.writes() && !flags.truncates();
                assert!(
                    verdict != StagedOpenVerdict::Join
                        || appends
                        || arrival == RetryRouteToInode::ByDescriptor,
                    "{case}"
                );
            }
        }
    }

    #[test]
    fn a_writer_truncates_its_own_file_only_through_a_descriptor_or_if_it_is_exclusive() {
        for (first, arrival, verdict) in [
            (O_WRONLY, RetryRouteToInode::First, StagedOpenVerdict::Retry),
            (O_RDWR, RetryRouteToInode::Found, StagedOpenVerdict::StageOnInode),
            (O_WRONLY, RetryRouteToInode::ByDescriptor, StagedOpenVerdict::Join),
            (O_RDWR | O_EXCL, RetryRouteToInode::First, StagedOpenVerdict::Join),
        ] {
            let second = OpenFileFlags(O_WRONLY | O_TRUNC);
            let got = decide_open_of_staged_file(&created(first), second, Opener, arrival, true);
            assert_eq!(got, verdict, "{first:o}, {arrival:?}");
        }
    }

    #[test]
    fn an_empty_value_replaces_only_what_its_writer_has_truncated() {
        for (truncation, yields) in [
            (TruncationTarget::OfNothing, true),
            (TruncationTarget::Of(NodeId(4)), true),
            (TruncationTarget::Of(NodeId(5)), false),
            (TruncationTarget::OfAnyValue, false),
        ] {
            let mut write = created(O_WRONLY);
            write.truncation = truncation;
            assert_eq!(empty_write_yields_to_value(&write, NodeId(5)), yields, "{truncation:?}");
        }
    }

    #[test]
    fn whose_rename_publishes_an_overwrite() {
        for (who, is_synced, is_lock_file, publishes) in [
            (Opener, false, false, true),
            (Opener, true, true, false),
            (Descendant, true, false, false),
            (Stranger, true, false, false),
            (Unknown, false, false, false),
            (Unknown, true, false, true),
        ] {
            let mut write = created(O_WRONLY);
            write.is_synced = is_synced;
            assert_eq!(
                rename_publishes_overwrite(&write, who, is_lock_file),
                publishes,
                "{who:?}, {is_synced}"
            );
        }
    }

    #[test]
    fn an_overwriter_joins_its_own_value() {
        for (flags, process, thread, joins) in [
            (O_WRONLY | O_TRUNC, OPENER, 1, false),
            (O_RDWR, OPENER, 7, true),
            (O_RDONLY, OPENER, 1, false),
            (O_WRONLY, OTHER, 2, false),
        ] {
            let open = StagedFileOpenFacts { flags: OpenFileFlags(flags), process, thread };
            assert_eq!(open_joins_staged_overwrite(&created(O_WRONLY), open), joins, "{flags:o}");
        }
    }

    #[test]
    fn in_every_case_a_first_open_leaves_the_inode_of_a_value_to_its_readers() {
        for (bits, old_bytes) in (0..32).flat_map(|bits| [0, 512, 513].map(|bytes| (bits, bytes))) {
            let [is_cached, is_only_read, is_replaced, may_reopen, maps] =
                [1, 2, 4, 8, 16].map(|b| bits & b != 0);
            let flags = OpenFileFlags(O_TRUNC | if maps { O_RDWR } else { O_WRONLY });
            let arrival = RetryRouteToInode::First;
            let via = OverwriteRequestKind::Open;
            let facts = OverwriteOpenFacts {
                flags,
                arrival,
                via,
                old_bytes,
                is_cached,
                is_only_read,
                is_replaced,
                may_reopen,
            };
            let is_pid_file = old_bytes == 512 && !(is_cached || is_only_read || is_replaced || maps);
            let needs_inode = old_bytes > 0 && !is_pid_file;
            assert_eq!(
                choose_overwrite_inode(facts) == OverwriteInodeChoice::RetryToOwnInode,
                needs_inode,
                "{facts:?}"
            );
            let created =
                choose_overwrite_inode(OverwriteOpenFacts { via: OverwriteRequestKind::Create, ..facts });
            assert_eq!(created == OverwriteInodeChoice::OwnInode, needs_inode, "{facts:?}");
            let retried = choose_overwrite_inode(OverwriteOpenFacts {
                arrival: RetryRouteToInode::Found,
                may_reopen: false,
                ..facts
            });
            let waits = retried == OverwriteInodeChoice::ShareInodeAfterReaders;
            assert!(
                waits == ((is_cached || maps) && old_bytes > 0)
                    && (waits || retried == OverwriteInodeChoice::ShareInode)
            );
        }
    }
}
