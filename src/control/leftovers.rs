//! Tells the requester of a removal which files it has left, on whichever host they are.
//!
//! # What a removal has left (docs/reference/formats.md)
//!
//! The reply to `query`, the second reply to `remove-all`, and `fencefs remove-all --json` have the member
//! `quarantined`. It lists the stores that have acknowledged the request, and that keep files from its scope in
//! their [quarantine](../removals.md#foreign-files-in-the-store). Each has these members:
//!
//! - `storage`, `host`: The store's ID, and the name of its host. The host is null outside a fleet.
//! - `files`: The number of files. In a fleet, it is as of the store's latest acknowledgement.
//! - `path`: A shell pattern for these files, relative to the store.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::removals::Removals;
use crate::error::Result;
use crate::format::layout::{DATA, QUARANTINE};
use crate::key::Tenant;
use crate::ledger::Request;
use crate::scope::Scope;

/// The JSON members that list the files which a removal has not deleted. The tenant `viewer` learns only of its own.
pub(crate) fn undeleted_files_reply_fields(
    removals: &Removals,
    request: &Request,
    viewer: Option<&Tenant>,
) -> Result<Map<String, Value>> {
    let store = removals.store();
    let mut stores = match &removals.fleet {
        _ if request.acked.is_empty() => BTreeMap::new(),
        Some(fleet) => fleet.undeleted_files_by_store()?,
        None => {
            BTreeMap::from([(store.storage().identity(), store.remover.count_files_no_removal_deletes()?)])
        }
    };
    stores.retain(|storage, _| request.acked.contains(storage));
    let scope = viewer.cloned().map_or_else(|| request.scope.clone(), Scope::Tenant);
    let path =
        format!("{DATA}/{QUARANTINE}/{}*", scope.tenant().map_or(String::new(), |it| format!("{it}.")));
    let mut quarantined = Vec::new();
    for (storage, left) in &stores {
        if let files @ 1.. = left.quarantined_file_count(&scope) {
            quarantined.push(json!({ "storage": storage, "host": left.host, "files": files, "path": path }));
        }
    }
    let mut members = Map::from_iter([("quarantined".to_owned(), quarantined.into())]);
    let attached = stores.values().filter_map(|left| left.attached).reduce(u64::saturating_add);
    if let Some(entries) = attached.filter(|_| scope == Scope::Global) {
        members.insert("left_alone".into(), entries.into());
    }
    Ok(members)
}
