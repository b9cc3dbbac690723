//! The numbers of the files that are registered for passthrough, noted for the next daemon.
//!
//! The kernel keeps a registered file until somebody releases its number, and cannot list the numbers. It gives them out
//! upwards, and begins again at 1 after the highest (`idr_alloc_cyclic`).
//!
//! The notes lie in the journal's file, before its text, so they work under the supervisor of any release. A daemon up to
//! version 0.7 notes nothing, and erases all that is before its text.

use std::fs::File;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fuse::inodes::{journal, postponed};
use crate::os::shared_words::SharedWords;

/// The highest number that the kernel gives.
const HIGHEST: u32 = i32::MAX as u32;

/// The index of the word that says whether the notes are complete. Word 0 is the journal's head.
const MARK: usize = 1;
/// The value of that word if the notes are complete. No journal text of an older daemon can look like it.
const COMPLETE: u64 = 0xffba_c41d_0000_0001;
/// The word with the number that was registered last.
const LAST: usize = 2;
/// The word with the count of the slots that were ever used.
const USED: usize = 3;
const FIRST_SLOT: usize = 4;

/// After a daemon that kept no notes, at least this many numbers are tried, since the numbers may have just wrapped.
const LEAST_TRIED: u32 = 1 << 16;

/// How many steps lead upwards from one number to another.
pub(super) fn distance(from: u32, to: u32) -> u32 {
    (i64::from(to) - i64::from(from)).rem_euclid(HIGHEST.into()) as u32
}

/// The number that is `steps` before another.
pub(super) fn before(number: u32, steps: u32) -> u32 {
    distance(steps + 1, number) + 1
}

/// The numbers from `oldest` upwards to `newest`, any of which may be registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BackingNote {
    pub(super) oldest: u32,
    pub(super) newest: u32,
}

impl BackingNote {
    /// A value of `newest` which says that the range reaches up to the next daemon's first number.
    const OPEN: u32 = u32::MAX;
    /// The note that stands for all files of a daemon that kept no notes.
    const UNKNOWN: BackingNote = BackingNote { oldest: 0, newest: BackingNote::OPEN };

    /// Decodes a slot's word. `None` for 0, which marks a free slot.
    fn of(word: u64) -> Option<BackingNote> {
        (word != 0).then_some(BackingNote { oldest: (word >> 32) as u32, newest: word as u32 })
    }

    fn word(self) -> u64 {
        u64::from(self.oldest) << 32 | u64::from(self.newest)
    }

    pub(super) fn count(self) -> u32 {
        distance(self.oldest, self.newest) + 1
    }

    /// Gives an open-ended note its end, for a daemon whose own numbers begin at `first`.
    fn ended_before(self, first: u32) -> BackingNote {
        match self {
            BackingNote::UNKNOWN => {
                BackingNote { oldest: before(first, (first - 1).max(LEAST_TRIED)), newest: before(first, 1) }
            }
            BackingNote { oldest, newest: BackingNote::OPEN } if oldest == first => {
                BackingNote { oldest, newest: oldest }
            }
            BackingNote { oldest, newest: BackingNote::OPEN } => {
                BackingNote { oldest, newest: before(first, 1) }
            }
            ended => ended,
        }
    }
}

/// A note, and the index of its word in the shared mapping.
#[derive(Debug, Clone, Copy)]
pub(super) struct NoteSlot {
    at: usize,
    pub(super) note: BackingNote,
}

/// The notes of one connection.
///
/// INVARIANT: each registered number is in a note at every moment. The last daemon may still be releasing its files, so
/// no daemon reuses a slot that it has inherited, and a slot changes only if it holds the expected note.
#[derive(Debug)]
pub(super) struct BackingNotes {
    shared: SharedWords,
    free: Mutex<Vec<usize>>,
    inherited: Mutex<Vec<NoteSlot>>,
}

tables!(BackingNotes { free, inherited });

impl BackingNotes {
    /// Opens the notes in the journal's file. This daemon must have rewritten the journal's text already.
    pub(super) fn open(file: &File, was_served: bool) -> Result<BackingNotes> {
        let shared = SharedWords::map(file, postponed::PAGE_START)?;
        let words = shared.words();
        if words[MARK].load(SeqCst) != COMPLETE {
            journal::erase_before_text(file)
                .map_err(|e| Error::os("cannot clear the list of passthrough files", e))?;
            if was_served {
                words[FIRST_SLOT].store(BackingNote::UNKNOWN.word(), SeqCst);
                words[USED].store(1, SeqCst);
            }
            words[MARK].store(COMPLETE, SeqCst);
        }
        let mut free = Vec::new();
        let mut inherited = Vec::new();
        let used = words[USED].load(SeqCst) as usize;
        for (at, word) in words.iter().enumerate().skip(FIRST_SLOT).take(used) {
            match BackingNote::of(word.load(SeqCst)) {
                Some(note) => inherited.push(NoteSlot { at, note }),
                None => free.push(at),
            }
        }
        Ok(BackingNotes { shared, free: Mutex::new(free), inherited: Mutex::new(inherited) })
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        &self.shared.words()[at]
    }

    /// A number that was registered lately, or 0.
    pub(super) fn last(&self) -> u32 {
        self.word(LAST).load(SeqCst) as u32
    }

    /// Notes that a file is about to get a number. If no slot is left, the next daemon tries all numbers.
    pub(super) fn begin(&self) -> Option<NoteSlot> {
        let reused = self.free.lock().pop();
        let at = reused.unwrap_or_else(|| FIRST_SLOT + self.word(USED).fetch_add(1, SeqCst) as usize);
        let Some(word) = self.shared.words().get(at) else {
            self.word(MARK).store(0, SeqCst);
            return None;
        };
        let note = BackingNote { oldest: self.last() % HIGHEST + 1, newest: BackingNote::OPEN };
        word.store(note.word(), SeqCst);
        Some(NoteSlot { at, note })
    }

    /// Notes the number that the file has got.
    pub(super) fn name(&self, slot: &mut NoteSlot, number: u32) {
        self.change(slot, BackingNote { oldest: number, newest: number });
        self.word(LAST).store(number.into(), SeqCst);
    }

    /// Frees a slot of [`BackingNotes::begin`], whose file is not registered any more.
    pub(super) fn end(&self, slot: NoteSlot) {
        self.erase(slot);
        self.free.lock().push(slot.at);
    }

    pub(super) fn change(&self, slot: &mut NoteSlot, note: BackingNote) {
        _ = self.word(slot.at).compare_exchange(slot.note.word(), note.word(), SeqCst, SeqCst);
        slot.note = note;
    }

    pub(super) fn erase(&self, slot: NoteSlot) {
        _ = self.word(slot.at).compare_exchange(slot.note.word(), 0, SeqCst, SeqCst);
    }

    /// Takes the notes of earlier daemons, the shortest first. `first` is the first number of this daemon.
    pub(super) fn take_inherited(&self, first: u32) -> Vec<NoteSlot> {
        let mut slots = std::mem::take(&mut *self.inherited.lock());
        for slot in &mut slots {
            let ended = slot.note.ended_before(first);
            self.change(slot, ended);
        }
        slots.sort_by_key(|slot| slot.note.count());
        slots
    }
}
