//! Permission checks for the accesses that the kernel does not check itself.
//!
//! The kernel checks a path against the attributes that it has cached. The daemon must check by itself when it serves
//! something else: a value that has replaced the cached one, a value that is being written, a key that is asked for by name
//! alone, or a removal. The rules are those of Linux's generic_permission().

use super::acl::Acl;
use super::idmap::MountIdmap;
use super::thread_status::ThreadStatus;

/// Permission to read. These constants are the `rwx` bits of one class of a mode.
pub const READ: u32 = 0o4;
/// Permission to write a file, or to change a directory's entries.
pub const WRITE: u32 = 0o2;
/// Permission to look names up in a directory, or to run a program.
pub const SEARCH: u32 = 0o1;

const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_DAC_READ_SEARCH: u32 = 2;
const CAP_FOWNER: u32 = 3;

/// The identity and capabilities of a caller, at the time of its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary groups; `None` if unknown, because the caller is gone or in a foreign PID namespace.
    groups: Option<Vec<u32>>,
    /// The effective capabilities. Only root's count, since another user's may apply only in a user namespace.
    capabilities: u64,
    /// The mapping of an idmapped mount. It translates the IDs above, which are the host's, to those on files.
    mapping: Option<MountIdmap>,
}

/// The attributes of a file that decide who may access it.
#[derive(Debug, Clone, Copy)]
pub struct Guard<'a> {
    /// Type and permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// The file's access ACL, if that says more than the mode.
    pub acl: Option<&'a Acl>,
}

impl Credentials {
    /// The credentials of the thread `tid`, whose request may have come through an idmapped mount with this `mapping`. Its
    /// groups and capabilities are read from /proc.
    pub(crate) fn through_idmap(mapping: Option<MountIdmap>, uid: u32, gid: u32, tid: u32) -> Credentials {
        let status = ThreadStatus::of(tid);
        let groups = status.numbers("Groups");
        let effective = status.mask("CapEff");
        let capabilities = match &mapping {
            None if uid == 0 => effective.unwrap_or(u64::MAX),
            Some(mapping) if mapping.users.host_id_to_file_id(uid) == 0 => effective.unwrap_or(0),
            _ => 0,
        };
        Credentials { uid, gid, groups, capabilities, mapping }
    }

    /// A user with one group and no others.
    pub fn plain(uid: u32, gid: u32) -> Credentials {
        let capabilities = if uid == 0 { u64::MAX } else { 0 };
        Credentials { uid, gid, groups: Some(Vec::new()), capabilities, mapping: None }
    }

    /// Credentials with these groups and no capability. The IDs are those on files, so no idmapping is applied.
    pub(crate) fn with_groups(uid: u32, groups: &[u32]) -> Credentials {
        let gid = groups.first().copied().unwrap_or(u32::MAX);
        Credentials { groups: Some(groups.to_vec()), capabilities: 0, ..Credentials::plain(uid, gid) }
    }

    /// The caller's known groups, translated through the mount's idmapping to the IDs that files have.
    pub(crate) fn gids_after_idmapping(&self) -> Vec<u32> {
        let groups = std::iter::once(&self.gid).chain(self.groups.iter().flatten());
        groups
            .map(|gid| self.mapping.as_ref().map_or(*gid, |map| map.groups.host_id_to_file_id(*gid)))
            .collect()
    }

    pub(crate) fn uid_after_idmapping(&self) -> u32 {
        self.mapping.as_ref().map_or(self.uid, |mapping| mapping.users.host_id_to_file_id(self.uid))
    }

    /// Whether capabilities apply to a file with this owner. In a container they apply only to IDs that its mapping covers.
    fn capabilities_apply_to(&self, uid: u32, gid: Option<u32>) -> bool {
        let covers = |map: &MountIdmap| map.users.covers(uid) && gid.is_none_or(|gid| map.groups.covers(gid));
        self.mapping.as_ref().is_none_or(covers)
    }

