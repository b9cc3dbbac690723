//! The outline of a store: its tenants and their upper directories, with all that decides who may use them.
//!
//! A stand-in, and the store on a new drive, begin with the outline of the last store. So volumes work on.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::tenant_limits::TenantLimits;
use crate::config::{TenantEviction, limits};
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::Tenant;
use crate::os::{self, Dir, EntryType, SetTime, XattrMode};
use crate::percent::{decode, encode};
use crate::store::disk::top_mode::top_attr;
use crate::store::index::{DirAttr, NodeId, ROOT};
use crate::store::recovery::root_file::{read_root_file, write_root_file};
use crate::store::removal::kept_directories::KEEP_DIRECTORIES;
use crate::store::writing::attributes::SetAttr;
use crate::store::writing::publish::Owner;
use crate::store::{Store, StoreRoot};

/// The most directories below the tenants. Clients wait while a stand-in makes them.
const MOST_DIRECTORIES: usize = 4096;
const TENANT_ATTRIBUTES: [&str; 2] = [KEEP_DIRECTORIES, layout::GROUP_DIRECTORIES];

type Attributes = BTreeMap<String, Vec<u8>>;

/// Daemons of different releases exchange an outline as JSON, so its members keep their names.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outline {
    storage_id: String,
    /// By path, so that parents come first. The root's path is empty, and each name adds a slash and its encoding.
    directories: BTreeMap<String, Directory>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Directory {
    uid: u32,
    gid: u32,
    mode: u32,
    /// The ACLs of a directory, or the [`TENANT_ATTRIBUTES`] of a tenant.
    attributes: Attributes,
    tenant: Option<TenantPart>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct TenantPart {
    epoch: String,
    quota_bytes: Option<u64>,
    reserve_bytes: Option<u64>,
    ttl_seconds: Option<u64>,
    never_evicts: bool,
}

impl TenantPart {
    fn new(epoch: String, limits: TenantLimits) -> TenantPart {
        let TenantLimits { quota_bytes, reserve_bytes, ttl_seconds, evict } = limits;
        let never_evicts = evict == TenantEviction::Never;
        TenantPart { epoch, quota_bytes, reserve_bytes, ttl_seconds, never_evicts }
    }

    fn limits(&self) -> TenantLimits {
        let TenantPart { quota_bytes, reserve_bytes, ttl_seconds, .. } = *self;
        let evict = if self.never_evicts { TenantEviction::Never } else { TenantEviction::Auto };
        TenantLimits { quota_bytes, reserve_bytes, ttl_seconds, evict }
    }
}

impl Directory {
    fn new(attr: DirAttr) -> Directory {
        Directory { uid: attr.uid, gid: attr.gid, mode: attr.mode & 0o7777, ..Directory::default() }
    }

    fn owner(&self) -> Owner {
        Owner { mode: self.mode, uid: self.uid, gid: self.gid }
    }
}

impl Outline {
    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    /// Whether the outline is of another store than this one, as after a drive's replacement.
    pub(crate) fn is_of_another(&self, store: &Store) -> bool {
        !self.is_empty() && self.storage_id != store.root.storage_id().to_string()
    }

    /// The outline in a JSON text, which the rest of a longer one may follow. It is empty if the text is not whole.
    pub(crate) fn parse(text: &[u8]) -> Outline {
        let first = serde_json::Deserializer::from_slice(text).into_iter().next();
        first.and_then(|parsed| parsed.ok()).unwrap_or_default()
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The outline that a store's last daemon has left on the disk, for a stand-in at the next boot.
    pub(crate) fn saved_in(store: &Path) -> Outline {
        let text =
            Dir::open_root(store).and_then(|root| read_root_file(&root, layout::OUTLINE, "the outline"));
        Outline::parse(&text.ok().flatten().unwrap_or_default())
    }

    /// Reads the tenants of a store that another process has locked. A tenant keeps the directories that it has in this
    /// outline, unless a removal has cleared it since. A store that is new will get this outline, which then stays as it is.
    pub(crate) fn with_tenants_of(&self, store: &Path) -> Result<Outline> {
        let tenants = match Dir::open_root(&store.join(layout::DATA).join(layout::TENANTS)) {
            Err(e) if e.kind() == Kind::NotFound => return Ok(self.clone()),
            opened => opened?,
        };
        let storage_id = StoreRoot::look(store)?.to_string();
        if !self.is_empty() && self.storage_id != storage_id {
            return Ok(self.clone());
        }
        let mut directories = BTreeMap::from([(String::new(), Directory::new(top_attr(&tenants)?))]);
        for entry in tenants.entries()? {
            let (Ok(tenant), EntryType::Dir) = (Tenant::new(&entry.name), entry.kind) else { continue };
            let top = tenants.open_dir(&entry.name)?;
            let path = format!("/{}", encode(&entry.name));
            let known = self.directories.get(&path).and_then(|it| it.tenant.as_ref());
            let epoch = known.map(|known| known.epoch.clone()).unwrap_or_default();
            if !epoch.is_empty() && top.stat(&epoch)?.is_some() {
                // The character after the slash is 0.
                let below = self.directories.range(format!("{path}/")..format!("{path}0"));
                directories.extend(below.map(|(path, directory)| (path.clone(), directory.clone())));
            }
            let mut directory = Directory::new(top_attr(&top)?);
            directory.attributes = tenant_attributes(&top)?;
            directory.tenant = Some(TenantPart::new(epoch, TenantLimits::read(&top, &tenant)?));
            directories.insert(path, directory);
        }
        Ok(Outline { storage_id, directories })
    }
}

fn tenant_attributes(top: &Dir) -> Result<Attributes> {
    let mut attributes = Attributes::new();
    for name in TENANT_ATTRIBUTES {
        if let Some(value) = os::xattr_get(top, name, 8)? {
            attributes.insert(name.to_owned(), value);
        }
    }
    Ok(attributes)
}

impl Store {
    /// The store's outline, with the directories nearest to the top. Implied directories are left out, as after a crash.
    /// Without `reads_disk`, or if a read fails, attributes come from the `last` outline.
    pub(crate) fn outline(&self, last: &Outline, reads_disk: bool) -> Outline {
        let mut outline = Outline { storage_id: self.root.storage_id().to_string(), ..Outline::default() };
        let mut room = MOST_DIRECTORIES;
        let mut room_by_tenant = HashMap::new();
        let mut pending = VecDeque::from([(ROOT, String::new())]);
        while let Some((id, path)) = pending.pop_front() {
            let Ok(directory) = self.describe(id, last.directories.get(&path), reads_disk) else { continue };
            let mut children = if room > 0 { self.index.subdirectories(id) } else { Vec::new() };
            children.retain(|child| !self.is_implied(*child));
            if id != ROOT
                && let Ok(home) = self.home_of(id)
            {
                let tenants_room = room_by_tenant.entry(home.number).or_insert(limits::KEPT_DIRECTORIES);
                children.truncate(room.min(*tenants_room));
                *tenants_room -= children.len();
                room -= children.len();
            }
            pending.extend(self.with_paths(&path, children));
            outline.directories.insert(path, directory);
        }
        outline
    }

    /// Saves the outline in the store. `None` deletes it, for a daemon that will not keep it up to date.
    pub(crate) fn save_outline(&self, outline: Option<&Outline>) -> Result<()> {
        // A store that somebody is deleting must get no new file.
        self.require_parts()?;
        match outline {
            Some(outline) => write_root_file(&self.root.dir, layout::OUTLINE, &outline.to_json(), false),
            None => self.root.dir.unlink(layout::OUTLINE).map(drop),
        }
    }

    /// The directories that this stand-in has beyond the outline `first`, at any depth. An implied one counts if it has a file.
    pub(super) fn additions_to(&self, first: &Outline) -> Outline {
        let mut added = Outline::default();
        let mut pending = VecDeque::from([(ROOT, String::new())]);
        while let Some((id, path)) = pending.pop_front() {
            let children = self.index.subdirectories(id);
            let has_file =
                || self.list(id, 0, children.len() + 1).is_ok_and(|it| it.iter().count() > children.len());
            let counts = !first.directories.contains_key(&path) && (!self.is_implied(id) || has_file());
            let fits = added.directories.len() < MOST_DIRECTORIES || self.is_tenant_dir(id);
            if counts
                && fits
                && let Ok(directory) = self.describe(id, None, true)
            {
                added.directories.insert(path.clone(), directory);
            }
            pending.extend(self.with_paths(&path, children));
        }
        added
    }

    fn with_paths(&self, parent: &str, children: Vec<NodeId>) -> Vec<(NodeId, String)> {
        let with_path = |id| Some((id, format!("{parent}/{}", encode(&self.place(id).ok()?.1))));
        children.into_iter().filter_map(with_path).collect()
    }

    fn describe(&self, id: NodeId, last: Option<&Directory>, reads_disk: bool) -> Result<Directory> {
        let mut directory = Directory::new(self.index.lock().dir(id)?.attr);
        if id == ROOT {
            return Ok(directory);
        }
        if self.is_tenant_dir(id) {
            let home = self.home_of(id)?;
            directory.tenant =
                Some(TenantPart::new(home.epoch.to_string(), self.tenant_limits(&home.tenant)?));
        } else if !self.has_acls() {
            return Ok(directory);
        }
        match (reads_disk.then(|| self.read_attributes(id)), last) {
            (Some(Ok(attributes)), _) => directory.attributes = attributes,
            (_, Some(last)) if last.mode == directory.mode || directory.tenant.is_some() => {
                directory.attributes = last.attributes.clone();
            }
            _ if directory.tenant.is_some() => {}
            // The unknown ACL may deny what the mode grants.
            _ => directory.mode &= !0o077,
        }
        Ok(directory)
    }

    fn read_attributes(&self, id: NodeId) -> Result<Attributes> {
        let home = self.home_of(id)?;
        if self.is_tenant_dir(id) {
            return home.top.with(tenant_attributes);
        }
        let key = self.index.lock().key_of(id.slot())?;
        let acls = self.removing().acls_of(&home, &key)?;
        Ok(acls.into_iter().map(|(name, acl)| (name.to_owned(), acl)).collect())
    }

    /// Makes the outline's directories, and gives those that exist the outline's settings.
    pub(crate) fn copy_outline(self: &Arc<Self>, outline: &Outline) -> Result<()> {
        for (path, directory) in &outline.directories {
            let id = match self.place_of_path(path) {
                Some((parent, name)) => match self.child(parent, &name) {
                    Some(id) => id,
                    None => self.make_dir(parent, &name, directory.owner())?,
                },
                None if path.is_empty() => ROOT,
                None => continue,
            };
            if self.is_directory(id) {
                self.configure(id, directory)?;
            }
        }
        Ok(())
    }

    /// Makes the outline's directories that are missing, where `may_create` allows that to their owners.
    pub(super) fn add_outline(
        self: &Arc<Self>,
        outline: &Outline,
        may_create: impl Fn(NodeId, Owner) -> bool,
    ) {
        for (path, directory) in &outline.directories {
            let Some((parent, name)) = self.place_of_path(path) else { continue };
            if self.child(parent, &name).is_some() || !may_create(parent, directory.owner()) {
                continue;
            }
            let made = self.make_dir(parent, &name, directory.owner());
            if let Err(e) = made.and_then(|id| self.configure(id, directory)) {
                log::warn!("cannot make the directory {path}, which programs may be using: {e}");
            }
        }
    }

    /// The parent and the name of an outline's path, if the parent exists.
    fn place_of_path(&self, path: &str) -> Option<(NodeId, Vec<u8>)> {
        let (above, name) = path.rsplit_once('/')?;
        let mut parent = ROOT;
        for name in above.split('/').skip(1) {
            parent = self.child(parent, &decode(name.as_bytes())?)?;
        }
        self.is_directory(parent).then_some((parent, decode(name.as_bytes())?))
    }

    fn configure(&self, id: NodeId, directory: &Directory) -> Result<()> {
        let Directory { uid, gid, mode, .. } = *directory;
        let now = Directory::new(self.index.lock().dir(id)?.attr);
        if (now.uid, now.gid, now.mode) != (uid, gid, mode) {
            let keep = SetTime::Keep;
            self.set_attr(
                id,
                &SetAttr { mode: Some(mode), uid: Some(uid), gid: Some(gid), atime: keep, mtime: keep },
            )?;
        }
        match &directory.tenant {
            Some(part) => self.configure_tenant(id, part.limits(), &directory.attributes),
            None if directory.attributes.is_empty() => Ok(()),
            None => self.set_acls(id, &directory.attributes),
        }
    }

    fn configure_tenant(&self, id: NodeId, limits: TenantLimits, attributes: &Attributes) -> Result<()> {
        for (name, value) in attributes {
            self.set_tenant_attribute(id, name, Some(value))?;
        }
        let tenant = &self.home_of(id)?.tenant;
        self.set_first_limits(tenant, limits)?;
        if self.tenant_limits(tenant)? != limits {
            log::warn!(
                "tenant {tenant} gets no reserve and can be evicted, since the drive has no room for its reserve"
            );
        }
        Ok(())
    }

    fn set_acls(&self, id: NodeId, acls: &Attributes) -> Result<()> {
        let file = self.attribute_file(id)?.ok_or_else(|| Error::new(Kind::Invalid, "it can have no ACL"))?;
        self.note_acls();
        for (name, acl) in acls {
            os::xattr_set(&file, name, acl, XattrMode::Set)?;
        }
        self.capacity().recount(id, &file)
    }
}
