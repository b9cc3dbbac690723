//! The kernel's retry of a call that got ESTALE. `table` remembers the threads that retry, `tickets` begins and ends their
//! retries, and `locked_dirs` has the requests that retry so as to wait without a directory's lock. The pure decision is in
//! `writes/ticket.rs`.

pub(super) mod locked_dirs;
pub(super) mod table;
pub(super) mod tickets;
