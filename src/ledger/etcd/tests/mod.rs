//! Tests of the etcd client, and of the situations that only a fleet's ledger can meet.

mod absence;
mod between;
mod client;
mod copies;
mod deleted_tenants;
mod neighbours;
mod retirement;
mod shared;
