//! The one error type, and the one table from its kind to an errno, a code word and an exit status.
//!
//! Inside the crate errors are typed; the errno exists only at the edge ([`Error::errno`]). "Absent" is not an error:
//! look-ups return `Option`. A message says what was being done, to which object, and what the user can do about it.

use std::borrow::Cow;
use std::fmt;
use std::io;

/// Result of every fallible operation of the crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What went wrong, as far as a caller can act on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The key, directory, tenant or node does not exist (any more).
    NotFound,
    /// The name is taken.
    Exists,
    /// The directory holds entries.
    NotEmpty,
    /// The name is a directory, but the operation needs a value.
    IsDirectory,
    /// The name is a value, but the operation needs a directory.
    NotDirectory,
    /// Malformed input: a bad tenant name, option, command or offset.
    Invalid,
    /// The key, or a component of its path, is longer than the store allows.
    NameTooLong,
    /// The store is at its quota, and eviction cannot free enough space.
    NoSpace,
    /// The tenant is at its quota, and eviction cannot free enough space.
    TenantQuota,
    /// The key's extended attributes have reached their size limit, however much space the disk has.
    AttributesFull,
    /// A removal of this tenant, or of all, is still in progress. Nothing has changed, so the request may be repeated.
    Busy,
    /// The operation would have to block on a thread that must not block (`at_once`). Nothing has changed.
    WouldWait,
    /// What the request refers to is no longer valid, such as a write that was admitted before a removal.
    Stale,
    /// A rename that the mount cannot carry out (EXDEV), such as one into another tenant.
    CrossTenant,
    /// An operation that the filesystem does not offer on this object.
    NotPermitted,
    /// The caller may not do this.
    AccessDenied,
    /// The backing filesystem, kernel or build cannot do this.
    Unsupported,
    /// A record, a format file or the ledger has invalid content.
    Corrupt,
    /// Another process is using the store, the ledger's file or the key.
    Locked,
    /// The extended attribute does not exist.
    NoAttribute,
    /// The buffer offered is too small.
    Range,
    /// The store has more keys than the index can hold.
    TooMany,
    /// A file in a tenant's directory is not proven to belong to that tenant, so the removal deletes nothing.
    UnprovenOwnership,
    /// A removal of everything would leave values that cannot be cleared.
    UnsupportedCleanup,
    /// There is no such tenant.
    UnknownTenant,
    /// The generation is lower than one that the store has already acknowledged for the scope.
    StaleGeneration,
    /// The daemon did not answer in time.
    NoAnswer,
    /// The coordinator does not answer, so it is unknown whether it has carried out the request.
    Unreachable,
    /// The coordinator has refused, or holds invalid data; with the errno to report. The store's disk is not at fault.
    Coordinator(i32),
    /// The disk failed: the operating system's errno.
    Io(i32),
}

/// What has left no room for a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    TenantQuota,
    Reserves,
    Pins,
    Quota,
    Disk,
    StandIn,
}

impl Shortage {
    /// The name of each cause in the status and the metrics, in the order of the variants.
    pub(crate) const WORDS: [&'static str; 6] =
        ["tenant_quota", "reserves", "pins", "quota", "disk", "stand_in"];
}

/// An error: its kind, a sentence for people, and what caused it.
pub struct Error {
    kind: Kind,
    context: Cow<'static, str>,
    source: Option<io::Error>,
    remedy: RetryRemedy,
    is_of_coordinator: bool,
    shortage: Option<Shortage>,
}

/// How a failed request can be retried. It is not part of [`Kind`], since users of the crate match that exhaustively.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryRemedy {
    /// No retry helps: a removal or a daemon restart interrupted the request, or the error is an ordinary one.
    None,
    /// The inode has lost its key, and the path must be looked up again.
    Lookup,
    /// The request lost a race, and can be repeated as it is.
    Repeat,
}

impl Error {
    /// An error of `kind`; `context` is the sentence a person reads.
    pub fn new(kind: Kind, context: impl Into<Cow<'static, str>>) -> Self {
        Error {
            kind,
            context: context.into(),
            source: None,
            remedy: RetryRemedy::None,
            is_of_coordinator: false,
            shortage: None,
        }
    }

    /// ENOENT for a key.
    pub(crate) fn no_key() -> Self {
        Error::new(Kind::NotFound, "no such key")
    }

    /// ESTALE for an inode that has lost its key. The kernel answers it with a fresh lookup of the path.
    pub(crate) fn stale_inode() -> Self {
        Error { remedy: RetryRemedy::Lookup, ..Error::new(Kind::Stale, "no such key any more") }
    }

    /// The error for a request that lost a race and may be repeated. It ends as ESTALE if every repetition loses too.
    pub(crate) fn retryable_after_lost_race() -> Self {
        Error::new(Kind::Stale, "the key was changed at the same moment").marked_as_retryable()
    }

