//! Carries out the commands of the control file.

use std::time::Instant;

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::command::{Command, ControlLine, PrefetchAction, QuotaValue, TtlValue, all_commands};
use super::permission::{self, Requester};
use super::prefetch::PrefetchProgress;
use super::removals::Removals;
use super::report::{self, MountFacts, into_json_map};
use super::stand_in::{self, RequestKind, RequestTargetKind, StandInTreatment};
use super::wait::{RemovalWait, removal_state_reply};
use crate::config::{BytesOrDiskPercent, TenantEviction};
use crate::error::{Error, Kind, Result, invalid};
use crate::key::Tenant;
use crate::ledger::{Request, RequestName, Submitted};
use crate::scope::{Audience, Generation, Mode, Scope};
use crate::store::{EventsFileEntry, ROOT, Store};

/// Carries out a command, and returns the members of its JSON reply.
pub fn execute(
    removals: &Removals,
    facts: MountFacts,
    asker: &Requester,
    command: &Command,
) -> Result<Map<String, Value>> {
    let store = removals.store();
    match command {
        Command::Help => {
            let commands: Vec<_> =
                all_commands().map(|(name, words)| format!("{name} {words}").trim_end().to_owned()).collect();
            Ok(into_json_map(json!({ "commands": commands })))
        }
        Command::Status => report::status(removals, facts, &asker.audience),
        Command::Tenants => {
            let status = report::status(removals, facts, &asker.audience)?;
            Ok(status.into_iter().filter(|(name, _)| name == "tenants").collect())
        }
        Command::Epoch { tenant } => {
            asker.tenant(Some(tenant))?;
            let epoch =
                store.storage().epoch_shown_to_programs(tenant, store.tenant_epoch(tenant)?.fence.epoch());
            Ok(into_json_map(json!({ "tenant": tenant.as_str(), "epoch": epoch.0 })))
        }
        Command::Quota { tenant, bytes, reserve, ttl, evict } => {
            execute_quota(store, asker, tenant.as_ref(), *bytes, (*reserve, *ttl, *evict))
        }
        Command::Check => {
            require_store_admin(asker, "check")?;
            let faults =
                [store.tree.check_index_consistency(), store.reporter.check_against_disk()?].concat();
            faults.iter().for_each(|fault| log::error!("check: {fault}"));
            Ok(into_json_map(json!({ "keys": store.quotas.usage(None).1, "faults": faults })))
        }
        Command::Evict { to_percent } => {
            require_store_admin(asker, "evict")?;
            let evicted = store.evictor.evict_to_percent(*to_percent);
            let (used, keys, quota) = store.quotas.usage(None);
            let reached = u128::from(used) * 100 <= u128::from(quota) * u128::from(*to_percent);
            let mut reply = into_json_map(json!({
                "used_bytes": used,
                "keys": keys,
                "quota_bytes": quota,
                "evicted": evicted,
                "reached": reached,
            }));
            if !reached {
                let note = "the remaining keys are pinned, reserved or being written, or could not be \
                            deleted: see last_error in the status";
                reply.insert("note".into(), json!(note));
            }
            Ok(reply)
        }
        Command::Prefetch(action) => execute_prefetch(removals, asker, action),
        Command::RemoveAll { scope, mode, id } => {
            remove_all(removals, asker, scope, *mode, id.as_deref()).map(|s| report::submitted(&s))
        }
        Command::Query { request } => removal_state_reply(
            removals,
            &require_visible_request(removals, asker, request)?,
            &asker.audience,
        ),
        Command::Retry { generation } => execute_retry(removals, asker, *generation),
        Command::Requests => {
            let requests = report::requests_shown_to(removals, &asker.audience)?;
            Ok(into_json_map(json!({ "requests": report::named(removals, &requests)? })))
        }
        Command::Poll { storage } => {
            let mut pending = removals.poll(parse_storage_id(storage)?)?;
            pending.retain(|p| asker.audience.may_see(&p.scope));
            let pending: Vec<_> = pending.iter().map(report::pending).collect();
            Ok(into_json_map(json!({ "storage": storage, "pending": pending })))
        }
        Command::Ack { storage, generation, scope } => {
            asker.must_administer()?;
            permission::may_remove(store, asker, scope)?;
            removals.ack(parse_storage_id(storage)?, scope, Generation(*generation))?;
            removals.request(&RequestName::Generation(Generation(*generation))).map(|r| report::request(&r))
        }
        Command::Forget { storage, forced } => {
            require_store_admin(asker, "forget")?;
            removals.forget(parse_storage_id(storage)?, *forced)?;
            Ok(into_json_map(json!({ "storage": storage })))
        }
    }
}

