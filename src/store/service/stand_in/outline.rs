//! The *outline* of a store: its tenants and their upper directories, with their owners, modes, ACLs and limits.
//!
//! A stand-in store, or a store on a new drive, begins with the last store's outline, so that programs find their paths.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::StandInTransfer;
use super::directory_settings::{AttributeSource, DirectorySettings, TenantPart};
use crate::config::Durability;
use crate::config::limits;
use crate::error::{Kind, Result};
use crate::format::layout;
use crate::key::{Key, Tenant};
use crate::ledger::{Applied, Baseline};
use crate::os::{Dir, EntryType};
use crate::percent::{decode, encode};
use crate::scope::{Generation, Scope};
use crate::store::StoreRoot;
use crate::store::base::index::{NodeId, ROOT};
use crate::store::base::root::root_file::{read_root_file, write_root_file};
use crate::store::names::tenants::tenant_limits::TenantLimits;

/// The most directories below the tenants that are recreated in a stand-in store. Clients wait while they are made.
const MAX_OUTLINE_DIRECTORIES: usize = 4096;

/// No tenant can have this name.
const DELETED_TENANTS: &str = "*";

/// An outline of a store's tenants and upper directories. Releases exchange it as JSON, so do not rename the fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outline {
    storage_id: String,
    /// By path, so that parents come first. The root's path is empty, and each name adds a slash and its encoding.
    directories: BTreeMap<String, DirectorySettings>,
    /// The generation of each tenant's latest removal, recently deleted tenants included. The global scope's name is empty.
    removals: BTreeMap<String, u64>,
    /// The minimum epoch of each tenant name. It takes the place of the ledger's removals of long-deleted tenants.
    baseline: Baseline,
    /// The quota set at run time, with the `--size` that it overrides. It lasts only as long as the mount.
    mount_quota: String,
    /// The digests of the pinned keys and of the directories above them, and the complement of each key's digest. They are
    /// not saved in the store.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pins: BTreeSet<u64>,
    /// For each name in `removals` that was cleared while this mount lived, the IDs of the stores that have had that
    /// removal. [`DELETED_TENANTS`] stands for those that the baseline has replaced. It is not saved in the store.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    cleared_stores: BTreeMap<String, BTreeSet<String>>,
    /// The IDs of the stores whose place this one has taken while the mount lived. They are not saved in the store.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    earlier_stores: BTreeSet<String>,
}

impl Outline {
    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    pub(crate) fn runtime_quota_text(&self) -> &str {
        &self.mount_quota
    }

    /// The directories with their paths, parents first.
    pub(in crate::store) fn directories(&self) -> impl Iterator<Item = (&String, &DirectorySettings)> {
        self.directories.iter()
    }

    /// Whether the outline has the directory `name` in a tenant's directory `parent`.
    pub(super) fn has_directory(&self, tenant: &Tenant, parent: &Key, name: &[u8]) -> bool {
        let above = parent.path().into_iter().flatten();
        self.directories.contains_key(&path_of(tenant, above.chain([name])))
    }

    /// The line that, appended to the JSON form, takes a directory and all below it out of the outline.
    pub(crate) fn line_for_gone_directory(tenant: &Tenant, key: Option<&Key>) -> String {
        format!("\n{}\n", path_of(tenant, key.and_then(Key::path).into_iter().flatten()))
    }

    pub(super) fn has_pin_at_or_below(&self, tenant: &Tenant, key: &Key) -> bool {
        self.pins.contains(&pin_digest(tenant, key.as_bytes()))
    }

    pub(super) fn has_pin_at(&self, tenant: &Tenant, key: &Key) -> bool {
        self.pins.contains(&!pin_digest(tenant, key.as_bytes()))
    }

    /// The removals that the store had applied or accepted.
    pub(crate) fn known_removals(&self) -> Applied {
        // Version 0.6 did not save `removals`, only each tenant's epoch.
        let of_tenants = self.directories.iter().filter_map(|(path, directory)| {
            Some((
                decode(path.strip_prefix('/')?.as_bytes())?,
                directory.tenant.as_ref()?.epoch.parse().ok()?,
            ))
        });
        let listed = self.removals.iter().map(|(name, generation)| (name.clone().into_bytes(), *generation));
        let mut removed = Applied::default();
        for (name, generation) in listed.chain(of_tenants) {
            let scope =
                if name.is_empty() { Ok(Scope::Global) } else { Tenant::new(&name).map(Scope::Tenant) };
            if let Ok(scope) = scope {
                removed.advance(&scope, Generation(generation));
            }
        }
        removed
    }