    /// Marks this error as one after which the request can be repeated as it is.
    pub(crate) fn marked_as_retryable(self) -> Self {
        Error { remedy: RetryRemedy::Repeat, ..self }
    }

    /// Marks this error as a refusal or a failure of a fleet's coordinator.
    pub(crate) fn marked_as_coordinator_failure(self) -> Self {
        Error { is_of_coordinator: true, ..self }
    }

    /// Names the cause of a lack of room, where the kind does not tell it.
    pub(crate) fn for_lack_of(self, shortage: Shortage) -> Self {
        Error { shortage: Some(shortage), ..self }
    }

    /// What has left no room, if that is why the operation failed.
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.shortage.or(match self.kind {
            Kind::TenantQuota => Some(Shortage::TenantQuota),
            Kind::NoSpace if self.source.is_none() => Some(Shortage::Quota),
            _ => self.is_full_disk().then_some(Shortage::Disk),
        })
    }

    pub(crate) fn is_coordinator_failure(&self) -> bool {
        self.is_of_coordinator
    }

    pub(crate) fn can_retry_request_unchanged(&self) -> bool {
        self.remedy == RetryRemedy::Repeat
    }

    pub(crate) fn needs_fresh_lookup(&self) -> bool {
        self.remedy == RetryRemedy::Lookup
    }

    /// Wraps an operating system error met while doing `context`.
    pub fn os(context: impl Into<Cow<'static, str>>, source: impl Into<io::Error>) -> Self {
        let source = source.into();
        let kind = kind_of_errno(source.raw_os_error().unwrap_or(libc::EIO));
        Error {
            kind,
            context: context.into(),
            source: Some(source),
            remedy: RetryRemedy::None,
            is_of_coordinator: false,
            shortage: None,
        }
    }

    /// Prefixes the message with `what`, the object concerned, unless the message already contains that text.
    #[must_use]
    pub fn context(self, what: impl fmt::Display) -> Self {
        let what = what.to_string();
        if self.context.contains(&what) {
            return self;
        }
        Error { context: format!("{what}: {}", self.context).into(), ..self }
    }

    /// The operating system's message, without the context, which may name a key.
    pub(crate) fn os_message(&self) -> Option<String> {
        self.source.as_ref().map(io::Error::to_string)
    }

    /// What went wrong.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The errno that a program sees.
    pub fn errno(&self) -> i32 {
        match self.kind {
            Kind::NotFound | Kind::UnknownTenant => libc::ENOENT,
            Kind::Exists => libc::EEXIST,
            Kind::NotEmpty => libc::ENOTEMPTY,
            Kind::IsDirectory => libc::EISDIR,
            Kind::NotDirectory => libc::ENOTDIR,
            Kind::Invalid => libc::EINVAL,
            Kind::NameTooLong => libc::ENAMETOOLONG,
            Kind::NoSpace | Kind::AttributesFull => libc::ENOSPC,
            Kind::TenantQuota => libc::EDQUOT,
            Kind::Busy | Kind::Locked => libc::EBUSY,
            Kind::WouldWait => libc::EAGAIN,
            Kind::Stale | Kind::StaleGeneration => libc::ESTALE,
            Kind::CrossTenant => libc::EXDEV,
            Kind::NotPermitted => libc::EPERM,
            Kind::AccessDenied => libc::EACCES,
            Kind::Unsupported | Kind::UnprovenOwnership | Kind::UnsupportedCleanup => libc::EOPNOTSUPP,
            Kind::Corrupt => libc::EIO,
            Kind::NoAttribute => libc::ENODATA,
            Kind::Range => libc::ERANGE,
            Kind::TooMany => libc::EMFILE,
            Kind::NoAnswer => libc::ETIMEDOUT,
            Kind::Unreachable => libc::EHOSTUNREACH,
            Kind::Io(errno) | Kind::Coordinator(errno) => errno,
        }
    }

    /// Whether the operation failed because a disk, or a quota on that disk, is full.
    pub fn is_full_disk(&self) -> bool {
        matches!(self.kind, Kind::NoSpace | Kind::Io(libc::EDQUOT))
    }

    /// Whether a quota of the store's filesystem has refused the call.
    pub(crate) fn is_filesystem_quota(&self) -> bool {
        self.kind == Kind::Io(libc::EDQUOT)
    }

    /// Whether the cause is a failed or full disk, rather than the request itself.
    pub fn is_of_disk(&self) -> bool {
        match self.kind {
            Kind::Corrupt => true,
            Kind::NoSpace => self.source.is_some(),
            Kind::Io(errno) => DISK_ERRORS.contains(&errno),
            _ => false,
        }
    }

    /// The exit status of a command that fails with this error.
    pub fn exit_status(&self) -> u8 {
        match self.kind {
            Kind::NoAnswer => 3,
            _ => 1,
        }
    }

    /// The errno's name, for instance `"EINVAL"`.
    pub fn errno_name(&self) -> &'static str {
        errno_name(self.errno())
    }

    /// The code word in control replies: the errno's name, or a more specific word for some kinds.
    pub fn code(&self) -> &'static str {
        match self.kind {
            Kind::UnprovenOwnership => "UNSUPPORTED_TENANT_LOCAL_CLEANUP",
            Kind::UnsupportedCleanup => "UNSUPPORTED_LOCAL_CLEANUP",
            Kind::UnknownTenant => "UNKNOWN_TENANT",
            Kind::StaleGeneration => "STALE_GENERATION",
            _ => self.errno_name(),
        }
    }
}