/// Like [`execute`], but for any line of the control file. It also returns the removal that the line waits for, if any.
pub(crate) fn execute_line(
    removals: &Removals,
    facts: MountFacts,
    asker: &Requester,
    line: &ControlLine,
) -> Result<(Map<String, Value>, Option<RemovalWait>)> {
    let store = removals.store();
    let Some(reason) = report::stand_in_reason(store, asker.audience.is_store()) else {
        return dispatch_command(removals, facts, asker, line);
    };
    let treatment = require_allowed_in_stand_in(store, asker, line)?;
    let (mut fields, wait) =
        dispatch_command(removals, facts, asker, line).map_err(|e| e.context("in the stand-in"))?;
    fields.insert("stand_in".into(), reason.into());
    if treatment == StandInTreatment::Warn {
        let warning = "if the old drive returns, it can undo this change (repeat the command then)";
        fields.insert("warning".into(), warning.into());
    }
    Ok((fields, wait))
}

/// Fails if a temporary stand-in serves in place of the real store, and cannot carry out this command.
pub(super) fn require_allowed_in_stand_in(
    store: &Store,
    asker: &Requester,
    line: &ControlLine,
) -> Result<StandInTreatment> {
    let names_tenant = matches!(line, ControlLine::Command(Command::Quota { tenant: Some(_), .. }));
    let subject = if names_tenant || asker.audience.own_tenant().is_some() {
        RequestTargetKind::Directory
    } else {
        RequestTargetKind::Other
    };
    match stand_in::look_up_treatment(&store.disk, RequestKind::Control(line), subject) {
        served @ (StandInTreatment::Serve | StandInTreatment::Warn) => Ok(served),
        StandInTreatment::Wait | StandInTreatment::Refuse | StandInTreatment::Fail => {
            Err(stand_in::needs_real_store_error(store))
        }
    }
}

fn dispatch_command(
    removals: &Removals,
    facts: MountFacts,
    asker: &Requester,
    line: &ControlLine,
) -> Result<(Map<String, Value>, Option<RemovalWait>)> {
    let fields = match line {
        ControlLine::Command(command) => execute(removals, facts, asker, command)?,
        ControlLine::QuotaShare(percent) => {
            require_store_admin(asker, "a quota in percent")?;
            removals.store().tenants.set_quota(BytesOrDiskPercent::Percent(*percent))?;
            execute_quota(removals.store(), asker, None, None, (None, None, None))?
        }
        ControlLine::EndEvents => {
            require_store_admin(asker, "ending the event feed")?;
            removals.store().events.publish_event(EventsFileEntry::End);
            Map::new()
        }
        ControlLine::AwaitedRemoval { scope, mode, id, limit } => {
            let began = Instant::now();
            let submitted = remove_all(removals, asker, scope, *mode, id.as_deref())?;
            // Retry a failed removal at once, since its backoff could outlast the caller's wait.
            retry_failed(removals, scope.tenant())?;
            let fields = report::submitted(&submitted);
            return Ok((fields, Some(RemovalWait::new(removals, submitted.request, began, *limit))));
        }
    };
    Ok((fields, None))
}

/// Checks the caller's permission and requests a removal, for a line of the control file or an ioctl.
pub(super) fn remove_all(
    removals: &Removals,
    asker: &Requester,
    scope: &Scope,
    mode: Mode,
    id: Option<&str>,
) -> Result<Submitted> {
    permission::may_remove(removals.store(), asker, scope)?;
    removals.submit(scope, mode, id).map_err(|e| hide_other_tenants_request(removals, asker, id, e))
}