    pub(crate) fn baseline(&self) -> &Baseline {
        &self.baseline
    }

    pub(crate) fn merge_minimum_epochs(&mut self, baseline: &Baseline) {
        self.baseline = self.baseline.merged(baseline);
    }

    /// Adds removals that the store has applied or accepted.
    pub(crate) fn note_removals(&mut self, removals: impl IntoIterator<Item = (Scope, Generation)>) {
        for (scope, generation) in removals {
            let name = scope.tenant().map(Tenant::to_string).unwrap_or_default();
            let latest = self.removals.entry(name).or_default();
            *latest = generation.0.max(*latest);
        }
    }

    /// Notes which removals are new since the `last` outline. A store that replaces another has requested those that it
    /// had missed.
    pub(crate) fn track_removals_since(&mut self, last: &Outline) {
        let own = &self.storage_id;
        let mut cleared = last.cleared_stores.clone();
        cleared.retain(|name, _| name == DELETED_TENANTS || self.removals.contains_key(name));
        for stores in cleared.values_mut() {
            stores.insert(own.clone());
        }
        if *own == last.storage_id {
            for (name, generation) in &self.removals {
                if last.removals.get(name) < Some(generation) {
                    cleared.insert(name.clone(), BTreeSet::from([own.clone()]));
                }
            }
            if self.baseline.generation > last.baseline.generation {
                cleared.insert(DELETED_TENANTS.to_owned(), BTreeSet::from([own.clone()]));
            }
        }
        self.cleared_stores = cleared;
    }

    /// The removals of this mount that a store has missed, oldest first.
    pub(super) fn removals_missed_by(&self, root: &StoreRoot) -> Result<Vec<(Scope, Generation)>> {
        let id = root.storage_id().to_string();
        let has_missed =
            |name: &str| self.cleared_stores.get(name).is_some_and(|stores| !stores.contains(&id));
        let mut missed = self.known_removals().generations_by_scope();
        missed.retain(|(scope, _)| has_missed(scope.tenant().map_or("", Tenant::as_str)));
        if has_missed(DELETED_TENANTS) {
            let own = root.storage().epoch_baseline();
            for tenant in root.tenants_on_disk()? {
                let generation = self.baseline.lowest_epoch_of(&tenant);
                if generation > own.lowest_epoch_of(&tenant) {
                    // The store takes this baseline too, and a removal at or below it counts as finished.
                    missed.push((Scope::Tenant(tenant), Generation(generation.0.saturating_add(1))));
                }
            }
        }
        missed.sort_by_key(|(_, generation)| *generation);
        Ok(missed)
    }

    /// Whether this outline of directories was made by a store other than `root`, as after a drive's replacement.
    pub(crate) fn is_of_another_store(&self, root: &StoreRoot) -> bool {
        !self.is_empty() && self.storage_id != root.storage_id().to_string()
    }

    /// Whether `root` has served this mount before the store of this outline.
    pub(super) fn descends_from(&self, root: &StoreRoot) -> bool {
        self.earlier_stores.contains(&root.storage_id().to_string())
    }

