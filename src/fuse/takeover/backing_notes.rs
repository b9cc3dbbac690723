//! A table of the backing IDs of the files that are registered for passthrough, kept for the next daemon.
//!
//! The kernel keeps a registered file until somebody releases its ID, and cannot list the IDs. It gives them out upwards,
//! and begins again at 1 after the highest (`idr_alloc_cyclic`).
//!
//! The table lies in the inode journal's file, before its text, so the supervisor need not know of it.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fuse::inodes::{journal, postponed};
use crate::os::shared_words::SharedAtomicMapping;

const HIGHEST_BACKING_ID: u32 = i32::MAX as u32;

/// The index of the word that says whether the table lists all backing IDs. Word 0 is the inode journal's header.
const COMPLETENESS_WORD_INDEX: usize = 1;
/// Marks the table of backing IDs as complete. No text of the journal can look like it.
const ID_TABLE_COMPLETE_MAGIC: u64 = 0xffba_c41d_0000_0001;
/// The index of the table's word with the backing ID that was registered last.
const LAST_ID_WORD_INDEX: usize = 2;
/// The index of the table's word with the count of the slots that were ever used.
const USED_SLOTS_WORD_INDEX: usize = 3;
const FIRST_SLOT_WORD_INDEX: usize = 4;

/// The fewest backing IDs to release if the previous daemon recorded none, since the ID counter may have just wrapped.
const MIN_IDS_TO_RELEASE_IF_UNKNOWN: u32 = 1 << 16;

/// How many steps lead upwards from one backing ID to another, wrapping around after the highest.
pub(super) fn wrapping_id_distance(from: u32, to: u32) -> u32 {
    (i64::from(to) - i64::from(from)).rem_euclid(HIGHEST_BACKING_ID.into()) as u32
}

/// The backing ID that is `steps` before `number`, wrapping around below 1.
pub(super) fn id_steps_before(number: u32, steps: u32) -> u32 {
    wrapping_id_distance(steps + 1, number) + 1
}

/// The backing IDs from `oldest` upwards to `newest`, any of which may belong to a registered passthrough file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackingIdRange {
    pub(super) oldest: u32,
    pub(super) newest: u32,
}

impl BackingIdRange {
    /// A value of `newest` which says that the range reaches up to the next daemon's first backing ID.
    const OPEN_ENDED: u32 = u32::MAX;
    /// The range that stands for all passthrough files of a daemon whose table was incomplete.
    const UNKNOWN: BackingIdRange = BackingIdRange { oldest: 0, newest: BackingIdRange::OPEN_ENDED };

    /// Decodes a slot's word. `None` for 0, which marks a free slot.
    fn from_word(word: u64) -> Option<BackingIdRange> {
        (word != 0).then_some(BackingIdRange { oldest: (word >> 32) as u32, newest: word as u32 })
    }

    fn to_word(self) -> u64 {
        u64::from(self.oldest) << 32 | u64::from(self.newest)
    }

    pub(super) fn count(self) -> u32 {
        wrapping_id_distance(self.oldest, self.newest) + 1
    }

    /// Ends an open-ended range just before `first`, which is the first backing ID of this daemon.
    fn close_open_range_before(self, first: u32) -> BackingIdRange {
        match self {
            BackingIdRange::UNKNOWN => BackingIdRange {
                oldest: id_steps_before(first, (first - 1).max(MIN_IDS_TO_RELEASE_IF_UNKNOWN)),
                newest: id_steps_before(first, 1),
            },
            BackingIdRange { oldest, newest: BackingIdRange::OPEN_ENDED } if oldest == first => {
                BackingIdRange { oldest, newest: oldest }
            }
            BackingIdRange { oldest, newest: BackingIdRange::OPEN_ENDED } => {
                BackingIdRange { oldest, newest: id_steps_before(first, 1) }
            }
            ended => ended,
        }
    }
}

/// A range of backing IDs, and the index of the word that stores it in the shared table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackingIdRangeTableEntry {
    pub(super) note: BackingIdRange,
    at: usize,
}

/// The backing IDs that are registered on one connection, in memory that its successive daemons share.
///
/// INVARIANT: each registered ID is in a slot's range at every moment. The last daemon may still be releasing its files, so
/// no daemon reuses a slot that it has inherited, and a slot changes only if it holds the expected range.
#[derive(Debug)]
pub(super) struct SharedBackingIdTable {
    shared: SharedAtomicMapping,
    free: Mutex<Vec<usize>>,
    /// The slots of earlier daemons, in the order of their ranges.
    inherited: Mutex<BTreeSet<BackingIdRangeTableEntry>>,
}

tables!(SharedBackingIdTable { free, inherited });