    /// Whether a capability lets this user search directories whatever their permissions are.
    pub(crate) fn can_bypass_search_permission(&self) -> bool {
        self.capability_overrides(SEARCH, libc::S_IFDIR)
    }

    fn has_capability(&self, capability: u32) -> bool {
        self.capabilities >> capability & 1 != 0
    }

    /// Whether the caller is known to be a member of a group.
    pub fn is_member(&self, gid: u32) -> bool {
        let is_it =
            |own: &u32| self.mapping.as_ref().map_or(*own, |map| map.groups.host_id_to_file_id(*own)) == gid;
        is_it(&self.gid) || self.groups.as_ref().is_some_and(|groups| groups.iter().any(is_it))
    }

    /// Whether the caller has all permissions in `wants`. With unknown groups, members and non-members must both have them.
    pub fn may(&self, wants: u32, guard: Guard<'_>) -> bool {
        let in_every_group = |_| true;
        self.mode_allows(wants, guard, |gid| self.is_member(gid))
            && (self.groups.is_some() || self.mode_allows(wants, guard, in_every_group))
            || self.capability_overrides(wants, guard.mode)
                && self.capabilities_apply_to(guard.uid, Some(guard.gid))
    }

    fn mode_allows(
        &self,
        wants: u32,
        Guard { mode, uid, gid, acl }: Guard<'_>,
        is_member: impl Fn(u32) -> bool,
    ) -> bool {
        let allows = |class: u32| mode >> (3 * class) & wants == wants;
        let user = self.uid_after_idmapping();
        if user == uid {
            return allows(2);
        }
        match acl {
            // If the mode has no group bits, the ACL grants nothing, and the kernel does not consult it.
            Some(acl) if mode & 0o070 != 0 => acl.grants(user, |id| is_member(id.unwrap_or(gid)), wants),
            _ if is_member(gid) => allows(1),
            _ => allows(0),
        }
    }

    fn capability_overrides(&self, wants: u32, mode: u32) -> bool {
        let is_directory = mode & libc::S_IFMT == libc::S_IFDIR;
        let runs_nothing = is_directory || wants & SEARCH == 0 || mode & 0o111 != 0;
        let only_looks = if is_directory { wants & WRITE == 0 } else { wants == READ };
        (self.has_capability(CAP_DAC_OVERRIDE) && runs_nothing)
            || (self.has_capability(CAP_DAC_READ_SEARCH) && only_looks)
    }

