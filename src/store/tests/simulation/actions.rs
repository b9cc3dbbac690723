//! Carries out a simulated operation on the store, with the calls that the FUSE layer or the removal thread makes for it.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::limits::Binding;
use super::model::{PERIOD_SECONDS, TTL_SECONDS};
use super::steps::{Data, Op, Path};
use super::world::{World, Writer};
use crate::config::{DeclaredSettings, TenantDeclaration, TenantsFile, limits};
use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind};
use crate::ledger::Pending;
use crate::os::{self, SetTime, Timespec};
use crate::scope::{Generation, Scope};
use crate::store::base::disk::superseded::StoreBeingOpened;
use crate::store::base::threads::turn::Turn;
use crate::store::service::stand_in::absent::{Absence, AbsentNames};
use crate::store::space::lifetimes::retention::TEST_CLOCK_ADVANCE_SECONDS;
use crate::store::tests::{owner, tenant};
use crate::store::values::reader::get::ReadFrom;
use crate::store::{NodeId, SetAttr, Staged, Store};

/// The mtime that `Op::Age` gives a value: so far in the past that any time to live has run out.
pub(super) const LONG_AGO: Timespec = Timespec { sec: 1000, nsec: 0 };

pub(super) fn gone() -> Error {
    Error::new(Kind::NotFound, "no such key")
}

pub(super) fn node(store: &Store, path: &Path) -> Result<NodeId> {
    match path.key.as_str() {
        "" => store.tree.tenant_node(&tenant(path.tenant)),
        joined => {
            store.records.find_key(&tenant(path.tenant), &Key::new(joined.as_bytes())?)?.ok_or_else(gone)
        }
    }
}

impl Data {
    /// Whether the value is put as a temporary file, whose publication `--defer-temp-files` puts off until its rename.
    fn is_temporary(self) -> bool {
        self.tag.is_multiple_of(3)
    }
}

fn write(file: &File, offset: usize, data: Data) -> Result<()> {
    file.write_all_at(&data.bytes(), offset as u64).map_err(|e| Error::os("cannot write", e))
}

