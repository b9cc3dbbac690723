//! Registers files for passthrough, and releases those that earlier daemons have left, which would keep their blocks.
//!
//! A file whose key still has that value stays registered until its programs have closed it. If the last daemon had too many
//! files to note them all, its successor tries one ID for each open that the mount has served, the latest first. It does so
//! in the background, at about 600,000 a second, and a later daemon goes on where it has stopped.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use fuser::BackingId;

use super::backing_notes::{
    BackingIdRange, BackingIdRangeTableEntry, SharedBackingIdTable, id_steps_before, wrapping_id_distance,
};
use crate::error::Result;
use crate::fuse::passthrough;
use crate::os::backing::BackingFileRegistrar;
use crate::os::device::close_backing;
use crate::sync::spawn;

/// A guessed passthrough backing ID this close above this daemon's newest is not released: the daemon may soon get it.
const OWN_ID_SAFETY_MARGIN: u32 = 1 << 20;

/// Records a connection's passthrough backing files, so that a daemon that takes it over can release them.
#[derive(Debug)]
pub(in crate::fuse) struct BackingFileRegistry {
    notes: SharedBackingIdTable,
    /// The connection. The descriptor that fuser has becomes a socket during a hand-over.
    device: Weak<OwnedFd>,
}

tables!(BackingFileRegistry { notes });

/// A backing file that is registered with the kernel for passthrough, and is released when this is dropped.
pub(crate) struct RegisteredBackingFile {
    number: u32,
    /// `None` during the drop, and for a file that an earlier daemon has registered.
    id: Option<BackingId>,
    noted: Option<(Arc<BackingFileRegistry>, BackingIdRangeTableEntry)>,
    is_left_to_others: AtomicBool,
}

impl RegisteredBackingFile {
    /// Registers a file with the kernel for passthrough, and records its backing ID in `backings` for the next daemon.
    pub(in crate::fuse) fn register(
        backings: Option<&Arc<BackingFileRegistry>>,
        reply: &impl BackingFileRegistrar,
        file: &File,
    ) -> std::io::Result<RegisteredBackingFile> {
        let mut noted = backings.and_then(|all| Some((Arc::clone(all), all.notes.reserve_slot()?)));
        let registered = reply.register(file);
        stall!("backing.registered");
        match (&registered, &mut noted) {
            (Ok((_, number)), Some((all, slot))) => all.notes.record_id(slot, *number),
            (Err(_), Some((all, slot))) => all.notes.free_own_slot(*slot),
            (_, None) => {}
        }
        let (id, number) = registered?;
        Ok(RegisteredBackingFile { number, id: Some(id), noted, is_left_to_others: AtomicBool::new(false) })
    }

    pub(in crate::fuse) fn number(&self) -> u32 {
        self.number
    }

    /// Keeps the file registered after the drop, since the next daemon may answer opens with it.
    pub(in crate::fuse) fn leave_to_next_daemon(&self) {
        self.is_left_to_others.store(true, Ordering::Relaxed);
    }

    /// Leaves a file of [`BackingFileRegistry::take_over`] to the thread that releases the files of earlier daemons.
    pub(in crate::fuse) fn release_in_background(&self) {
        self.is_left_to_others.store(true, Ordering::Relaxed);
        self.noted.iter().for_each(|(all, slot)| all.notes.return_inherited_slot(*slot));
    }
}

impl Drop for RegisteredBackingFile {
    fn drop(&mut self) {
        let Some((all, slot)) = self.noted.take() else { return };
        self.id.take().map(BackingId::into_raw);
        if !*self.is_left_to_others.get_mut() {
            all.release(self.number, slot);
        }
    }
}

impl BackingFileRegistry {
    /// Opens the table of backing IDs in the `journal` file. `was_served` says whether the connection had another daemon.
    pub(in crate::fuse) fn open(
        journal: &File,
        was_served: bool,
        device: &Arc<OwnedFd>,
    ) -> Result<BackingFileRegistry> {
        Ok(BackingFileRegistry {
            notes: SharedBackingIdTable::open(journal, was_served)?,
            device: Arc::downgrade(device),
        })
    }

    /// Takes charge of a file that an earlier daemon has registered. `None` if that daemon has released it.
    pub(in crate::fuse) fn take_over(self: &Arc<Self>, number: u32) -> Option<RegisteredBackingFile> {
        let noted = Some((Arc::clone(self), self.notes.take_inherited_slot_of(number)?));
        Some(RegisteredBackingFile { number, id: None, noted, is_left_to_others: AtomicBool::new(false) })
    }

    /// Releases one of this daemon's backing files. After a failure its ID stays recorded, for the next daemon to release.
    fn release(&self, number: u32, slot: BackingIdRangeTableEntry) {
        match self.device.upgrade().map(|device| close_backing(device.as_fd(), number)) {
            Some(Ok(())) => self.notes.free_own_slot(slot),
            Some(Err(e)) => log::debug!("cannot release a passthrough file: {e}"),
            None => {}
        }
    }

    /// Tests passthrough with `file`. Returns this daemon's first backing ID, and records it so that a crash leaks nothing.
    pub(in crate::fuse) fn probe_and_get_first_backing_id(
        &self,
        connection: impl AsFd,
        file: &File,
    ) -> Result<u32> {
        let slot = self.notes.reserve_slot();
        let tried = passthrough::try_register_backing_file(connection, file);
        if let Some(mut slot) = slot {
            tried.iter().for_each(|number| self.notes.record_id(&mut slot, *number));
            self.notes.free_own_slot(slot);
        }
        tried
    }