    /// Whether a directory's sticky bit lets the caller delete or replace an entry that belongs to `owner`.
    pub fn may_take(&self, directory: Guard<'_>, owner: u32) -> bool {
        directory.mode & libc::S_ISVTX == 0
            || [directory.uid, owner].contains(&self.uid_after_idmapping())
            || self.has_capability(CAP_FOWNER) && self.capabilities_apply_to(owner, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(mode: u32) -> Guard<'static> {
        Guard { mode: libc::S_IFREG | mode, uid: 1000, gid: 50, acl: None }
    }

    fn user(uid: u32, gid: u32, groups: &[u32]) -> Credentials {
        Credentials { groups: Some(groups.to_vec()), ..Credentials::plain(uid, gid) }
    }

    #[test]
    fn the_first_class_that_fits_decides() {
        assert!(user(1000, 1, &[]).may(READ | WRITE, guard(0o600)));
        assert!(!user(1000, 50, &[]).may(READ, guard(0o077)), "the owner is not of the group");
        assert!(user(7, 50, &[]).may(WRITE, guard(0o020)));
        assert!(user(7, 7, &[9, 50]).may(WRITE, guard(0o020)), "by another group");
        assert!(!user(7, 7, &[50]).may(READ, guard(0o604)), "a member is not one of the others");
        assert!(!user(7, 7, &[]).may(READ | WRITE, guard(0o604)), "every bit that is asked for");
    }

    #[test]
    fn who_may_be_a_member_gets_what_both_would() {
        let unknown = Credentials { groups: None, ..user(7, 7, &[]) };
        assert!(unknown.may(READ, guard(0o644)));
        assert!(!unknown.may(READ, guard(0o604)));
        assert!(!unknown.may(READ, guard(0o640)));
    }

    #[test]
    fn root_is_held_by_its_capabilities() {
        let root = Credentials::plain(0, 0);
        let nobody = Credentials { capabilities: 0, ..root.clone() };
        let reads = Credentials { capabilities: 1 << CAP_DAC_READ_SEARCH, ..root.clone() };
        assert!(root.may(READ | WRITE, guard(0)) && !root.may(SEARCH, guard(0o644)));
        assert!(!nobody.may(READ, guard(0o600)) && nobody.may(READ, guard(0o644)));
        assert!(reads.may(READ, guard(0)) && !reads.may(WRITE, guard(0)));
    }

    #[test]
    fn an_idmapped_mount_translates_users_and_groups() {
        let map = crate::os::idmap::IdMap(vec![[0, 100_000, 2000]]);
        let mapping = Some(MountIdmap { users: map.clone(), groups: map });
        let mapped = |who| Credentials { mapping: mapping.clone(), ..who };
        assert!(mapped(user(101_000, 7, &[])).may(WRITE, guard(0o600)));
        assert!(mapped(user(7, 7, &[100_050])).may(WRITE, guard(0o060)));
        assert!(!mapped(user(1000, 50, &[50])).may(READ, guard(0o660)), "outside the mapping");
        let root = mapped(Credentials { capabilities: u64::MAX, ..user(100_000, 100_000, &[]) });
        assert!(root.may(WRITE, guard(0)) && !root.may(WRITE, Guard { uid: 2000, ..guard(0) }));
        assert!(root.may_take(guard(0o1777), 1999) && !root.may_take(guard(0o1777), 2000));
    }

    #[test]
    fn a_list_says_more_than_the_mode() {
        // user::rw-, user:7:---, group::r--, group:60:rw-, mask::r--, other::r--
        let entries = [
            (1_u16, 6_u16, u32::MAX),
            (2, 0, 7),
            (4, 4, u32::MAX),
            (8, 6, 60),
            (16, 4, u32::MAX),
            (32, 4, u32::MAX),
        ];
        let mut bytes = 2_u32.to_le_bytes().to_vec();
        for (tag, perm, id) in entries {
            bytes.extend([&tag.to_le_bytes()[..], &perm.to_le_bytes(), &id.to_le_bytes()].concat());
        }
        let acl = Acl::parse(&bytes).unwrap();
        let guard = Guard { acl: Some(&acl), ..guard(0o644) };
        assert!(!user(7, 50, &[60]).may(READ, guard), "named, and refused");
        assert!(user(8, 8, &[60]).may(READ, guard) && !user(8, 8, &[60]).may(WRITE, guard), "masked");
        assert!(user(8, 8, &[]).may(READ, guard) && user(1000, 1, &[]).may(WRITE, guard));
        let no_class = Guard { mode: guard.mode & !0o070, ..guard };
        assert!(user(7, 7, &[]).may(READ, no_class), "no group class, no list");
    }

    #[test]
    fn a_sticky_directory_keeps_each_his_own() {
        let sticky = Guard { mode: libc::S_IFDIR | 0o1777, uid: 1, gid: 1, acl: None };
        assert!(user(2, 2, &[]).may_take(sticky, 2) && user(1, 1, &[]).may_take(sticky, 2));
        assert!(!user(3, 3, &[]).may_take(sticky, 2));
        assert!(user(3, 3, &[]).may_take(Guard { mode: libc::S_IFDIR | 0o777, ..sticky }, 2));
    }

    #[test]
    fn a_thread_tells_its_groups_and_capabilities() {
        let me = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        let mine = Credentials::through_idmap(
            None,
            rustix::process::getuid().as_raw(),
            rustix::process::getgid().as_raw(),
            me,
        );
        let groups: Vec<u32> = rustix::process::getgroups().unwrap().iter().map(|gid| gid.as_raw()).collect();
        assert_eq!(mine.groups, Some(groups));
        assert_eq!(Credentials::through_idmap(None, 7, 7, 0).groups, None);
    }
}