impl World<'_> {
    pub(super) fn act(&mut self, op: &Op) -> Result<()> {
        let store = self.store().clone();
        let parent = |path: &Path| node(&store, &path.parent());
        match op {
            Op::Put { path, data, pinned } => {
                let mut staged = self.stage(path, *data)?;
                staged.pinned = *pinned;
                if data.is_temporary() {
                    if data.tag % 5 == 0 {
                        store.writer.prepare_to_link_tmpfile(&mut staged, parent(path)?, path.name())?;
                    }
                    let attr = crate::os::stat(&**staged.file())?;
                    store.writer.reserve_for_deferred_publication(&mut staged, &attr)?;
                    // For a third of the values, record a shorter length at the close, as if they had grown since.
                    staged.closed_bytes = Some(attr.size_bytes.saturating_sub((data.tag % 9 == 3).into()));
                    staged.mark_as_renamed_by(None);
                }
                self.publish(&mut staged, data.tag % 2 == 0)
            }
            Op::Get(path) => {
                let id = node(&store, path)?;
                store.tree.attr(id).and(store.reader.open_value(id, None, ReadFrom::PageCache)).map(drop)
            }
            Op::Edit { path, offset, data } => self.edit(path, *offset, *data),
            Op::Truncate { path, length } => store.editor.truncate(node(&store, path)?, *length as u64),
            Op::Rename { from, to, how } => store
                .namespace
                .rename((parent(from)?, from.name()), (parent(to)?, to.name()), *how, None)
                .map(drop),
            Op::Unlink(path) => store.namespace.unlink(parent(path)?, path.name()),
            Op::Supersede(path) if self.model.value(path).is_some_and(|it| it.bytes.len() % 2 == 0) => {
                miss_in_stand_in(&store, path)
            }
            Op::Supersede(path) => {
                let identity = store.tree.tenant_key_and_record_location(node(&store, path)?)?;
                let listed = StoreBeingOpened::new(store.path(), None, false)
                    .list_key_as_superseded(&identity.tenant, &identity.key);
                let id = node(&store, path)?;
                let is_unevictable = store.records.is_unevictable(id);
                let dropped = match listed {
                    // A takeover from the stand-in store keeps an unevictable value, so a later unlink must find it.
                    Ok(()) if is_unevictable => store
                        .stand_in
                        .take_over_from_stand_in_store(None, &Default::default())
                        .and_then(|()| {
                            assert!(
                                node(&store, path).is_ok(),
                                "the change back has taken a value that cannot be evicted"
                            );
                            store.namespace.unlink(parent(path)?, path.name())
                        }),
                    Ok(()) => store.stand_in.take_over_from_stand_in_store(None, &Default::default()),
                    // The list of superseded keys cannot be written, so fall back to a plain unlink.
                    Err(_) => store.namespace.unlink(parent(path)?, path.name()),
                };
                // A failure leaves the file of superseded keys behind. A real start would end, but this store goes on.
                drop(std::fs::remove_file(store.path().join(crate::format::layout::SUPERSEDED_KEYS_FILE)));
                // The operation succeeded if the value is gone, even if the sync or deleting the key list then failed.
                if node(&store, path).is_err() { Ok(()) } else { dropped }
            }
            Op::MakeDir(path) => store.namespace.make_dir(parent(path)?, path.name(), owner()).map(drop),
            Op::RemoveDir(path) => store.namespace.remove_dir(parent(path)?, path.name()),
            Op::MakeLink(path, target) => {
                store.namespace.make_symlink(parent(path)?, path.name(), &target.bytes(), owner()).map(drop)
            }
            Op::Pin(path, pinned) => store.attributes.set_pinned(node(&store, path)?, *pinned),
            Op::Retain(path, periods) => {
                let seconds = (periods * PERIOD_SECONDS).saturating_sub(PERIOD_SECONDS / 2);
                store.attributes.set_retention(node(&store, path)?, seconds.into())
            }
            Op::Wait => {
                TEST_CLOCK_ADVANCE_SECONDS.fetch_add(PERIOD_SECONDS, std::sync::atomic::Ordering::Relaxed);
                while store.lifetimes.end_due_retentions(Turn::endless()).is_zero() {}
                Ok(())
            }
            Op::SetTtl(path, has_ttl) => {
                store.attributes.set_ttl(node(&store, path)?, has_ttl.then_some(TTL_SECONDS)).map(drop)
            }
            Op::Age(path) => {
                let set = SetAttr {
                    mode: None,
                    uid: None,
                    gid: None,
                    atime: SetTime::Keep,
                    mtime: SetTime::At(LONG_AGO),
                };
                store.attributes.set_attr(node(&store, path)?, &set)
            }
            Op::Open { writer, path, data } => {
                let staged = self.stage(path, *data)?;
                self.open_files.note_opened(&staged, *data);
                self.writers[*writer] = Some(Writer {
                    staged,
                    tenant: path.tenant,
                    data: *data,
                    is_cancelled: false,
                    has_failed_sync: false,
                });
                Ok(())
            }
            Op::OpenUnnamed { writer, dir, data } => {
                let staged = self.fill(store.writer.stage_unnamed(node(&store, dir)?, owner())?, *data)?;
                self.open_files.note_opened(&staged, *data);
                self.writers[*writer] = Some(Writer {
                    staged,
                    tenant: dir.tenant,
                    data: *data,
                    is_cancelled: false,
                    has_failed_sync: false,
                });
                Ok(())
            }
            Op::Name { writer, path } => self.writers[*writer].as_mut().map_or(Ok(()), |writer| {
                store.writer.name_unnamed_value(&mut writer.staged, parent(path)?, path.name(), None)
            }),
            Op::Sync { writer } => self.writers[*writer].as_mut().map_or(Ok(()), |writer| {
                // Simulate the data loss of a failed sync: Linux marks the pages clean and may drop them, so the
                // written data reads as zeros.
                writer.staged.write_out().inspect_err(|_| {
                    writer.has_failed_sync = true;
                    let file = writer.staged.file();
                    file.set_len(0).and_then(|()| file.set_len(writer.data.length as u64)).unwrap();
                })
            }),
            Op::Close { writer } => {
                self.writers[*writer].take().map_or(Ok(()), |mut w| self.publish(&mut w.staged, true))
            }
            Op::Hold { path, edits } => self.hold(path, *edits),
            Op::LetGo => {
                self.open_files.let_go();
                store.survivors.release_closed_and_count_unlinked();
                Ok(())
            }
            Op::GrowSurvivors(bytes) => {
                self.grow_survivors(*bytes);
                Ok(())
            }
            Op::MakeTenant(name) => store.make_own_tenant(name.as_bytes(), 0o755).map(drop),
            Op::RemoveTenant(name) => {
                store.tenants.remove_tenant(name.as_bytes()).map(|()| self.cancel_writers(Some(name)))
            }
            // Tenant `b` gets its limits from a declaration, as in the file of `--tenants`.
            Op::SetLimits("b", new) if store.tree.tenant_node(&tenant("b")).is_ok() => {
                let settings = DeclaredSettings {
                    quota_bytes: Some(new.quota_bytes),
                    reserve_bytes: Some(new.reserve_bytes),
                    ttl_seconds: Some(new.ttl_seconds),
                    evict: Some(new.evict),
                    ..DeclaredSettings::default()
                };
                let declared = TenantDeclaration { tenant: tenant("b"), settings, line: 1, limits_line: 1 };
                let file =
                    TenantsFile { path: "tenants.toml".into(), text: String::new(), tenants: vec![declared] };
                store.tenants.apply_tenants_file(&file, &|_, _| {})?;
                // The store gives a reason exactly when the declared limits are not in force. That counts as a refusal.
                let misfit = store.errors.unapplied_limits_reason(&tenant("b"));
                let wanted = store.tenants.declared_limits(&tenant("b"), *new);
                assert_eq!(
                    misfit.is_none(),
                    wanted == store.tree.tenant_limits(&tenant("b")).ok(),
                    "{misfit:?}"
                );
                self.waiting_limits = misfit.is_some().then_some(*new);
                misfit.map_or(Ok(()), |why| Err(Error::new(Kind::Invalid, why)))
            }
            Op::SetLimits(name, new) => {
                store.tenants.change_tenant_limits(&tenant(name), |limits| *limits = *new)
            }
            Op::RetryLimits => self.retry_limits(),
            Op::KeepDirectories(name, keeps) => {
                store.attributes.set_removals_keep_directories(node(&store, &Path::top(name))?, *keeps)
            }
            Op::Remove { tenant: name, mode, at_once } => {
                self.generation += 1;
                let scope = name.map_or(Scope::Global, |name| Scope::Tenant(tenant(name)));
                let removal = Pending { scope, generation: Generation(self.generation), mode: *mode };
                // Reference some directories, as a bind mount does. A removal that keeps them reuses their nodes.
                let held = self.kept_dirs.iter().step_by(2).filter_map(|dir| node(&store, dir).ok());
                let held: Vec<_> = held
                    .filter(|id| store.node(*id).is_directory && store.tree.add_reference(*id).is_ok())
                    .collect();
                store.remover.accept_removal(&removal);
                self.pending.push(removal);
                self.cancel_writers(*name);
                let finished = if *at_once { self.finish_removals() } else { Ok(()) };
                held.into_iter().for_each(|id| store.tree.release_references(id, 1));
                finished
            }
            Op::FinishRemovals => self.finish_removals(),
            Op::CollectTrash => store.remover.empty_trash().map(drop),
            Op::Evict { to_percent } => {
                store.evictor.evict_to_percent(*to_percent);
                Ok(())
            }
            Op::Background => {
                store.watch.sample_writes();
                store.disk.delete_all_precreated_files();
                store.evictor.scan_deadlines_and_delete_expired(Turn::endless());
                store.mover.advance_all_directory_renames(limits::FOLLOWERS_AT_ONCE, Turn::endless());
                store.evictor.reclaim_excess_empty_directories(Turn::endless());
                if self.binding == Binding::Inodes {
                    // The inodes of the reclaimed directories would raise the limit under test.
                    self.adjust_room();
                }
                store.evictor.evict_to_watermarks();
                store.survivors.poll_open_files();
                Ok(())
            }
            Op::Restart { is_clean: true, runs_fsck } => {
                // A clean restart without an fsck in between is simulated as a reload, which hands the mount over.
                if !runs_fsck {
                    store.recovery.save_state_ahead_of_stop();
                    store.recovery.note_next_daemon_follows();
                }
                if self.disk.has_handles {
                    self.keep_files_open(true);
                }
                self.writers.fill_with(|| None);
                self.open_files.let_go_of_all();
                store.close()
            }
            Op::Restart { .. } if self.disk.has_handles => {
                self.keep_files_open(false);
                Ok(())
            }
            Op::FailSync(then) => {
                self.go_on_after_failure(*then);
                Ok(())
            }
            Op::Restart { .. }
            | Op::CutPower
            | Op::Rest
            | Op::FailFile(_)
            | Op::FillDisk
            | Op::FreeDisk
            | Op::Squeeze
            | Op::BreakDisk { .. }
            | Op::RepairDisk => Ok(()),
        }
    }

    /// Retries tenant `b`'s declared limits. If they stay unapplied, returns why they do not fit, or `Corrupt` if they do.
    fn retry_limits(&mut self) -> Result<()> {
        let Some(wanted) = self.waiting_limits else { return Ok(()) };
        self.store().tenants.retry_unapplied_limits();
        if self.store().tree.tenant_limits(&tenant("b"))? == wanted {
            self.waiting_limits = None;
            return Ok(());
        }
        self.store().tenants.change_tenant_limits(&tenant("b"), |limits| *limits = wanted)?;
        Err(Error::new(Kind::Corrupt, "declared limits that fit were not applied"))
    }

    fn stage(&self, path: &Path, data: Data) -> Result<Staged> {
        let store = self.store();
        let staged = match node(store, &path.parent())? {
            dir if data.is_temporary() => store.writer.stage_temporary(dir, path.name(), owner())?,
            dir => store.writer.stage(dir, path.name(), RecordKind::File, owner())?,
        };
        store.writer.precreate_file_for_next_value();
        self.fill(staged, data)
    }

    fn fill(&self, staged: Staged, data: Data) -> Result<Staged> {
        if data.length > 0 {
            self.store().allocator.grant_space_up_to_offset(
                staged.node(),
                staged.file(),
                data.length as u64,
            )?;
            write(staged.file(), 0, data)?;
        }
        Ok(staged)
    }

    /// Publishes a staged value as the mount does. With `still_open`, FUSE's flush publishes and the later release ends
    /// the writing. Without it, the release does both at once.
    fn publish(&self, staged: &mut Staged, still_open: bool) -> Result<()> {
        let writer = if still_open { crate::store::Writer::StillOpen } else { crate::store::Writer::Closed };
        let published = self.store().writer.publish(staged, writer).map(drop);
        if still_open && staged.is_published() {
            published.and(self.store().writer.end_edit_of_published(staged))
        } else {
            published
        }
    }

    fn edit(&mut self, path: &Path, offset: usize, data: Data) -> Result<()> {
        let store = self.store().clone();
        let id = node(&store, path)?;
        let end = (offset + data.length) as u64;
        let (file, _) = store.begin_changing_edit(id)?.ok_or_else(gone)?;
        let room = store.allocator.grant_space_up_to_offset(id, &file, end).and_then(|granted| {
            if granted {
                Ok(())
            } else {
                store.allocator.check_edit_growth_or_evict_value(id, &crate::os::stat(&*file)?, 0..end, false)
            }
        });
        let written =
            room.and_then(|()| write(&file, offset, data).inspect_err(|_| self.is_write_cut = true));
        let closed = store.editor.enforce_limits_at_edit_close(id, &file);
        written.and(closed).and(store.editor.end_edit(id, &file))
    }

    fn cancel_writers(&mut self, of: Option<&str>) {
        for writer in self.writers.iter_mut().flatten() {
            writer.is_cancelled |= of.is_none_or(|name| name == writer.tenant);
        }
    }

    fn finish_removals(&mut self) -> Result<()> {
        while let Some(removal) = self.pending.first() {
            let store = self.store();
            let Pending { scope, generation, .. } = removal;
            let applied = if store.storage().covers(scope, *generation) {
                Ok(())
            } else {
                store.remover.remove(removal)
            };
            let opened = applied.and_then(|()| store.remover.open_scope(scope, *generation));
            opened.inspect_err(|e| store.remover.note_removal_failed(scope, *generation, e))?;
            self.pending.remove(0);
        }
        Ok(())
    }
}

