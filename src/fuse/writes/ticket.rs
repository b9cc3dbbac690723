//! Decides which requests belong to the kernel's retry of a system call that got ESTALE.
//!
//! After ESTALE, the kernel walks the path again, once for each system call. No request says which call it is part of, and
//! some calls (fstat) are not retried. So the daemon keeps a *ticket* for the thread, and drops it at the first request
//! that the retry would not send.

use super::{EntryName, OpenFileFlags};
use crate::store::{NOWHERE, NodeId};

/// The kind of a request that may be part of a retry after ESTALE. LOOKUP is handled separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RetriedCallKind {
    Open(OpenFileFlags),
    /// SETATTR, SETXATTR or REMOVEXATTR.
    Change,
    /// GETATTR, GETXATTR, LISTXATTR, READLINK or ACCESS, which the path walk of any call may send.
    Inspect,
    Other,
}

/// How a request has reached its inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RetryRouteToInode {
    /// The request is not part of a retry after ESTALE.
    First,
    /// The kernel has retried the call after ESTALE without a lookup, so the call names a descriptor (`/dev/fd/N`).
    ByDescriptor,
    /// The kernel has retried the call after ESTALE, and the retry's lookup has led to this inode.
    Found,
    /// The lookup of the retry after ESTALE has found nothing, but a CREATE has filled the negative entry since.
    AfterMiss,
    /// The kernel has retried the call after ESTALE, and the retry's lookups have led elsewhere.
    AfterLookup,
}

impl RetryRouteToInode {
    /// Whether the kernel would still retry the open after ESTALE.
    pub(crate) fn allows_retry(self) -> bool {
        !matches!(self, RetryRouteToInode::ByDescriptor | RetryRouteToInode::Found)
    }
}

/// How far the kernel has come in walking the path again after ESTALE.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RetryWalkProgress {
    NotStarted,
    UnderWay,
    /// The walk has ended at the name `at`, where it found a regular file or nothing.
    Ended {
        at: EntryName,
        found: Option<NodeId>,
    },
}

/// Remembers a thread's request that was answered with ESTALE, in order to recognise the kernel's retry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Ticket {
    pub(crate) call: RetriedCallKind,
    inode: NodeId,
    /// The last name of `inode`.
    name: Option<EntryName>,
    has_passed_name: bool,
    walk: RetryWalkProgress,
}

impl Ticket {
    pub(crate) fn new(call: RetriedCallKind, inode: NodeId, name: Option<EntryName>) -> Ticket {
        // An earlier daemon's inode (`NOWHERE`) has no known name, so any path lookup may belong to the call's retry.
        Ticket { call, inode, name, has_passed_name: inode == NOWHERE, walk: RetryWalkProgress::NotStarted }
    }

    /// Whether a request about `inode`, last called `name`, can be part of the retry.
    pub(crate) fn matches_request(
        &self,
        call: RetriedCallKind,
        inode: NodeId,
        name: Option<&EntryName>,
    ) -> bool {
        // A read-only request (`Inspect`) that got ESTALE may have been this call's permission check. If so, the retry has
        // looked up that inode's name, or has made no lookup at all.
        let was_its_walk = self.call == RetriedCallKind::Inspect
            && (self.has_passed_name || self.walk == RetryWalkProgress::NotStarted);
        let is_destination = match &self.walk {
            RetryWalkProgress::NotStarted => inode == self.inode,
            RetryWalkProgress::UnderWay => true,
            RetryWalkProgress::Ended { at, found } => *found == Some(inode) || name == Some(at),
        };
        match call {
            RetriedCallKind::Inspect => true,
            RetriedCallKind::Open(_) | RetriedCallKind::Change => {
                (call == self.call || was_its_walk) && is_destination
            }
            RetriedCallKind::Other => false,
        }
    }

    /// How a request that is part of this retry has reached `inode`.
    pub(crate) fn route_to_inode(&self, inode: NodeId) -> RetryRouteToInode {
        match self.walk {
            RetryWalkProgress::NotStarted if inode == self.inode => RetryRouteToInode::ByDescriptor,
            RetryWalkProgress::NotStarted => RetryRouteToInode::First,
            RetryWalkProgress::Ended { found: Some(found), .. } if found == inode => RetryRouteToInode::Found,
            RetryWalkProgress::Ended { found: None, .. } => RetryRouteToInode::AfterMiss,
            RetryWalkProgress::Ended { .. } | RetryWalkProgress::UnderWay => RetryRouteToInode::AfterLookup,
        }
    }