impl SharedBackingIdTable {
    /// Maps the table from the inode journal's `file`. This daemon must have rewritten the journal's text already.
    pub(super) fn open(file: &File, was_served: bool) -> Result<SharedBackingIdTable> {
        let shared = SharedAtomicMapping::map(file, postponed::LINE_BUFFER_PAGE_OFFSET)?;
        let words = shared.words();
        if words[COMPLETENESS_WORD_INDEX].load(SeqCst) != ID_TABLE_COMPLETE_MAGIC {
            journal::erase_old_format_journal_area(file)
                .map_err(|e| Error::os("cannot clear the list of passthrough files", e))?;
            if was_served {
                words[FIRST_SLOT_WORD_INDEX].store(BackingIdRange::UNKNOWN.to_word(), SeqCst);
                words[USED_SLOTS_WORD_INDEX].store(1, SeqCst);
            }
            words[COMPLETENESS_WORD_INDEX].store(ID_TABLE_COMPLETE_MAGIC, SeqCst);
        }
        let mut free = Vec::new();
        let mut inherited = BTreeSet::new();
        let used = words[USED_SLOTS_WORD_INDEX].load(SeqCst) as usize;
        for (at, word) in words.iter().enumerate().skip(FIRST_SLOT_WORD_INDEX).take(used) {
            match BackingIdRange::from_word(word.load(SeqCst)) {
                Some(note) => _ = inherited.insert(BackingIdRangeTableEntry { at, note }),
                None => free.push(at),
            }
        }
        Ok(SharedBackingIdTable { shared, free: Mutex::new(free), inherited: Mutex::new(inherited) })
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        &self.shared.words()[at]
    }

    /// A backing ID that was registered lately, or 0.
    pub(super) fn last_registered_id(&self) -> u32 {
        self.word(LAST_ID_WORD_INDEX).load(SeqCst) as u32
    }

    /// Reserves a slot for a file that is about to get a backing ID. If none is left, the next daemon tries all IDs.
    pub(super) fn reserve_slot(&self) -> Option<BackingIdRangeTableEntry> {
        let reused = self.free.lock().pop();
        let at = reused.unwrap_or_else(|| {
            FIRST_SLOT_WORD_INDEX + self.word(USED_SLOTS_WORD_INDEX).fetch_add(1, SeqCst) as usize
        });
        let Some(word) = self.shared.words().get(at) else {
            self.word(COMPLETENESS_WORD_INDEX).store(0, SeqCst);
            return None;
        };
        let note = BackingIdRange {
            oldest: self.last_registered_id() % HIGHEST_BACKING_ID + 1,
            newest: BackingIdRange::OPEN_ENDED,
        };
        word.store(note.to_word(), SeqCst);
        Some(BackingIdRangeTableEntry { at, note })
    }

    /// Stores in a reserved slot the backing ID that the kernel has given its file.
    pub(super) fn record_id(&self, slot: &mut BackingIdRangeTableEntry, number: u32) {
        self.replace_range(slot, BackingIdRange { oldest: number, newest: number });
        self.word(LAST_ID_WORD_INDEX).store(number.into(), SeqCst);
    }

    /// Frees a slot of [`SharedBackingIdTable::reserve_slot`], whose file is not registered any more.
    pub(super) fn free_own_slot(&self, slot: BackingIdRangeTableEntry) {
        self.clear_slot(slot);
        self.free.lock().push(slot.at);
    }

    pub(super) fn replace_range(&self, slot: &mut BackingIdRangeTableEntry, note: BackingIdRange) {
        _ = self.word(slot.at).compare_exchange(slot.note.to_word(), note.to_word(), SeqCst, SeqCst);
        slot.note = note;
    }

    pub(super) fn clear_slot(&self, slot: BackingIdRangeTableEntry) {
        _ = self.word(slot.at).compare_exchange(slot.note.to_word(), 0, SeqCst, SeqCst);
    }

    /// Takes the slot in which an earlier daemon has noted exactly this backing ID.
    pub(super) fn take_inherited_slot_of(&self, number: u32) -> Option<BackingIdRangeTableEntry> {
        let note = BackingIdRange { oldest: number, newest: number };
        let slots =
            BackingIdRangeTableEntry { note, at: 0 }..BackingIdRangeTableEntry { note, at: usize::MAX };
        self.inherited.lock().extract_if(slots, |_| true).next()
    }

    pub(super) fn return_inherited_slot(&self, slot: BackingIdRangeTableEntry) {
        self.inherited.lock().insert(slot);
    }

    /// Takes the ranges of backing IDs that earlier daemons left, the shortest first. `first` is this daemon's first ID.
    pub(super) fn take_inherited_backing_id_ranges(&self, first: u32) -> Vec<BackingIdRangeTableEntry> {
        let mut slots = Vec::from_iter(std::mem::take(&mut *self.inherited.lock()));
        for slot in &mut slots {
            let ended = slot.note.close_open_range_before(first);
            self.replace_range(slot, ended);
        }
        slots.sort_by_key(|slot| slot.note.count());
        slots
    }
}