/// Returns the names of the user extended attributes on a tenant's epoch directory.
pub(super) fn epoch_attributes(store: &Store, name: &str) -> Vec<String> {
    let listed = store
        .tenant_epoch(&tenant(name))
        .and_then(|tenant_epoch| tenant_epoch.dir.with(|dir| os::xattr_list(dir)));
    listed.unwrap_or_default().into_iter().filter(|name| name.starts_with("user.")).collect()
}

/// A stand-in has reported a value as absent, and the store serves again. A value that is kept for ever stays until its unlink.
fn miss_in_stand_in(store: &std::sync::Arc<crate::store::Store>, path: &Path) -> Result<()> {
    let id = node(store, path)?;
    let identity = store.tree.tenant_key_and_record_location(id)?;
    let is_unevictable = store.node(id).is_pinned || store.index.lock().is_never_evicted(id);
    let dir = tempfile::tempdir().unwrap();
    let mut names = AbsentNames::read(dir.path().into()).unwrap();
    names.note(&identity.tenant, &identity.key, Absence::Missed).unwrap();
    let dropped = store.stand_in.drop_absent_values(&names, &Default::default());
    if is_unevictable {
        assert!(node(store, path).is_ok(), "a miss in the stand-in has cost a value that cannot be evicted");
        let (parent, name) = store.tree.parent_and_name(id)?;
        return store.namespace.unlink(parent, &name);
    }
    // The value is gone even if the sync has failed afterwards.
    if node(store, path).is_err() { Ok(()) } else { dropped }
}