    /// The flags of the retried call, if it is an open whose new path walk has not ended.
    pub(crate) fn open_flags_while_walking_path(&self) -> Option<OpenFileFlags> {
        match (self.call, &self.walk) {
            (RetriedCallKind::Open(flags), RetryWalkProgress::NotStarted | RetryWalkProgress::UnderWay) => {
                Some(flags)
            }
            _ => None,
        }
    }

    /// Records a LOOKUP, and returns whether it can be part of the retry. A revalidation may look the last name up twice.
    pub(crate) fn record_lookup(&mut self, name: &EntryName) -> bool {
        let is_covered = !matches!(&self.walk, RetryWalkProgress::Ended { at, .. } if at != name);
        self.has_passed_name |= self.name.as_ref() == Some(name);
        self.walk = RetryWalkProgress::UnderWay;
        is_covered
    }

    /// Records that a LOOKUP has found a regular file, or nothing.
    pub(crate) fn record_final_lookup_result(&mut self, at: EntryName, found: Option<NodeId>) {
        self.walk = RetryWalkProgress::Ended { at, found };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERWRITE: RetriedCallKind = RetriedCallKind::Open(OpenFileFlags(libc::O_WRONLY | libc::O_TRUNC));
    const READ: RetriedCallKind = RetriedCallKind::Open(OpenFileFlags(libc::O_RDONLY));

    fn name(text: &str) -> EntryName {
        EntryName::new(NodeId(1), text.as_bytes())
    }

    /// ESTALE is returned for inode 10, named `a`. Lookups follow, and then an overwrite of an inode with its name.
    #[test]
    fn a_ticket_serves_only_its_own_call() {
        let a = ("a", 10);
        let new_a = ("a", 11);
        let b = ("b", 20);
        for (case, refused, lookups, (opened, inode), arrival) in [
            ("/dev/fd/N", OVERWRITE, vec![], a, RetryRouteToInode::ByDescriptor),
            ("by path", OVERWRITE, vec![("a", Some(11))], new_a, RetryRouteToInode::Found),
            ("revalidated", OVERWRITE, vec![("a", None), ("a", Some(11))], new_a, RetryRouteToInode::Found),
            ("entry filled in place", OVERWRITE, vec![("a", None)], new_a, RetryRouteToInode::AfterMiss),
            (
                "its permission check",
                RetriedCallKind::Inspect,
                vec![("a", Some(11))],
                new_a,
                RetryRouteToInode::Found,
            ),
            ("fstat, then a cached name", RetriedCallKind::Inspect, vec![], b, RetryRouteToInode::First),
            (
                "fstat, then a lookup",
                RetriedCallKind::Inspect,
                vec![("b", Some(20))],
                b,
                RetryRouteToInode::First,
            ),
            ("a miss, then a cached name", OVERWRITE, vec![("a", None)], b, RetryRouteToInode::First),
            (
                "a miss, then a lookup",
                OVERWRITE,
                vec![("a", None), ("b", Some(20))],
                b,
                RetryRouteToInode::First,
            ),
            ("other flags", READ, vec![("a", None), ("a", Some(11))], new_a, RetryRouteToInode::First),
        ] {
            let mut ticket = Ticket::new(refused, NodeId(10), Some(name("a")));
            let survives = lookups.into_iter().all(|(at, found)| {
                let is_covered = ticket.record_lookup(&name(at));
                ticket.record_final_lookup_result(name(at), found.map(NodeId));
                is_covered
            });
            let is_covered =
                survives && ticket.matches_request(OVERWRITE, NodeId(inode), Some(&name(opened)));
            assert_eq!(
                if is_covered { ticket.route_to_inode(NodeId(inode)) } else { RetryRouteToInode::First },
                arrival,
                "{case}"
            );
            assert!(!ticket.matches_request(RetriedCallKind::Other, NodeId(inode), None));
        }
    }
}