    /// Parses the JSON form, ignoring trailing bytes left from a longer text. Incomplete JSON gives an empty result.
    /// Each further line is the path of a directory that is gone.
    pub(crate) fn parse(text: &[u8]) -> Outline {
        let first = serde_json::Deserializer::from_slice(text).into_iter().next();
        let mut outline: Outline = first.and_then(|parsed| parsed.ok()).unwrap_or_default();
        for gone in String::from_utf8_lossy(text).lines().skip(1).filter(|line| line.starts_with('/')) {
            outline.directories.remove(gone);
            outline.directories.extract_if(paths_below(gone), |_, _| true).for_each(drop);
        }
        outline
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads the outline of directories that a store's last daemon saved, for the stand-in store at the next boot.
    pub(crate) fn read_saved_in_store(store: &Path) -> Outline {
        let text = Dir::open_root(store)
            .and_then(|root| read_root_file(&root, layout::DIRECTORY_SKELETON_FILE, "the outline"));
        Outline { mount_quota: String::new(), ..Outline::parse(&text.ok().flatten().unwrap_or_default()) }
    }

    /// Updates this outline of directories from the tenants of a store that another process has locked. A tenant keeps its
    /// directories unless a removal has cleared it since. `None` if the store is new, or is not the one summarized.
    pub(crate) fn updated_from_tenants_on_disk(&self, store: &Path) -> Result<Option<Outline>> {
        let tenants = match Dir::open_root(&store.join(layout::DATA).join(layout::TENANTS)) {
            Err(e) if e.kind() == Kind::NotFound => return Ok(None),
            opened => opened?,
        };
        let storage_id = StoreRoot::look(store)?.to_string();
        if !self.is_empty() && self.storage_id != storage_id {
            return Ok(None);
        }
        let mut directories =
            BTreeMap::from([(String::new(), DirectorySettings::read_root_or_tenant_permissions(&tenants)?)]);
        for entry in tenants.entries()? {
            let (Ok(tenant), EntryType::Dir) = (Tenant::new(&entry.name), entry.kind) else { continue };
            let top = tenants.open_dir(&entry.name)?;
            let path = format!("/{}", encode(&entry.name));
            let known = self.directories.get(&path).and_then(|it| it.tenant.as_ref());
            let epoch = known.map(|known| known.epoch.clone()).unwrap_or_default();
            if !epoch.is_empty() && top.stat(&epoch)?.is_some() {
                let below = self.directories.range(paths_below(&path));
                directories.extend(below.map(|(path, directory)| (path.clone(), directory.clone())));
            }
            let mut directory = DirectorySettings::read_root_or_tenant_permissions(&top)?;
            directory.tenant = Some(TenantPart::new(epoch, TenantLimits::read(&top, &tenant)?));
            directories.insert(path, directory);
        }
        Ok(Some(Outline {
            storage_id,
            directories,
            removals: self.removals.clone(),
            baseline: self.baseline.clone(),
            mount_quota: self.mount_quota.clone(),
            pins: self.pins.clone(),
            cleared_stores: self.cleared_stores.clone(),
            earlier_stores: self.earlier_stores.clone(),
        }))
    }
}

fn path_of<'a>(tenant: &'a Tenant, below: impl Iterator<Item = &'a [u8]>) -> String {
    let names = [tenant.as_str().as_bytes()].into_iter().chain(below);
    names.flat_map(|name| ["/".to_owned(), encode(name)]).collect()
}

/// The range that holds exactly the paths below `path`, since `0` follows `/` in ASCII.
fn paths_below(path: &str) -> Range<String> {
    format!("{path}/")..format!("{path}0")
}

fn pin_digest(tenant: &Tenant, path: &[u8]) -> u64 {
    xxh3_64_with_seed(path, xxh3_64(tenant.as_str().as_bytes()))
}

impl StandInTransfer {
    /// Summarizes the store's tenants and upper directories, from which a stand-in store can start. Directories without a
    /// record are left out.
    pub(crate) fn build_outline(&self, last: &Outline, source: AttributeSource) -> Outline {
        let mut outline = Outline {
            storage_id: self.base.root.storage_id().to_string(),
            pins: self.pinned_keys(),
            earlier_stores: last.earlier_stores.clone(),
            ..Outline::default()
        };
        if last.is_of_another_store(&self.base.root) {
            outline.earlier_stores.insert(last.storage_id.clone());
        }
        outline.note_removals(
            self.remover.closed_scopes().into_iter().map(|(scope, state)| (scope, state.generation)),
        );
        outline.note_removals(self.base.root.storage().applied().generations_by_scope());
        outline.note_removals(self.base.root.storage().removals_before_joining().generations_by_scope());
        // Read the minimum epochs last. They rise before a removal is dropped from the ledger, so no removal is missed.
        outline.merge_minimum_epochs(&self.base.root.storage().epoch_baseline());
        outline.track_removals_since(last);
        outline.mount_quota =
            self.quotas.runtime_quota_xattr_text().unwrap_or_else(|| last.mount_quota.clone());
        let mut room = MAX_OUTLINE_DIRECTORIES;
        let mut room_by_tenant = HashMap::new();
        let mut pending = VecDeque::from([(ROOT, String::new())]);
        while let Some((id, path)) = pending.pop_front() {
            let Ok(directory) = self.directory_settings_from(source, id, last.directories.get(&path)) else {
                continue;
            };
            let mut children = if room > 0 { self.base.index.subdirectories(id) } else { Vec::new() };
            children.retain(|child| !self.base.node(*child).is_implied_directory);
            if id != ROOT
                && let Ok(tenant_epoch) = self.base.tenant_epoch_of(id)
            {
                let tenants_room =
                    room_by_tenant.entry(tenant_epoch.number).or_insert(limits::MIN_EMPTY_DIRECTORIES_KEPT);
                children.truncate(room.min(*tenants_room));
                *tenants_room -= children.len();
                room -= children.len();
            }
            pending.extend(self.children_with_paths(&path, children));
            outline.directories.insert(path, directory);
        }
        outline
    }

