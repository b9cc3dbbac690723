//! Who may ask for what. At the root of the mount a command is judged by its user, in a tenant's directory also by
//! whose control file it is.
//!
//! # Who counts as an administrator (docs/reference/operations.md)
//!
//! The daemon authorises a command for the user who writes it to the control file, not for the user who
//! opened the file.
//!
//! Each tenant's directory has its own `.fencefs/control`, whose commands act only on that tenant.
//! Users who can write to the tenant's directory can open this file.
//!
//! In a tenant's control file, and on a mount of a single tenant (`--tenant`), root counts as an
//! administrator only if it has CAP_SYS_ADMIN in the daemon's user namespace.
//!
//! A daemon that runs in its own PID namespace cannot see the capabilities of callers outside that namespace.
//! In a tenant's control file, the daemon does not accept such a root caller as an administrator.
//! On a mount with `--tenant` it does accept that caller, because such a mount has no other control file.

use super::command::{Command, Line};
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::os::access::{self, Credentials, Guard};
use crate::scope::Scope;
use crate::store::Store;
use crate::store::tenants::lives::unknown;

/// Who asks, and through which control file.
#[derive(Debug, Clone)]
pub struct Requester {
    /// The user, with all groups.
    pub who: Credentials,
    /// The user that the daemon runs as, who may do everything.
    pub daemon_uid: u32,
    /// The tenant whose control file it is; `None` for the one at the root of the mount.
    pub tenant: Option<Tenant>,
}

impl Requester {
    fn is_administrator(&self) -> bool {
        self.who.uid == 0 || self.who.uid == self.daemon_uid
    }

    /// Refuses everybody but root and the daemon's own user.
    pub fn must_administer(&self) -> Result<()> {
        if self.is_administrator() {
            Ok(())
        } else {
            let daemon = match self.daemon_uid {
                0 => String::new(),
                uid => format!(", and so may user {uid}, who runs the daemon"),
            };
            Err(denied(format!("user {} may not administer this store (root may{daemon})", self.who.uid)))
        }
    }

    /// The tenant that a command means: the one named, which must be the control file's own where that is one.
    pub fn tenant<'a>(&'a self, named: Option<&'a Tenant>) -> Result<Option<&'a Tenant>> {
        match (&self.tenant, named) {
            (Some(own), Some(named)) if own != named => Err(of_one(own)),
            (Some(own), _) => Ok(Some(own)),
            (None, named) => Ok(named),
        }
    }

    /// Whether a request is any of this control file's business.
    pub fn may_see(&self, scope: &Scope) -> bool {
        self.tenant.as_ref().is_none_or(|own| scope.includes_tenant(own))
    }
}

fn of_one(own: &Tenant) -> Error {
    denied(format!("this control file serves only tenant {own} (use the one at the root of the mount)"))
}

/// Whether a scope may be removed by whoever asks: a tenant by those who could take every name in its directory away (with the
/// sticky bit its owner alone), everything by those who administer the store.
pub fn may_remove(store: &Store, asker: &Requester, scope: &Scope) -> Result<()> {
    let Some(tenant) = scope.tenant() else {
        if let Some(own) = &asker.tenant {
            return Err(of_one(own));
        }
        return asker.must_administer();
    };
    asker.tenant(Some(tenant))?;
    if asker.is_administrator() {
        return Ok(());
    }
    let directory = store.tree().attr(store.tree().tenant_node(tenant)?)?;
    let attr = directory.ok_or_else(|| unknown(tenant))?.attr;
    let guard = Guard { mode: attr.mode, uid: attr.uid, gid: attr.gid, acl: None };
    if asker.who.may(access::WRITE | access::SEARCH, guard) && asker.who.may_take(guard, attr.uid) {
        Ok(())
    } else {
        Err(denied(format!(
            "user {} may not delete entries in the directory of tenant {tenant}, and so may not clear it",
            asker.who.uid
        )))
    }
}

/// What the mount forbids a caller beyond the rules for its user. Every line and every ioctl of a control file
/// passes [`Restrictions::admit`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Restrictions {
    /// The caller is uid 0 without `CAP_SYS_ADMIN` in a tenant's control file: root of a container.
    pub(crate) is_confined: bool,
    pub(crate) is_read_only: bool,
}

impl Restrictions {
    pub(super) fn admit(self, line: &Line) -> Result<()> {
        // The kernel lets no text be written to a read-only mount, but it passes every ioctl on.
        if self.is_read_only && !matches!(line, Line::Command(Command::Query { .. })) {
            return Err(read_only());
        }
        if self.is_confined { must_be_owners(line) } else { Ok(()) }
    }
}

/// The refusal of a change on a read-only mount.
pub(crate) fn read_only() -> Error {
    // `Kind::Io` would count as an error of the store's disk.
    Error::new(Kind::Coordinator(libc::EROFS), "the mount is read-only")
}

/// Refuses what a tenant's owner may not ask.
fn must_be_owners(line: &Line) -> Result<()> {
    let is_owners = matches!(
        line,
        Line::AwaitedRemoval { .. }
            | Line::Command(
                Command::Help
                    | Command::Status
                    | Command::Tenants
                    | Command::Requests
                    | Command::Quota { bytes: None, reserve: None, ttl: None, evict: None, .. }
                    | Command::Epoch { .. }
                    | Command::RemoveAll { .. }
                    | Command::Query { .. }
                    | Command::Retry { generation: Some(_) }
                    | Command::Poll { .. }
            )
    );
    if is_owners {
        return Ok(());
    }
    let why = "root needs CAP_SYS_ADMIN to do this through a tenant's control file (use the one at the \
               root of the mount)";
    Err(denied(why.to_owned()))
}

fn denied(why: String) -> Error {
    Error::new(Kind::AccessDenied, why)
}