    /// Releases the backing files of earlier daemons on a thread, since freeing their blocks may wait for the disk. Files
    /// that programs have open stay usable. `first` is the first backing ID of this daemon.
    pub(in crate::fuse) fn release_earlier_daemons_backing_files(self: &Arc<Self>, first: u32) -> Result<()> {
        let slots = self.notes.take_inherited_backing_id_ranges(first);
        if slots.is_empty() {
            return Ok(());
        }
        let all = Arc::clone(self);
        spawn("fencefs-backing", move || {
            let mut tried = 0_u64;
            let mut released = 0_u64;
            let mut release = |number| {
                let device = all.device.upgrade()?;
                tried += 1;
                released += u64::from(close_backing(device.as_fd(), number).is_ok());
                Some(())
            };
            _ = slots
                .into_iter()
                .try_for_each(|slot| release_ids_in_range(&all.notes, slot, first, &mut release));
            log::info!(
                "released {released} files that earlier daemons had registered for passthrough, in {tried} tries"
            );
        })
    }
}

/// Calls `release` for the backing IDs in an earlier daemon's range, the newest first, until it returns `None`.
fn release_ids_in_range(
    notes: &SharedBackingIdTable,
    mut slot: BackingIdRangeTableEntry,
    first: u32,
    release: &mut impl FnMut(u32) -> Option<()>,
) -> Option<()> {
    // A single ID is safe to release, since the kernel reuses no registered ID. A longer range may include our own.
    let is_exact = slot.note.count() == 1;
    let may_be_own = |number| {
        wrapping_id_distance(first, number)
            <= wrapping_id_distance(first, notes.last_registered_id()) + OWN_ID_SAFETY_MARGIN
    };
    loop {
        let BackingIdRange { oldest, newest } = slot.note;
        if is_exact || !may_be_own(newest) {
            release(newest)?;
        }
        if slot.note.count() == 1 {
            notes.clear_slot(slot);
            return Some(());
        }
        notes.replace_range(&mut slot, BackingIdRange { oldest, newest: id_steps_before(newest, 1) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HIGHEST: u32 = i32::MAX as u32;

    fn journal() -> File {
        crate::os::memory_file("journal").unwrap()
    }

    fn register(notes: &SharedBackingIdTable, number: u32) -> BackingIdRangeTableEntry {
        let mut slot = notes.reserve_slot().unwrap();
        notes.record_id(&mut slot, number);
        slot
    }

    /// The first `most` old backing IDs that a new daemon tries to release, if its own IDs go from `first` to `last`.
    fn tried(file: &File, first: u32, last: u32, most: usize) -> Vec<u32> {
        let notes = SharedBackingIdTable::open(file, true).unwrap();
        notes.free_own_slot(register(&notes, last));
        let mut numbers = Vec::new();
        let mut release = |number| (numbers.len() < most).then(|| numbers.push(number));
        let mut slots = notes.take_inherited_backing_id_ranges(first).into_iter();
        _ = slots.try_for_each(|slot| release_ids_in_range(&notes, slot, first, &mut release));
        numbers
    }

    #[test]
    fn only_the_numbers_in_use_are_tried_also_after_a_wrap() {
        let file = journal();
        let notes = SharedBackingIdTable::open(&file, false).unwrap();
        register(&notes, 20);
        (21..5000).for_each(|number| notes.free_own_slot(register(&notes, number)));
        register(&notes, HIGHEST);
        register(&notes, 3);
        assert_eq!(tried(&file, 10, 30, 99), [3, 20, HIGHEST]);
        assert_eq!(tried(&file, 31, 31, 99), [0; 0]);
    }

    #[test]
    fn a_number_that_a_crash_kept_from_its_note_is_tried() {
        let file = journal();
        let notes = SharedBackingIdTable::open(&file, false).unwrap();
        notes.free_own_slot(register(&notes, HIGHEST - 1));
        notes.reserve_slot().unwrap();
        notes.free_own_slot(register(&notes, 2));
        assert_eq!(tried(&file, 3, 3, 99), [2, 1, HIGHEST]);
    }

    #[test]
    fn after_a_daemon_without_notes_the_latest_numbers_come_first_and_none_is_tried_twice() {
        let file = journal();
        assert_eq!(tried(&file, 70_000, 70_000, 2), [69_999, 69_998]);
        assert_eq!(tried(&file, 80_000, 80_000, usize::MAX), Vec::from_iter((1..69_998).rev()));
        assert_eq!(tried(&file, 80_001, 80_001, 99), [0; 0]);
        assert_eq!(tried(&journal(), 3, 3, 4), [2, 1, HIGHEST, HIGHEST - 1], "they may have just wrapped");
    }

    #[test]
    fn a_daemon_tries_none_of_its_own_numbers_when_they_wrap() {
        let file = journal();
        assert_eq!(tried(&file, 70_000, 70_000, 0), [0; 0]);
        assert_eq!(tried(&file, HIGHEST - 5, 60_000, 99), [0; 0]);
    }

    #[test]
    fn a_daemon_that_ends_late_erases_no_note_of_the_next() {
        let file = journal();
        let old = SharedBackingIdTable::open(&file, false).unwrap();
        let open = register(&old, 1);
        let next = SharedBackingIdTable::open(&file, true).unwrap();
        next.take_inherited_backing_id_ranges(2).into_iter().for_each(|slot| next.clear_slot(slot));
        register(&SharedBackingIdTable::open(&file, true).unwrap(), 3);
        old.free_own_slot(open);
        assert_eq!(tried(&file, 4, 4, 99), [3]);
    }
}