    fn pinned_keys(&self) -> BTreeSet<u64> {
        let mut pins = BTreeSet::new();
        if self.base.index.lock().pinned_bytes() == 0 {
            return pins;
        }
        for id in self.base.index.nodes_where(|node| node.pinned).filter(|id| self.base.node(*id).is_pinned) {
            let Ok((tenant_epoch, place)) = self.records.tenant_epoch_and_record_path(id) else { continue };
            let digest = |path| pin_digest(&tenant_epoch.tenant, path);
            pins.extend(place.key.prefixes().map(digest));
            pins.extend([digest(b""), !digest(place.key.as_bytes())]);
        }
        pins
    }

    /// Saves the outline of the store's directories in the store. `None` deletes it, for a daemon that will not update it.
    pub(crate) fn save_outline(&self, outline: Option<&Outline>) -> Result<()> {
        // A store that somebody is deleting must get no new file.
        self.disk_check.require_store_files_exist()?;
        // A removal may have run meanwhile. The lock orders this write with `prune_saved_outline`.
        let _order = self.remover.lock_tenants();
        match outline.map(|outline| self.outline_without_removed_dirs(outline)) {
            Some(outline) => write_root_file(
                &self.base.root.dir,
                layout::DIRECTORY_SKELETON_FILE,
                &outline.to_json(),
                Durability::Rename,
            ),
            None => self.base.root.dir.unlink(layout::DIRECTORY_SKELETON_FILE).map(drop),
        }
    }

    /// Takes the directories that removals have deleted out of the store's saved outline of its directories.
    pub(crate) fn prune_saved_outline(&self) -> Result<()> {
        // Wait for a write that began before the removal.
        drop(self.remover.lock_tenants());
        let saved = Outline::read_saved_in_store(self.base.root.path.as_path());
        if self.outline_without_removed_dirs(&saved) == saved {
            return Ok(());
        }
        // If the pruned outline cannot be saved, delete the outline, because a full disk must not stop a removal.
        self.save_outline(Some(&saved)).or_else(|_| self.save_outline(None))
    }

    /// Copies an outline of directories, without those of the tenants that a removal has cleared since it was made.
    fn outline_without_removed_dirs(&self, outline: &Outline) -> Outline {
        let is_removed = |path: &str| {
            let (name, _) = path.strip_prefix('/')?.split_once('/')?;
            let epoch: u64 =
                outline.directories.get(&format!("/{name}"))?.tenant.as_ref()?.epoch.parse().ok()?;
            Some(epoch < self.base.root.storage().epoch_of(&Tenant::new(&decode(name.as_bytes())?).ok()?).0)
        };
        let mut kept = outline.clone();
        kept.pins.clear();
        kept.cleared_stores.clear();
        kept.earlier_stores.clear();
        kept.directories.retain(|path, _| is_removed(path) != Some(true));
        kept
    }

    fn children_with_paths(&self, parent: &str, children: Vec<NodeId>) -> Vec<(NodeId, String)> {
        let with_path =
            |id| Some((id, format!("{parent}/{}", encode(&self.tree.parent_and_name(id).ok()?.1))));
        children.into_iter().filter_map(with_path).collect()
    }

    /// Makes the tenants and directories of the `last` store, which this one replaces. If this store `is_blank`, the
    /// directories that it already has get that store's settings too.
    pub(in crate::store) fn recreate_dirs_of_previous_store(&self, last: &Outline, is_blank: bool) {
        for (path, directory) in last.directories() {
            let made = match (self.node_of_path(path), self.parent_and_name_of_path(path)) {
                (Some(id), _) if is_blank => self.apply_directory_settings(id, directory),
                (None, Some((parent, name))) => {
                    self.make_directory_with_settings(parent, &name, directory).map(drop)
                }
                _ => Ok(()),
            };
            if let Err(e) = made {
                log::warn!("cannot make the directory {path}, which programs may be using: {e}");
            }
        }
    }

    /// Finds the node of a path from the root, whose names are percent-encoded as in an [`Outline`].
    pub(in crate::store) fn node_of_path(&self, path: &str) -> Option<NodeId> {
        path.split('/').skip(1).try_fold(ROOT, |dir, name| self.base.child(dir, &decode(name.as_bytes())?))
    }

    /// The parent's node and the decoded last name of a percent-encoded path from the root, if the parent exists.
    pub(in crate::store) fn parent_and_name_of_path(&self, path: &str) -> Option<(NodeId, Vec<u8>)> {
        let (above, name) = path.rsplit_once('/')?;
        let parent = self.node_of_path(above)?;
        self.base.node(parent).is_directory.then_some((parent, decode(name.as_bytes())?))
    }
}
