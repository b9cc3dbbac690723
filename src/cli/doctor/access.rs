//! Checks whether the engine's user can write to the mount, and whether other users can read its tenants.
//!
//! If you name the mountpoint, this check passes when USER can write to at least one tenant's directory. If
//! you name a tenant's directory, USER must be able to write to that directory.

use std::collections::HashSet;
use std::path::PathBuf;
use std::process::Command;

use super::live::{ANSWER_TIMEOUT, LiveMount};
use super::node::is_kubernetes_volume;
use super::probe::{User, UserDirectoryRights};
use super::report::{Finding, ok, problem_finding, warning};
use crate::cli::os_error_mapper;
use crate::cli::shared::holders::join_first_names_and_count_rest;
use crate::cli::shared::patience::{HelperProcessTask, MountCallHelperProcess};
use crate::error::{Error, Kind, Result};
use crate::key::DEFAULT_TENANT;
use crate::printable::shell_word;

/// Parses `USER[:GROUP]`. A number needs no account, since a container's user often has none on the host.
pub(super) fn parse_user(text: &str) -> Result<User> {
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    let number = |text: &str| text.trim().parse().ok().filter(|id| *id != u32::MAX);
    let output = |program: &str, option: &str, name: &str| {
        let output = Command::new(program).args([option, "--", name]).output();
        String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).into_owned()
    };
    let unknown = |what| {
        Error::new(Kind::Invalid, format!("this host has no such {what} (for a container, give UID:GID)"))
    };
    let uid = number(user).or_else(|| number(&output("id", "-u", user))).ok_or_else(|| unknown("user"))?;
    let groups: Vec<u32> = match group {
        Some(group) => {
            let named = || number(output("getent", "group", group).split(':').nth(2)?);
            vec![number(group).or_else(named).ok_or_else(|| unknown("group"))?]
        }
        None => output("id", "-G", user).split_whitespace().filter_map(number).collect(),
    };
    Ok(User { uid, gid: groups.first().copied().unwrap_or(uid), groups })
}

/// Checks where the user `given`, or else the caller, can write. At the root of a mount, one writable tenant is enough.
pub(super) fn check_user_access(live: &LiveMount, given: Option<&User>) -> Vec<Finding> {
    let caller = calling_user();
    let user = given.unwrap_or(&caller);
    if live.mount.is_read_only {
        return vec![problem_finding("the mount is read-only", "mount it without --read-only or ro")];
    }
    if caller.uid != 0 && user.uid != caller.uid {
        return vec![problem_finding("only root can check another user", "run this as root")];
    }
    let dirs = match live.place == live.mount.mountpoint {
        true => live.tenants().into_iter().map(|(dir, _)| dir).collect(),
        false => vec![live.place.to_owned()],
    };
    let all = match probe_rights(dirs, user).and_then(|all| recheck_with_volume_groups(all, user)) {
        Ok(all) => all,
        Err(e) if e.kind() == Kind::NotPermitted => {
            return vec![problem_finding(
                e.to_string(),
                "run this as that user, since root may not change its groups here",
            )];
        }
        Err(e) => {
            return vec![problem_finding(
                e.to_string(),
                "name the mountpoint, or a tenant's directory in it",
            )];
        }
    };
    let exposed = check_world_readable_tenants(live, &all);
    let mut found = write_access_findings(live, user, given.is_some(), all);
    found.extend(exposed);

    found
}

/// Warns of the tenants among `dirs` that every user can enter, since engines make their files readable for all.
fn check_world_readable_tenants(
    live: &LiveMount,
    dirs: &[(PathBuf, UserDirectoryRights)],
) -> Option<Finding> {
    // Every store has the tenant `default`, which exposes nothing until somebody uses it.
    let tenants = live.tenants().into_iter().filter(|(_, it)| it.name != DEFAULT_TENANT || it.keys != 0);
    let in_use: HashSet<_> = tenants.map(|(dir, _)| dir).collect();
    let is_open = |(dir, rights): &&(PathBuf, UserDirectoryRights)| {
        rights.mode & libc::S_IXOTH != 0 && in_use.contains(dir)
    };
    let open: Vec<_> = dirs.iter().filter(is_open).collect();
    (!open.is_empty() && live.mount_option("--no-allow-other").is_none()).then(|| {
        let names = join_first_names_and_count_rest(
            open.iter().map(|(dir, it)| format!("{} (mode {:04o})", dir.display(), it.mode)),
        );
        warning(
            format!("other users can read the values in {names}"),
            "chmod o-rwx each, and declare mode = \"0700\" with --tenants",
        )
    })
}