pub(crate) fn invalid(sentence: impl Into<Cow<'static, str>>) -> Error {
    Error::new(Kind::Invalid, sentence)
}

/// The errnos with which a disk, or the filesystem on it, reports a fault.
const DISK_ERRORS: [i32; 7] =
    [libc::EIO, libc::EROFS, libc::EDQUOT, libc::ENODEV, libc::EUCLEAN, libc::ESHUTDOWN, libc::EREMOTEIO];

fn kind_of_errno(errno: i32) -> Kind {
    match errno {
        libc::ENOENT => Kind::NotFound,
        libc::EEXIST => Kind::Exists,
        libc::ENOTEMPTY => Kind::NotEmpty,
        libc::EISDIR => Kind::IsDirectory,
        libc::ENOTDIR => Kind::NotDirectory,
        libc::ENOSPC => Kind::NoSpace,
        libc::EOPNOTSUPP => Kind::Unsupported,
        libc::ENODATA => Kind::NoAttribute,
        libc::EACCES => Kind::AccessDenied,
        libc::ENAMETOOLONG => Kind::NameTooLong,
        libc::ERANGE => Kind::Range,
        other => Kind::Io(other),
    }
}

/// The name of an errno that fencefs itself answers with; `"EIO"` for the rest.
pub fn errno_name(errno: i32) -> &'static str {
    match errno {
        libc::ENOENT => "ENOENT",
        libc::EEXIST => "EEXIST",
        libc::ENOTEMPTY => "ENOTEMPTY",
        libc::EISDIR => "EISDIR",
        libc::ENOTDIR => "ENOTDIR",
        libc::EINVAL => "EINVAL",
        libc::ENAMETOOLONG => "ENAMETOOLONG",
        libc::ENOSPC => "ENOSPC",
        libc::EDQUOT => "EDQUOT",
        libc::EBUSY => "EBUSY",
        libc::ESTALE => "ESTALE",
        libc::EXDEV => "EXDEV",
        libc::EPERM => "EPERM",
        libc::EACCES => "EACCES",
        libc::EOPNOTSUPP => "EOPNOTSUPP",
        libc::ENODATA => "ENODATA",
        libc::ERANGE => "ERANGE",
        libc::EMFILE => "EMFILE",
        libc::ENFILE => "ENFILE",
        libc::ETIMEDOUT => "ETIMEDOUT",
        libc::EHOSTUNREACH => "EHOSTUNREACH",
        libc::ENOTCONN => "ENOTCONN",
        libc::ECONNABORTED => "ECONNABORTED",
        libc::ECANCELED => "ECANCELED",
        libc::E2BIG => "E2BIG",
        libc::EROFS => "EROFS",
        libc::ENODEV => "ENODEV",
        _ => "EIO",
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Some(source) => write!(f, "{}: {}", self.context, source),
            None => f.write_str(&self.context),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|e| e as _)
    }
}

/// Asserts that a call has failed with a message that contains `words`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_refused<T>(result: std::result::Result<T, impl fmt::Display>, words: &str) {
    let Err(e) = result else { panic!("the call succeeded, and should have failed with {words:?}") };
    assert!(e.to_string().contains(words), "the error lacks {words:?}: {e}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_is_not_said_twice() {
        let e = || Error::new(Kind::Invalid, "cannot open /s/data/x");
        assert_eq!(e().context("data/x").to_string(), "cannot open /s/data/x");
        assert_eq!(e().context("tenant a").to_string(), "tenant a: cannot open /s/data/x");
    }

    #[test]
    fn os_errors_keep_their_errno() {
        for errno in
            [libc::ENOENT, libc::EEXIST, libc::ENOSPC, libc::EIO, libc::EROFS, libc::ENOTEMPTY, libc::ERANGE]
        {
            let e = Error::os("reading x", io::Error::from_raw_os_error(errno));
            assert_eq!(e.errno(), errno);
            assert_eq!(e.code(), errno_name(errno));
            assert!(e.to_string().starts_with("reading x: "));
        }
    }
}
