//! The steps that make up a simulated history. A step names paths rather than nodes, so it stays meaningful when
//! earlier steps are dropped to shorten a failing history.

use std::fmt;

use crate::os::RenameHow;
use crate::scope::Mode;
use crate::store::names::tenants::tenant_limits::TenantLimits;

/// A key of a tenant. The empty key is the tenant's own directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path {
    pub(super) tenant: &'static str,
    pub(super) key: String,
}

impl Path {
    pub(super) fn top(tenant: &'static str) -> Path {
        Path { tenant, key: String::new() }
    }

    pub(super) fn join(&self, name: &str) -> Path {
        let key = if self.key.is_empty() { name.to_owned() } else { format!("{}/{name}", self.key) };
        Path { tenant: self.tenant, key }
    }

    pub(super) fn parent(&self) -> Path {
        Path { tenant: self.tenant, key: self.key.rsplit_once('/').map_or("", |(above, _)| above).to_owned() }
    }

    pub(super) fn name(&self) -> &[u8] {
        self.key.rsplit('/').next().unwrap_or_default().as_bytes()
    }

    /// Whether this is `dir` or below it.
    pub(super) fn is_within(&self, dir: &Path) -> bool {
        let rest = self.key.strip_prefix(&dir.key).filter(|_| self.tenant == dir.tenant);
        rest.is_some_and(|rest| dir.key.is_empty() || rest.is_empty() || rest.starts_with('/'))
    }
}

impl fmt::Debug for Path {
    /// Abbreviates each long name, which consists of one repeated letter, to that letter and the name's length.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |name: &str| match name.len() {
            0..8 => name.escape_debug().to_string(),
            length => format!("{}*{length}", &name[..1]),
        };
        write!(f, "{}:{}", self.tenant, self.key.split('/').map(short).collect::<Vec<_>>().join("/"))
    }
}

/// Describes the bytes to write. No byte is zero, and different tags give different bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Data {
    pub(super) tag: u16,
    pub(super) length: usize,
}

impl Data {
    pub(super) fn bytes(self) -> Vec<u8> {
        let unit = format!("<{}>", self.tag);
        unit.repeat(self.length.div_ceil(unit.len())).as_bytes()[..self.length].to_vec()
    }
}

#[derive(Debug, Clone)]
pub(super) enum Op {
    Put {
        path: Path,
        data: Data,
        pinned: bool,
    },
    Get(Path),
    Edit {
        path: Path,
        offset: usize,
        data: Data,
    },
    Truncate {
        path: Path,
        length: usize,
    },
    Rename {
        from: Path,
        to: Path,
        how: RenameHow,
    },
    Unlink(Path),
    /// A key is listed as superseded, as if it had changed while a stand-in store served, and the store drops its value.
    Supersede(Path),
    MakeDir(Path),
    RemoveDir(Path),
    MakeLink(Path, Data),
    Pin(Path, bool),
    /// Protects a key from eviction until so many [`Op::Wait`] have passed. 0 ends the protection.
    Retain(Path, u32),
    /// Advances the clock by one period, and ends the protection of the keys whose `Retain` deadline has passed.
    Wait,
    /// Gives a key a time to live of its own, or takes it away.
    SetTtl(Path, bool),
    /// Backdates a value beyond every time to live.
    Age(Path),
    /// Creates and writes a value that stays open across other steps.
    Open {
        writer: usize,
        path: Path,
        data: Data,
    },
    /// Like [`Op::Open`], with O_TMPFILE. Its close fails unless it has been named.
    OpenUnnamed {
        writer: usize,
        dir: Path,
        data: Data,
    },
    /// Gives an open value the name that its close publishes, as a link does.
    Name {
        writer: usize,
        path: Path,
    },
    Sync {
        writer: usize,
    },
    Close {
        writer: usize,
    },
    /// Opens a value and keeps it open across other steps: to read it, or with `edits` to write it in place.
    Hold {
        path: Path,
        edits: bool,
    },
    /// Closes the file that has been kept open for longest.
    LetGo,
    /// Each staged file that is open from before the last start grows by this many bytes.
    GrowSurvivors(usize),
    /// The kernel reports a write error for this value's file, and for no other.
    FailFile(Path),
    MakeTenant(&'static str),
    RemoveTenant(&'static str),
    SetLimits(&'static str, TenantLimits),
    /// The declared limits of tenant `b` are tried again, as a background thread does if they did not fit.
    RetryLimits,
    /// Sets whether removals of the tenant keep its directories.
    KeepDirectories(&'static str, bool),
    /// Accepts the removal of one tenant or of all. `at_once` also carries it out.
    Remove {
        tenant: Option<&'static str>,
        mode: Mode,
        at_once: bool,
    },
    /// Carries out the pending removals.
    FinishRemovals,
    CollectTrash,
    Evict {
        to_percent: u8,
    },
    /// One round of the background threads.
    Background,
    /// All faults end, all files are closed, and the background work is finished.
    Rest,
    Restart {
        is_clean: bool,
        runs_fsck: bool,
    },
    /// From now on another program takes every block that becomes free.
    FillDisk,
    FreeDisk,
    /// Another program takes nearly all free space for the duration of the next step.
    Squeeze,
    /// From now on every disk call of this kind fails.
    BreakDisk {
        call: &'static str,
        errno: i32,
    },
    RepairDisk,
    /// The disk loses everything that was not synced, and one sync fails.
    FailSync(AfterFailure),
    /// The host loses its power, and with it all open files and the new values that were not synced.
    CutPower,
}

/// The first action after a failed sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterFailure {
    Recovery,
    Stop,
    Crash,
}

/// An error during one step. Calls of the disk are counted from 0.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Once {
        call: usize,
        errno: i32,
    },
    From {
        call: usize,
        errno: i32,
    },
    /// The process dies before this call, and is started again.
    Crash {
        call: usize,
    },
}

impl Fault {
    /// Returns the same fault with its call number reduced by `calls`, for use after that many calls have already been
    /// made.
    pub(super) fn after(mut self, calls: usize) -> Fault {
        let (Fault::Once { call, .. } | Fault::From { call, .. } | Fault::Crash { call }) = &mut self;
        *call = call.saturating_sub(calls);
        self
    }
}

#[derive(Debug, Clone)]
pub(super) struct Step {
    pub(super) op: Op,
    pub(super) fault: Option<Fault>,
}

impl From<Op> for Step {
    fn from(op: Op) -> Step {
        Step { op, fault: None }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.op)?;
        self.fault.map_or(Ok(()), |fault| write!(f, " with {fault:?}"))
    }
}