fn calling_user() -> User {
    User {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        groups: Vec::new(),
    }
}

/// Makes the findings that say to which of `dirs` the user can write, with a cure where it cannot.
fn write_access_findings(
    live: &LiveMount,
    user: &User,
    is_given: bool,
    dirs: Vec<(PathBuf, UserDirectoryRights)>,
) -> Vec<Finding> {
    let (open, closed): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|(_, rights)| rights.can_write);
    let ids = format!("{}:{}", user.uid, user.gid);
    let refused = join_first_names_and_count_rest(closed.iter().map(
        |(dir, UserDirectoryRights { owner, mode, .. })| {
            format!("{} (owner {}:{}, mode {mode:04o})", dir.display(), owner.0, owner.1)
        },
    ));
    if open.is_empty() {
        let cure = match &closed[..] {
            _ if live.mount_option("--no-allow-other").is_some() => {
                "mount again without --no-allow-other".to_owned()
            }
            _ if closed.iter().any(|(dir, _)| is_kubernetes_volume(dir)) => {
                "give the pod an fsGroup in its securityContext, and start it again".to_owned()
            }
            [(dir, rights)] if rights.owner.0 == user.uid => format!("chmod u+rwx {}", shell_word(dir)),
            [(dir, _)] => {
                format!("chown -R {ids} {}, and declare owner = \"{ids}\" with --tenants", shell_word(dir))
            }
            _ => format!("declare a tenant with owner = \"{ids}\" in the file of --tenants"),
        };
        let refused = if closed.is_empty() { "any tenant" } else { &refused };
        return vec![problem_finding(format!("user {ids} cannot write to {refused}"), cure)];
    }
    let names = join_first_names_and_count_rest(open.iter().map(|(dir, rights)| match rights.fs_group {
        Some(group) => format!("{} (in a pod with fsGroup {group})", dir.display()),
        None => dir.display().to_string(),
    }));
    let others = if closed.is_empty() { String::new() } else { format!(", but not to {refused}") };
    let hint = if is_given { "" } else { "; --user checks the engine's user" };
    let mut found = vec![ok(format!("user {ids} can write to {names}{others}{hint}"))];
    for child in open.iter().filter_map(|(dir, rights)| Some(dir.join(rights.closed_child.as_ref()?))) {
        let cure = match child.parent().is_some_and(is_kubernetes_volume) {
            true => "if the engine uses that directory, start its pod again with an fsGroup".to_owned(),
            false => format!("if the engine uses that directory, give it to {ids} with chown -R"),
        };
        found.push(warning(format!("user {ids} cannot write to {}", child.display()), cure));
    }
    if open.iter().any(|(dir, rights)| !rights.can_reach && !is_kubernetes_volume(dir)) {
        found.push(warning(
            format!("user {ids} gets there only through a container's volume"),
            "for an engine on the host, chmod a+x the directories above",
        ));
    }
    found
}

/// Rechecks each Kubernetes volume that the user cannot write, adding the volume's group, which pods get as `fsGroup`.
fn recheck_with_volume_groups(
    mut all: Vec<(PathBuf, UserDirectoryRights)>,
    user: &User,
) -> Result<Vec<(PathBuf, UserDirectoryRights)>> {
    for (dir, rights) in &mut all {
        if !rights.can_write && is_kubernetes_volume(dir) && rights.mode & libc::S_ISGID != 0 {
            let member = User { groups: [&user.groups[..], &[rights.owner.1]].concat(), ..*user };
            if let Some((_, with_group)) = probe_rights(vec![dir.clone()], &member)?.pop() {
                *rights = UserDirectoryRights { fs_group: Some(rights.owner.1), ..with_group };
            }
        }
    }
    Ok(all)
}

fn probe_rights(dirs: Vec<PathBuf>, user: &User) -> Result<Vec<(PathBuf, UserDirectoryRights)>> {
    let mut relay = MountCallHelperProcess::start(HelperProcessTask::Rights, &dirs)?;
    let ask_one = |dir: PathBuf| {
        relay.send_line(&serde_json::json!(user).to_string())?;
        let rights = relay.receive(ANSWER_TIMEOUT, &dir)?.map_err(os_error_mapper("check", &dir))?;
        Ok((dir, rights))
    };
    dirs.into_iter().map(ask_one).collect()
}
