//! A Container Storage Interface driver for one node: each volume is a tenant of the node's fencefs mount.
//!
//! The driver keeps no database. Volumes are read from the mount and publications from the kernel's mount table, so it can be
//! killed at any point and a repeated call finishes the work. It uses only the mount's public interface.
//!
//! | modules | job (each row imports only from rows below) |
//! |---|---|
//! | `cli` | options and process lifetime |
//! | `server` | the socket, and routing gRPC calls to functions |
//! | `identity`, `controller`, `node`, `repair` | the three CSI services; rebinding after the mount was replaced |
//! | `publication` | making a lost volume again |
//! | `driver` | settings and per-volume locks |
//! | `cache`, `capability` | tenants of the mount; supported access modes |
//! | `bind`, `group`, `parameters` | bind mounts; a pod's `fsGroup`; volume parameters |
//! | `control`, `mount_table`, `volume_id` | the control file; /proc/self/mountinfo; tenant names |
//! | `error` | gRPC statuses |

#![allow(clippy::result_large_err, reason = "every error is a tonic::Status on its way to the caller")]

mod bind;
mod cache;
mod capability;
mod cli;
mod control;
mod controller;
mod driver;
mod error;
mod group;
mod identity;
mod mount_table;
mod node;
mod parameters;
mod publication;
mod repair;
mod server;
mod volume_id;

pub use cli::run;
