//! The daemon's life: starts, hand-overs, crashes, and the store that it finds.

mod at_rest;
mod awake;
mod busy_hand_over;
mod caller;
mod cases;
mod container;
mod disk_faults;
mod event_loops;
mod fsck;
mod idmap;
#[cfg(feature = "failpoints")]
mod inherited;
mod kept_quota;
mod logs;
mod min_free;
#[cfg(feature = "failpoints")]
mod old_kernel;
mod older_supervisors;
mod ordinary_user;
mod pid_namespace;
mod prefetch;
mod recovery;
mod reload;
mod store_dir;
mod succession;
pub(crate) mod supervise;
mod survivors;
mod takeover;
pub(crate) mod tenants;
mod unanswered;
mod underlay;
mod upgrade;
mod watchdog;
