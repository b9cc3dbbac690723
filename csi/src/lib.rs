//! A Container Storage Interface driver for one node: each volume is a tenant of the node's fencefs mount.
//!
//! The driver keeps no database. It reads volumes from the mount, and where they are published from the kernel's mount
//! table, so it can be killed at any point and a repeated call finishes the work. It uses only the mount's public
//! interface. A shared claim is a tenant of the same name on each node that has served it.
//!
//! | modules | job (each row imports only from rows below) |
//! |---|---|
//! | `cli` | options and process lifetime |
//! | `server` | the socket, and routing gRPC calls to functions |
//! | `identity`, `controller`, `node`, `repair` | the three CSI services; rebinding after the mount was replaced |
//! | `binder` | the PersistentVolumes of shared claims, for the whole cluster |
//! | `shared`, `sub_paths`, `publication` | resizing and clearing shared claims; a pod's `subPath`; making a lost volume again |
//! | `leftovers` | the stores that erasing has missed |
//! | `drive`, `cpu_weight`, `adapters` | the node's drive; the daemon's CPU weight; the engines' init container |
//! | `mirror`, `new_volume` | watched copies of Kubernetes objects; the volume for a shared claim |
//! | `api`, `devices` | the Kubernetes API; blank drives |
//! | `driver`, `objects` | settings and per-volume locks; what is kept of volumes and claims |
//! | `cache`, `capability` | tenants of the mount; supported access modes |
//! | `bind`, `group`, `parameters` | bind mounts; a pod's `fsGroup`; volume parameters |
//! | `control`, `mount_table`, `volume_id` | the control file; /proc/self/mountinfo; tenant names |
//! | `connection`, `ttl` | the HTTP client for the API; the syntax of a time to live |
//! | `error`, `messages` | gRPC statuses; the messages of the CSI specification |
//!
//! It serves Identity, Controller (create, delete, validate, list, capacity) and Node (publish, unpublish, statistics).
//!
//! | status | when |
//! |---|---|
//! | `INVALID_ARGUMENT` | a missing field, a bad setting, or a claim with an unsupported capability |
//! | `NOT_FOUND` | no such volume, or not at that path; deleting or unpublishing a missing volume succeeds |
//! | `ALREADY_EXISTS` | the name or the target is in use with other arguments |
//! | `FAILED_PRECONDITION` | deleting a published volume, or publishing beyond its access mode or capabilities |
//! | `OUT_OF_RANGE` | the size is above the store's quota or below the reserve |
//! | `RESOURCE_EXHAUSTED` | the claim is for another node, or its reserve does not fit |
//! | `ABORTED` | another operation on the volume is in progress |
//! | `UNAVAILABLE` | the mount is missing or dead, or a removal keeps failing; claims can still be unpublished |

mod adapters;
mod api;
mod bind;
mod binder;
mod cache;
mod capability;
mod cli;
mod connection;
mod control;
mod controller;
mod cpu_weight;
mod devices;
mod drive;
mod driver;
mod error;
mod group;
mod identity;
mod leftovers;
mod messages;
mod mirror;
mod mount_table;
mod new_volume;
mod node;
mod objects;
mod parameters;
mod publication;
mod repair;
mod server;
mod shared;
mod sub_paths;
mod ttl;
mod volume_id;

pub use cli::run;
