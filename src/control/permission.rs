//! Authorises the commands of the control files. The control file at the root of the mount checks only the user. A tenant's
//! control file also confines each command to that tenant.
//!
//! # Who counts as an administrator (docs/reference/operations.md)
//!
//! A command has the rights of the user who writes it to the control file, not of the user who opened the file.
//! A tenant's control file opens for the tenant's owner, and for users who may write by the mode of the tenant's directory.
//!
//! In a tenant's control file, and on a mount with `--tenant`, root is an administrator only with CAP_SYS_ADMIN in the
//! daemon's user namespace.
//! A daemon in its own PID namespace cannot see the capabilities of callers outside it.
//! It accepts such a root as an administrator on a mount with `--tenant`, but not in a tenant's
//! control file of another mount.

use super::command::{Command, ControlLine};
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::os::access::{self, Credentials, Guard};
use crate::scope::{Audience, Scope};
use crate::store::Store;
use crate::store::names::tenants::lives::unknown_tenant_error;
use crate::store::values::tree::KeyTree;

/// The user who sends a command, and the control file through which it comes.
#[derive(Debug, Clone)]
pub struct Requester {
    /// The user, with all groups.
    pub who: Credentials,
    /// The user that the daemon runs as, who may do everything.
    pub daemon_uid: u32,
    /// The tenants that the user may learn about through this control file.
    pub audience: Audience,
}

impl Requester {
    /// The user of a file in `.fencefs`, which is the tenant `own`'s or else the root's.
    pub(crate) fn new(tree: &KeyTree, who: Credentials, own: Option<Tenant>) -> Requester {
        let daemon_uid = rustix::process::geteuid().as_raw();
        let mut asker = Requester { who, daemon_uid, audience: Audience::Store };
        if let Some(own) = own {
            asker.audience = Audience::Tenant(own);
        } else if !asker.is_administrator() {
            asker.audience = Audience::Tenants(tree.tenants_open_to(&asker.who));
        }
        asker
    }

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
            Err(access_denied_error(format!(
                "user {} may not administer this store (root may{daemon})",
                self.who.uid
            )))
        }
    }

    /// The tenant that a command applies to. A tenant's control file implies its own tenant, and refuses any other name.
    pub fn tenant<'a>(&'a self, named: Option<&'a Tenant>) -> Result<Option<&'a Tenant>> {
        match (&self.audience, named) {
            (Audience::Tenant(own), Some(named)) if own != named => Err(other_tenant_error(own)),
            (Audience::Tenant(own), _) => Ok(Some(own)),
            (audience, Some(named)) if !audience.includes(named) => Err(access_denied_error(format!(
                "user {} may not enter the directory of tenant {named}, or there is no such tenant",
                self.who.uid
            ))),
            (_, named) => Ok(named),
        }
    }
}

fn other_tenant_error(own: &Tenant) -> Error {
    access_denied_error(format!(
        "this control file serves only tenant {own} (use the one at the root of the mount)"
    ))
}

/// Fails unless the caller may remove `scope`. Administrators may remove every scope. Another user may clear a tenant if it
/// could delete every entry of the tenant's directory, which with the sticky bit only the directory's owner can.
pub fn may_remove(store: &Store, asker: &Requester, scope: &Scope) -> Result<()> {
    let Some(tenant) = scope.tenant() else {
        if let Some(own) = asker.audience.own_tenant() {
            return Err(other_tenant_error(own));
        }
        return asker.must_administer();
    };
    if let Some(own) = asker.audience.own_tenant().filter(|own| *own != tenant) {
        return Err(other_tenant_error(own));
    }
    if asker.is_administrator() {
        return Ok(());
    }
    let directory = store.tree.attr(store.tree.tenant_node(tenant)?)?;
    let attr = directory.ok_or_else(|| unknown_tenant_error(tenant))?.attr;
    let guard = Guard { mode: attr.mode, uid: attr.uid, gid: attr.gid, acl: None };
    if asker.who.may(access::WRITE | access::SEARCH, guard) && asker.who.may_take(guard, attr.uid) {
        Ok(())
    } else {
        Err(access_denied_error(format!(
            "user {} may not delete entries in the directory of tenant {tenant}, and so may not clear it",
            asker.who.uid
        )))
    }
}

/// What a caller may not do, whatever its user may. Every line and every ioctl of a control file
/// passes [`MountRestrictions::require_allowed`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct MountRestrictions {
    /// The caller is uid 0 without `CAP_SYS_ADMIN` in a tenant's control file: root of a container.
    pub(crate) is_confined: bool,
    /// The file is not open for writing, as on a read-only mount or volume.
    pub(crate) is_read_only: bool,
}

impl MountRestrictions {
    pub(super) fn require_allowed(self, line: &ControlLine) -> Result<()> {
        // The kernel refuses writes on a read-only mount, but it passes every ioctl on.
        if self.is_read_only && !matches!(line, ControlLine::Command(Command::Query { .. })) {
            return Err(read_only_error());
        }
        if self.is_confined { require_allowed_for_tenant_owner(line) } else { Ok(()) }
    }
}

fn read_only_error() -> Error {
    // `Kind::Io` would count as an error of the store's disk.
    Error::new(Kind::Coordinator(libc::EBADF), "the control file is not open for writing")
}

/// Refuses the commands that need an administrator, and admits those that a tenant's owner may send.
fn require_allowed_for_tenant_owner(line: &ControlLine) -> Result<()> {
    let is_owners = matches!(
        line,
        ControlLine::AwaitedRemoval { .. }
            | ControlLine::Command(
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
    Err(access_denied_error(why.to_owned()))
}

fn access_denied_error(why: String) -> Error {
    Error::new(Kind::AccessDenied, why)
}
