//! Which requests belong to the retry of a system call.
//!
//! After ESTALE, the kernel walks the path again, once for each system call. No request says which call it is part of, and
//! some calls (fstat) are not retried. So the daemon keeps a *ticket* for the thread, and drops it at the first request
//! that the retry would not send.

use super::{EntryName, Flags};
use crate::store::{NOWHERE, NodeId};

/// The kind of a request, other than LOOKUP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Call {
    Open(Flags),
    /// SETATTR, SETXATTR or REMOVEXATTR.
    Change,
    /// GETATTR, GETXATTR, LISTXATTR, READLINK or ACCESS, which the path walk of any call may send.
    Inspect,
    Other,
}

/// How a request has reached its inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Arrival {
    /// The request is not part of a retry.
    First,
    /// Retried without a lookup, so the call names a descriptor (`/dev/fd/N`).
    ByDescriptor,
    /// Retried, and the lookup has led to this inode.
    Found,
    /// Retried, and the lookup has found nothing. A CREATE has filled the negative entry since.
    AfterMiss,
    /// Retried after lookups that have led elsewhere.
    AfterLookup,
}

/// How far the second path walk has come.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Walk {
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
    pub(crate) call: Call,
    inode: NodeId,
    /// The last name of `inode`.
    name: Option<EntryName>,
    has_passed_name: bool,
    walk: Walk,
}

impl Ticket {
    pub(crate) fn new(call: Call, inode: NodeId, name: Option<EntryName>) -> Ticket {
        // An earlier daemon's inode has no known name, so any walk may be its retry.
        Ticket { call, inode, name, has_passed_name: inode == NOWHERE, walk: Walk::NotStarted }
    }

    /// Whether a request about `inode`, last called `name`, can be part of the retry.
    pub(crate) fn covers(&self, call: Call, inode: NodeId, name: Option<&EntryName>) -> bool {
        // A refused `Inspect` may have been this call's permission check. The retry then passes the same name, or none.
        let was_its_walk =
            self.call == Call::Inspect && (self.has_passed_name || self.walk == Walk::NotStarted);
        let is_destination = match &self.walk {
            Walk::NotStarted => inode == self.inode,
            Walk::UnderWay => true,
            Walk::Ended { at, found } => *found == Some(inode) || name == Some(at),
        };
        match call {
            Call::Inspect => true,
            Call::Open(_) | Call::Change => (call == self.call || was_its_walk) && is_destination,
            Call::Other => false,
        }
    }

    /// How a request that the ticket covers has reached `inode`.
    pub(crate) fn arrival(&self, inode: NodeId) -> Arrival {
        match self.walk {
            Walk::NotStarted if inode == self.inode => Arrival::ByDescriptor,
            Walk::NotStarted => Arrival::First,
            Walk::Ended { found: Some(found), .. } if found == inode => Arrival::Found,
            Walk::Ended { found: None, .. } => Arrival::AfterMiss,
            Walk::Ended { .. } | Walk::UnderWay => Arrival::AfterLookup,
        }
    }

    /// The flags of the call, if it is an open whose second walk has not ended.
    pub(crate) fn walking_open(&self) -> Option<Flags> {
        match (self.call, &self.walk) {
            (Call::Open(flags), Walk::NotStarted | Walk::UnderWay) => Some(flags),
            _ => None,
        }
    }

    /// Records a LOOKUP, and returns whether it can be part of the retry. A revalidation may look the last name up twice.
    pub(crate) fn look_up(&mut self, name: &EntryName) -> bool {
        let is_covered = !matches!(&self.walk, Walk::Ended { at, .. } if at != name);
        self.has_passed_name |= self.name.as_ref() == Some(name);
        self.walk = Walk::UnderWay;
        is_covered
    }

    /// Records that a LOOKUP has found a regular file, or nothing.
    pub(crate) fn end_walk(&mut self, at: EntryName, found: Option<NodeId>) {
        self.walk = Walk::Ended { at, found };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERWRITE: Call = Call::Open(Flags(libc::O_WRONLY | libc::O_TRUNC));
    const READ: Call = Call::Open(Flags(libc::O_RDONLY));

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
            ("/dev/fd/N", OVERWRITE, vec![], a, Arrival::ByDescriptor),
            ("by path", OVERWRITE, vec![("a", Some(11))], new_a, Arrival::Found),
            ("revalidated", OVERWRITE, vec![("a", None), ("a", Some(11))], new_a, Arrival::Found),
            ("entry filled in place", OVERWRITE, vec![("a", None)], new_a, Arrival::AfterMiss),
            ("its permission check", Call::Inspect, vec![("a", Some(11))], new_a, Arrival::Found),
            ("fstat, then a cached name", Call::Inspect, vec![], b, Arrival::First),
            ("fstat, then a lookup", Call::Inspect, vec![("b", Some(20))], b, Arrival::First),
            ("a miss, then a cached name", OVERWRITE, vec![("a", None)], b, Arrival::First),
            ("a miss, then a lookup", OVERWRITE, vec![("a", None), ("b", Some(20))], b, Arrival::First),
            ("other flags", READ, vec![("a", None), ("a", Some(11))], new_a, Arrival::First),
        ] {
            let mut ticket = Ticket::new(refused, NodeId(10), Some(name("a")));
            let survives = lookups.into_iter().all(|(at, found)| {
                let is_covered = ticket.look_up(&name(at));
                ticket.end_walk(name(at), found.map(NodeId));
                is_covered
            });
            let is_covered = survives && ticket.covers(OVERWRITE, NodeId(inode), Some(&name(opened)));
            assert_eq!(
                if is_covered { ticket.arrival(NodeId(inode)) } else { Arrival::First },
                arrival,
                "{case}"
            );
            assert!(!ticket.covers(Call::Other, NodeId(inode), None));
        }
    }
}