fn execute_prefetch(
    removals: &Removals,
    asker: &Requester,
    action: &PrefetchAction,
) -> Result<Map<String, Value>> {
    asker.must_administer()?;
    let store = removals.store();
    let prefetcher = &removals.prefetcher;
    let is_visible =
        || asker.audience.own_tenant().is_none_or(|tenant| prefetcher.is_limited_to_tenant(tenant));
    match action {
        PrefetchAction::Start { path, bounds } => {
            let top =
                asker.audience.own_tenant().map_or(Ok(ROOT), |tenant| store.tree.tenant_node(tenant))?;
            let at = path.iter().try_fold(top, |dir, name| store.child(dir, name));
            let at = at.ok_or_else(|| Error::new(Kind::NotFound, "there is no such key or directory"))?;
            prefetcher.start(store, at, *bounds)?;
        }
        PrefetchAction::Stop if is_visible() => prefetcher.stop(),
        PrefetchAction::Show | PrefetchAction::Stop => {}
    }
    let progress = if is_visible() { prefetcher.progress() } else { PrefetchProgress::default() };
    Ok(into_json_map(json!(progress)))
}

/// Admits only an administrator who uses the root's control file. `what` names the refused action in the error.
fn require_store_admin(asker: &Requester, what: &str) -> Result<()> {
    asker.must_administer()?;
    if asker.audience.own_tenant().is_none() {
        return Ok(());
    }
    Err(Error::new(
        Kind::NotPermitted,
        format!("{what} applies to the whole store; use the root of the mount, not a tenant's directory"),
    ))
}

/// The request that a line or an ioctl names, or `None` if it may not be seen through this control file.
pub(super) fn find_request_if_visible(
    removals: &Removals,
    asker: &Requester,
    name: &RequestName,
) -> Result<Option<Request>> {
    match removals.request(name) {
        // A missing request must look like another tenant's.
        Err(e) if e.kind() == Kind::NotFound && matches!(asker.audience, Audience::Tenants(_)) => Ok(None),
        request => Ok(report::request_shown_to(request?, &asker.audience)),
    }
}

fn require_visible_request(removals: &Removals, asker: &Requester, name: &RequestName) -> Result<Request> {
    find_request_if_visible(removals, asker, name)?
        .ok_or_else(|| Error::new(Kind::NotFound, "there is no such request that you may see"))
}

/// Returns the error for a refused removal. If its id is taken, the error describes the other request only to a caller who
/// may see that request.
fn hide_other_tenants_request(removals: &Removals, asker: &Requester, id: Option<&str>, why: Error) -> Error {
    let Some(id) = id.filter(|_| why.kind() == Kind::Invalid) else { return why };
    let may_be_told = match removals.request(&RequestName::Id(id.to_owned())) {
        Ok(used) => asker.audience.may_see(&used.scope),
        Err(e) => e.kind() == Kind::NotFound,
    };
    if may_be_told { why } else { invalid("this id is taken; take another id") }
}

/// Retries the failed removals that cover a tenant, or all of them. Returns how many there were.
fn retry_failed(removals: &Removals, tenant: Option<&Tenant>) -> Result<usize> {
    match tenant {
        Some(tenant) => Ok(removals.retry_removals_of_tenant(tenant)),
        None => removals.retry(None),
    }
}

fn execute_retry(
    removals: &Removals,
    asker: &Requester,
    generation: Option<u64>,
) -> Result<Map<String, Value>> {
    let Some(generation) = generation.map(Generation) else {
        asker.must_administer()?;
        let retried = retry_failed(removals, asker.audience.own_tenant())?;
        return Ok(into_json_map(json!({ "retried": retried })));
    };
    let name = RequestName::Generation(generation);
    permission::may_remove(removals.store(), asker, &require_visible_request(removals, asker, &name)?.scope)?;
    removals.retry(Some(generation))?;
    removals.request(&name).map(|r| report::request(&r))
}

fn parse_storage_id(text: &str) -> Result<Uuid> {
    Uuid::parse_str(text).map_err(|_| {
        let why =
            format!("storage={text} is not a storage ID, which is a UUID like `storage_id` in the status");
        invalid(why)
    })
}

