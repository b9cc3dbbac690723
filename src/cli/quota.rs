//! `fencefs quota`: shows or sets the quota of a store or of a tenant, through the control file.
//!
//! # Setting a quota (docs/reference/capacity.md)
//!
//! `fencefs quota` refuses a quota of 0, a quota below the pinned bytes, a reserve above its tenant's quota, and reserves
//! that add up to more than the store's quota.
//! The control file gives EINVAL for these.
//! A tenant's quota may be larger than the store's.
//! `fencefs mount --size` accepts a quota below the pinned bytes, and a pinned key is then evicted only if it grows.
//!
//! On a read-only mount, the JSON of `fencefs quota` lacks `quota_percent`, `disk_bytes` and `declared`.

use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};

use super::shared::control_client::{self, ControlClient, Reply};
use super::shared::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask, run_task_in_helper_process};
use super::shared::shrink_warning;
use super::shared::values;
use super::{EarlyExit, print, print_to_stderr};
use crate::config::{self, BytesOrDiskPercent, TenantEviction, format_size};
use crate::control::command::{TtlValue, parse_ttl_value};
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;

/// Show or set the quota of the store or of one tenant, or a tenant's reserve, time to live and eviction mode
#[derive(Debug, Args)]
#[command(
    after_help = "A quota for the whole store lasts until the store is unmounted. The next mount uses its --size again. A tenant's settings are saved in the store, so they survive an unmount.\n\nSizes need a unit: 100G and 100GiB use powers of 1024, and 100GB uses powers of 1000. A duration looks like 30s, 10m or 24h."
)]
pub(in crate::cli) struct QuotaArgs {
    /// Where the filesystem is mounted, or the directory of a tenant in it
    mountpoint: PathBuf,
    /// The tenant whose limits to show or set [default: the tenant whose directory is given as MOUNTPOINT,
    /// otherwise the whole store]
    #[arg(long, value_name = "NAME", value_parser = values::parse_tenant)]
    tenant: Option<Tenant>,
    /// The new quota. The store's quota may be a share of its filesystem, such as 80%. For a tenant, `none`
    /// removes the quota [default: show the current quota]
    #[arg(value_name = "SIZE|PERCENT|none", value_parser = parse_size_limit)]
    size: Option<SizeLimitArg>,
    /// How much of this tenant's data is never evicted to make room for other tenants
    #[arg(long, value_name = "SIZE|none", value_parser = parse_size_limit)]
    reserve: Option<SizeLimitArg>,
    /// Delete each of this tenant's keys when this much time has passed since the key last changed
    #[arg(long, value_name = "DURATION|none", value_parser = parse_ttl_value)]
    ttl: Option<TtlValue>,
    /// With `never`, none of this tenant's keys is evicted, and a write that would exceed its quota fails.
    /// With `auto`, its keys are evicted as usual
    #[arg(long, value_name = "auto|never")]
    evict: Option<TenantEviction>,
    /// Skip the warning and the pause that come before a new quota evicts more than half of the data
    #[arg(short, long)]
    yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The reply to `quota`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Limits {
    /// `None` for the whole store.
    pub(super) tenant: Option<String>,
    quota_bytes: Option<u64>,
    quota_percent: Option<u64>,
    reserve_bytes: Option<u64>,
    ttl_seconds: Option<u64>,
    evict: Option<String>,
    used_bytes: u64,
    disk_bytes: Option<u64>,
    /// A JSON object with the value that the tenants file declares for each limit that is now set differently.
    declared: Value,
}

/// A quota or a reserve; `None` is `none`.
#[derive(Debug, Clone, Copy)]
struct SizeLimitArg(Option<BytesOrDiskPercent>);

fn parse_size_limit(text: &str) -> Result<SizeLimitArg> {
    let is_none = text.eq_ignore_ascii_case("none");
    Ok(SizeLimitArg(if is_none { None } else { Some(config::parse_disk_amount(text)?) }))
}

pub(super) fn run(args: &QuotaArgs) -> Result<(), EarlyExit> {
    let sets_tenant = args.reserve.is_some() || args.ttl.is_some() || args.evict.is_some();
    let sets = args.size.is_some() || sets_tenant;
    let mut control = match ControlClient::open(&args.mountpoint, DAEMON_ANSWER_TIMEOUT) {
        Err(e) if !sets && matches!(e.errno(), libc::EROFS | libc::EACCES) => {
            return Ok(print_limits(args, &limits_from_status(args)?)?);
        }
        opened => opened?,
    };
    if args.tenant.is_none() && sets_tenant {
        let whose = control.ask::<Limits>("quota")?;
        whose.stop_if_refused("cannot show the quota", args.json)?;
        if whose.tenant.is_none() {
            print_to_stderr(
                "--evict, --reserve and --ttl apply to a tenant: give --tenant NAME, or the tenant's directory",
            );
            return Err(EarlyExit::Status(2));
        }
    }
    if !args.yes {
        warn_of_large_eviction(&mut control, args)?;
    }
    let mut line = build_control_command(args.tenant.as_ref(), args.size, args.reserve, args.ttl);
    line.extend(args.evict.map(|mode| format!(" evict={}", mode.as_str())));
    let reply = control.ask::<Limits>(&line)?;
    let doing = if sets { "cannot set the quota" } else { "cannot show the quota" };
    reply.stop_if_refused(doing, args.json)?;
    print_limits(args, &reply)?;
    warn_if_tenants_file_differs(args, &reply);
    if let (Some(SizeLimitArg(Some(BytesOrDiskPercent::Bytes(bytes)))), Some(_)) = (args.size, &reply.tenant)
        && let Some(store) = store_quota(args).filter(|store| *store < bytes)
    {
        print_to_stderr(&format!(
            "note: the whole store's quota is {}, so the tenant cannot use more",
            format_size(store)
        ));
    }
    Ok(())
}

fn print_limits(args: &QuotaArgs, reply: &Reply<Limits>) -> Result<()> {
    print(if args.json { reply.json_line() } else { human_readable(reply) })
}

/// Builds the reply to `quota` from the status, for a user who cannot write to the control file.
fn limits_from_status(args: &QuotaArgs) -> Result<Reply<Limits>> {
    let status: Value = control_client::status(&args.mountpoint)?;
    control_client::warn_if_from_stand_in_store(&status);
    let by_key = args.mountpoint.join(".fencefs/by-key");
    let is_tenants_own =
        run_task_in_helper_process::<()>(HelperProcessTask::Look, &by_key, DAEMON_ANSWER_TIMEOUT)?.is_ok();
    let mut tenants = status["tenants"].as_array().into_iter().flatten();
    let tenant = match &args.tenant {
        Some(name) => Some(tenants.find(|it| it["name"] == name.as_str()).ok_or_else(|| {
            let at = args.mountpoint.display();
            Error::new(Kind::NotFound, format!("cannot show the quota: you can see no tenant {name} at {at}"))
        })?),
        None => tenants.next().filter(|_| is_tenants_own),
    };
    let of_store = json!({
        "quota_bytes": status["quota_bytes"],
        "bytes": status["used_bytes"],
        "keys": status["keys"],
    });
    let shown = tenant.unwrap_or(&of_store);
    let reply = json!({
        "ok": true,
        "tenant": shown["name"],
        "quota_bytes": shown["quota_bytes"],
        "reserve_bytes": shown["reserve_bytes"],
        "ttl_seconds": shown["ttl_seconds"],
        "evict": shown["evict"],
        "used_bytes": shown["bytes"],
        "keys": shown["keys"],
    });
    Reply::from_object(reply)
}

/// Warns if the command has set a limit to another value than the tenants file declares.
fn warn_if_tenants_file_differs(args: &QuotaArgs, reply: &Limits) {
    let Limits { tenant: Some(tenant), declared, .. } = reply else { return };
    let settings = [
        ("quota", "quota_bytes", args.size.is_some()),
        ("reserve", "reserve_bytes", args.reserve.is_some()),
        ("ttl", "ttl_seconds", args.ttl.is_some()),
        ("evict", "evict", args.evict.is_some()),
    ];
    let differing = settings.iter().filter(|(_, member, is_set)| *is_set && declared.get(member).is_some());
    let names: Vec<_> = differing.map(|(name, ..)| *name).collect();
    if !names.is_empty() {
        print_to_stderr(&format!(
            "warning: the tenants file declares another {} for tenant {tenant}, which the next reload or mount applies \
             (change the file too)",
            names.join(" and ")
        ));
    }
}

/// The whole store's quota, if the given path or its parent is the root of the mount.
fn store_quota(args: &QuotaArgs) -> Option<u64> {
    [args.mountpoint.clone(), args.mountpoint.join("..")].iter().find_map(|root| {
        let reply = ControlClient::open(root, DAEMON_ANSWER_TIMEOUT).ok()?.ask::<Limits>("quota").ok()?;
        reply.quota_bytes.filter(|_| reply.tenant.is_none())
    })
}

/// Warns, before the new quota is set, if it would evict more than half of the stored data.
fn warn_of_large_eviction(control: &mut ControlClient, args: &QuotaArgs) -> Result<()> {
    let Some(SizeLimitArg(Some(size))) = args.size else { return Ok(()) };
    let now = control.ask::<Limits>(&build_control_command(args.tenant.as_ref(), None, None, None))?;
    if args.evict.map_or(never_evicts(&now), |mode| mode == TenantEviction::Never) {
        return Ok(());
    }
    shrink_warning::warn_of_large_eviction(now.used_bytes, size.bytes_of(now.disk_bytes.unwrap_or(u64::MAX)));
    Ok(())
}

/// Builds the `quota` command for the control file.
fn build_control_command(
    tenant: Option<&Tenant>,
    size: Option<SizeLimitArg>,
    reserve: Option<SizeLimitArg>,
    ttl: Option<TtlValue>,
) -> String {
    let amount = |SizeLimitArg(amount)| amount.map_or("none".to_owned(), |amount| amount.to_string());
    let time = |ttl: TtlValue| ttl.seconds().map_or("none".to_owned(), |seconds| format!("{seconds}s"));
    let mut line = "quota".to_owned();
    line.extend(tenant.map(|tenant| format!(" tenant={tenant}")));
    line.extend(size.map(|size| format!(" bytes={}", amount(size))));
    line.extend(reserve.map(|reserve| format!(" reserve={}", amount(reserve))));
    line.extend(ttl.map(|ttl| format!(" ttl={}", time(ttl))));
    line
}

fn never_evicts(reply: &Limits) -> bool {
    reply.evict.as_deref() == Some(TenantEviction::Never.as_str())
}

/// The result for people, such as `tenant a: quota 1 GiB, 512 MiB used`.
fn human_readable(reply: &Limits) -> String {
    let whose = reply.tenant.as_ref().map_or("store".to_owned(), |tenant| format!("tenant {tenant}"));
    let quota = reply.quota_bytes.map_or("no quota".to_owned(), |n| format!("quota {}", format_size(n)));
    let share = reply.quota_percent.map_or(String::new(), |n| format!("; the quota is {n} % of the disk"));
    let reserve = reply.reserve_bytes.map_or(String::new(), |n| format!(", {} reserved", format_size(n)));
    let ttl = reply.ttl_seconds.map_or(String::new(), |seconds| format!(", keys live {seconds} s"));
    let mode = if never_evicts(reply) { ", never evicts" } else { "" };
    format!("{whose}: {quota}{mode}{reserve}{ttl}, {} used{share}\n", format_size(reply.used_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn lines_of_the_control_file() {
        let a = Tenant::new(b"a").unwrap();
        assert_eq!(build_control_command(None, None, None, None), "quota");
        assert_eq!(build_control_command(Some(&a), None, None, None), "quota tenant=a");
        assert_eq!(
            build_control_command(Some(&a), Some(parse_size_limit("1K").unwrap()), None, None),
            "quota tenant=a bytes=1024B"
        );
        assert_eq!(
            build_control_command(None, Some(parse_size_limit("none").unwrap()), None, None),
            "quota bytes=none"
        );
        assert_eq!(
            build_control_command(None, Some(parse_size_limit("80 %").unwrap()), None, None),
            "quota bytes=80%"
        );
        let reserve = build_control_command(Some(&a), None, Some(parse_size_limit("2K").unwrap()), None);
        assert_eq!(reserve, "quota tenant=a reserve=2048B");
        let with = |text| build_control_command(Some(&a), None, None, Some(parse_ttl_value(text).unwrap()));
        assert_eq!(
            (with("2m"), with("none")),
            ("quota tenant=a ttl=120s".into(), "quota tenant=a ttl=none".into())
        );
        assert_refused(parse_size_limit("lots"), "does not begin with a number");
        assert_refused(parse_ttl_value("lots"), "does not begin with a number");
    }
}