fn execute_quota(
    store: &Store,
    asker: &Requester,
    named: Option<&Tenant>,
    bytes: Option<QuotaValue>,
    (reserve, ttl, evict): (Option<QuotaValue>, Option<TtlValue>, Option<TenantEviction>),
) -> Result<Map<String, Value>> {
    let tenant = asker.tenant(named)?;
    let changes = bytes.is_some() || reserve.is_some() || ttl.is_some() || evict.is_some();
    if changes {
        asker.must_administer()?;
    }
    match tenant {
        Some(tenant) if changes => {
            store.tenants.change_tenant_limits(tenant, |limits| {
                limits.quota_bytes = bytes.map_or(limits.quota_bytes, QuotaValue::bytes);
                limits.reserve_bytes = reserve.map_or(limits.reserve_bytes, QuotaValue::bytes);
                limits.ttl_seconds = ttl.map_or(limits.ttl_seconds, TtlValue::seconds);
                limits.evict = evict.unwrap_or(limits.evict);
            })?;
        }
        Some(_) => {}
        None if reserve.is_some() => {
            return Err(invalid("a reserve applies to a tenant; give tenant=NAME"));
        }
        None if evict.is_some() => {
            return Err(invalid("the eviction mode applies to a tenant; give tenant=NAME"));
        }
        None if ttl.is_some() => {
            let sentence =
                "a time to live applies to a tenant, or to a key (user.fencefs.ttl); give tenant=NAME";
            return Err(invalid(sentence));
        }
        None => match bytes {
            Some(QuotaValue::Bytes(0)) => {
                let sentence = "a quota of 0 would evict every key; to do that, run fencefs evict \
                                MOUNTPOINT 0 (evict to=0 in the control file)";
                return Err(invalid(sentence));
            }
            Some(QuotaValue::Bytes(n)) => store.tenants.set_quota_bytes(n)?,
            Some(QuotaValue::None) => {
                return Err(invalid("the store always has a quota; give bytes=SIZE"));
            }
            None => {}
        },
    }
    let (mut used, mut keys, bound) = store.quotas.usage(tenant);
    if tenant.is_none() && !asker.audience.is_store() {
        let visible = store.reporter.status_for(&asker.audience)?;
        (used, keys) = (visible.used_bytes, visible.keys);
    }
    let limits = tenant.map(|tenant| store.tree.tenant_limits(tenant)).transpose()?;
    let mut reply = into_json_map(json!({
        "tenant": tenant.map(Tenant::as_str),
        "quota_bytes": limits.map_or(Some(bound), |limits| limits.quota_bytes),
        "reserve_bytes": limits.and_then(|limits| limits.reserve_bytes),
        "ttl_seconds": limits.and_then(|limits| limits.ttl_seconds),
        "evict": limits.map(|limits| limits.evict.as_str()),
        "used_bytes": used,
        "keys": keys,
    }));
    if let Some((tenant, now)) = tenant.zip(limits)
        && let Some(declared) = store.tenants.declared_limits(tenant, now).filter(|declared| *declared != now)
    {
        let mut differing = into_json_map(json!({
            "quota_bytes": declared.quota_bytes,
            "reserve_bytes": declared.reserve_bytes,
            "ttl_seconds": declared.ttl_seconds,
            "evict": declared.evict.as_str(),
        }));
        differing.retain(|name, value| reply.get(name) != Some(value));
        reply.insert("declared".into(), differing.into());
    }
    if tenant.is_none() {
        let (setting, disk_bytes) = store.quotas.quota_setting();
        let percent = if let BytesOrDiskPercent::Percent(percent) = setting { Some(percent) } else { None };
        reply.extend(into_json_map(json!({ "quota_percent": percent, "disk_bytes": disk_bytes })));
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Coordinator, StoreSettings};
    use crate::os::access::Credentials;
    use crate::scope::Audience;

    #[test]
    fn a_wrong_count_is_found_and_named() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("store");
        let settings = StoreSettings::default();
        let removals = Removals::open(&root, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        let facts = MountFacts { passthrough: false, unlinked_bytes: 0, tells_clients_apart: true };
        let ask = |asker: &Requester| execute(&removals, facts, asker, &Command::Check);
        let root = Requester { who: Credentials::plain(0, 0), daemon_uid: 0, audience: Audience::Store };
        assert_eq!(Value::Object(ask(&root).unwrap()), json!({ "keys": 0, "faults": [] }));
        removals.store().tree.corrupt_key_count_for_test(Tenant::default_tenant());
        let said = Value::Object(ask(&root).unwrap()).to_string();
        assert!(
            said.contains("tenant default has 0 keys with 0 bytes, but the accounting says 1 keys with"),
            "{said}"
        );
        let own = Requester { audience: Audience::Tenant(Tenant::default_tenant()), ..root.clone() };
        assert_eq!(ask(&own).unwrap_err().kind(), Kind::NotPermitted);
        assert_eq!(
            ask(&Requester { who: Credentials::plain(7, 7), ..root }).unwrap_err().kind(),
            Kind::AccessDenied
        );
    }

    #[test]
    fn a_taken_id_tells_nothing_of_another_tenant() {
        if !crate::os::privileges::is_root() {
            return eprintln!("skipped: needs root");
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("store");
        let settings = StoreSettings::default();
        let removals = Removals::open(&root, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        let facts = MountFacts { passthrough: false, unlinked_bytes: 0, tells_clients_apart: true };
        for (name, uid) in [(b"ta", 1502), (b"tb", 1503)] {
            removals.store().tenants.make_tenant(name, 0o700, uid, uid).unwrap();
        }
        let [ta, tb] = [b"ta", b"tb"].map(|name| Tenant::new(name).unwrap());
        let ask = |uid, own: Option<&Tenant>, scope: Scope, id: &str| {
            let who = Credentials::plain(uid, uid);
            let asker = Requester::new(&removals.store().tree, who, own.cloned());
            let command = Command::RemoveAll { scope, mode: Mode::Physical, id: Some(id.to_owned()) };
            execute(&removals, facts, &asker, &command)
        };
        let [of_ta, of_tb] = [&ta, &tb].map(|tenant| Scope::Tenant(tenant.clone()));
        ask(1503, Some(&tb), of_tb.clone(), "nightly").unwrap();
        let refused = ask(1502, Some(&ta), of_ta.clone(), "nightly").unwrap_err();
        assert_eq!(
            (refused.kind(), refused.to_string().as_str()),
            (Kind::Invalid, "this id is taken; take another id")
        );
        let told = ask(1502, None, of_ta.clone(), "nightly").unwrap_err().to_string();
        assert_eq!(told, "this id is taken; take another id");
        // An administrator may see every request, and everybody may see the global ones.
        let told = ask(0, None, of_ta.clone(), "nightly").unwrap_err().to_string();
        assert!(told.contains("generation 1, a physical removal of tenant tb"), "{told}");
        ask(0, None, Scope::Global, "all").unwrap();
        let told = ask(1502, Some(&ta), of_ta.clone(), "all").unwrap_err().to_string();
        assert!(told.contains("generation 2, a physical removal of "), "{told}");
        // A tenant is not told about other tenants' requests, but it does get the error about its own malformed id.
        let told = ask(1502, Some(&ta), of_ta, "a b").unwrap_err().to_string();
        assert!(told.contains("an id must not contain spaces"), "{told}");
        removals.close().unwrap();
    }

    #[test]
    fn a_quota_of_nothing_names_the_line_that_evicts_everything() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("store");
        let settings = StoreSettings::default();
        let removals = Removals::open(&root, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        let asker = Requester { who: Credentials::plain(0, 0), daemon_uid: 0, audience: Audience::Store };
        let refused =
            execute_quota(removals.store(), &asker, None, Some(QuotaValue::Bytes(0)), (None, None, None));
        let told = refused.unwrap_err().to_string();
        assert!(told.ends_with("fencefs evict MOUNTPOINT 0 (evict to=0 in the control file)"), "{told}");
        removals.close().unwrap();
    }
}
