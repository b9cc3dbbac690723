//! Numbers that an earlier daemon gave the kernel and that still count, as that one has written them down ([`super::journal`]).
//!
//! A directory keeps its number: programs work in it, list it and make names in it across the change. A file that is open
//! has its attributes by its old number and is another inode to whoever opens it now, for the kernel's inode is backed by
//! what the old daemon gave it.

use std::collections::HashMap;
use std::fmt;

use super::incarnation::Incarnation;
use crate::percent::{decode, encode};
use crate::store::{NodeId, ROOT, Store};

/// Numbers of earlier daemons', and what they stand for now.
#[derive(Debug, Default)]
pub(in crate::fuse) struct InheritedInodes {
    directories: HashMap<u64, NodeId>,
    numbers: HashMap<NodeId, u64>,
    files: HashMap<u64, NodeId>,
    /// The numbers of directories that are not there any more: the kernel may have their listings.
    pub(in crate::fuse) lost: Vec<u64>,
    /// Whose places in listings the earlier daemon gave, if it let go in order.
    pub(in crate::fuse) cookies: Option<Incarnation>,
    /// Names that directories were moved away from and that are free, each with its parent. The kernel may have missed the last move.
    pub(in crate::fuse) vacated: Vec<(NodeId, Box<[u8]>)>,
    /// The thread and the flags of each open that the earlier daemon sent into a retry.
    pub(in crate::fuse) refused_opens: Vec<(u32, i32)>,
}

impl InheritedInodes {
    /// Finds again what an earlier daemon has written down of a mount with this root.
    pub(in crate::fuse) fn adopt(store: &Store, top: NodeId, text: &str) -> Self {
        let mut known = InheritedInodes { cookies: cookies_of(text), ..InheritedInodes::default() };
        let mut places = JournalPlaces::read(text);
        places.settle(store, top);
        for (number, place) in &places.numbers {
            let found = places.find(store, top, *number);
            if !place.is_directory {
                known.files.extend(found.map(|id| (*number, id)));
            } else if let Some(id) =
                found.filter(|id| store.is_directory(*id) && store.retain_for_good(*id).is_ok())
            {
                known.directories.insert(*number, id);
                known.numbers.insert(id, *number);
            } else {
                known.lost.push(*number);
            }
        }
        for JournalPlace { parent, name, .. } in &places.origins {
            let free = places.find(store, top, *parent).filter(|dir| store.child(*dir, name).is_none());
            known.vacated.extend(free.map(|dir| (dir, name.clone())));
        }
        known.refused_opens = places.refused_opens;
        known
    }

    /// The directory that has kept its number.
    pub(in crate::fuse) fn directory(&self, number: u64) -> Option<NodeId> {
        self.directories.get(&number).copied()
    }

    /// Every directory that has.
    pub(in crate::fuse) fn directories(&self) -> impl Iterator<Item = NodeId> {
        self.directories.values().copied()
    }

    /// The file that is open by this number.
    pub(in crate::fuse) fn file(&self, number: u64) -> Option<NodeId> {
        self.files.get(&number).copied()
    }

    /// The number that a directory has kept.
    pub(in crate::fuse) fn number(&self, id: NodeId) -> Option<u64> {
        self.numbers.get(&id).copied()
    }

    /// The files that were open when the earlier daemon let go, by their numbers.
    pub(super) fn files(&self) -> impl Iterator<Item = (u64, NodeId)> {
        self.files.iter().map(|(number, id)| (*number, *id))
    }
}

/// Where a number stands: below another number, under a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JournalPlace {
    pub(super) is_directory: bool,
    pub(super) parent: u64,
    pub(super) name: Box<[u8]>,
}

/// What the last line of a daemon that lets go in order begins with; then comes whose places in listings it gave.
const IN_ORDER: &str = "in order, listings ";

/// That line.
pub(super) fn end(cookies: Incarnation) -> String {
    format!("{IN_ORDER}{}\n", cookies.0)
}

/// What that line says, if a daemon that let go in order has written this.
pub(in crate::fuse) fn cookies_of(text: &str) -> Option<Incarnation> {
    let last = text.strip_suffix('\n')?.lines().next_back()?;
    last.strip_prefix(IN_ORDER)?.parse().ok().map(Incarnation)
}

/// What is written down of one number, as a line. The last one counts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// It stands there, and whatever stood there before does not.
    At(u64, JournalPlace),
    /// It is about to be moved there: it is, if it does not stand in its old place any more.
    Moving(u64, JournalPlace),
    /// It stands for nothing.
    Gone(u64),
    /// The kernel may have an inode of this number.
    Cached(u64),
    /// A thread's open with these flags was answered with ESTALE.
    Refused { tid: u32, flags: i32 },
}

/// The numbers of all inodes that the kernel may have, if it lacks the epoch.
pub(in crate::fuse) fn cached_numbers(text: &str) -> Vec<u64> {
    let lines = text.split_inclusive('\n').filter_map(Line::parse);
    lines.filter_map(|line| if let Line::Cached(number) = line { Some(number) } else { None }).collect()
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number, JournalPlace { parent, name, .. }) = match self {
            Line::Gone(number) => return writeln!(f, "x {number}"),
            Line::Cached(number) => return writeln!(f, "k {number}"),
            Line::Refused { tid, flags } => return writeln!(f, "r {tid} {flags}"),
            Line::Moving(number, place) => ('m', number, place),
            Line::At(number, place) => (if place.is_directory { 'd' } else { 'f' }, number, place),
        };
        writeln!(f, "{kind} {number} {parent} {}", encode(name))
    }
}

impl Line {
    /// A line without its end was cut off by the daemon's death, and says nothing.
    fn parse(line: &str) -> Option<Line> {
        let mut words = line.strip_suffix('\n')?.splitn(4, ' ');
        let (kind, number): (_, u64) = (words.next()?, words.next()?.parse().ok()?);
        match (kind, words.next(), words.next()) {
            ("x", None, None) => Some(Line::Gone(number)),
            ("k", None, None) => Some(Line::Cached(number)),
            ("r", Some(flags), None) => {
                Some(Line::Refused { tid: number.try_into().ok()?, flags: flags.parse().ok()? })
            }
            ("d" | "f" | "m", Some(parent), Some(name)) => {
                let (parent, name) = (parent.parse().ok()?, decode(name.as_bytes())?.into());
                let place = JournalPlace { is_directory: kind != "f", parent, name };
                Some(if kind == "m" { Line::Moving(number, place) } else { Line::At(number, place) })
            }
            _ => None,
        }
    }
}

#[derive(Default)]
struct JournalPlaces {
    numbers: HashMap<u64, JournalPlace>,
    /// A place has one number.
    places: HashMap<(u64, Box<[u8]>), u64>,
    moving: HashMap<u64, JournalPlace>,
    /// Where moves began.
    origins: Vec<JournalPlace>,
    refused_opens: Vec<(u32, i32)>,
}

impl JournalPlaces {
    fn read(text: &str) -> Self {
        let mut places = JournalPlaces::default();
        for line in text.split_inclusive('\n').filter_map(Line::parse) {
            match line {
                Line::At(number, place) => places.put(number, place),
                Line::Moving(number, place) => {
                    places.origins.extend(places.numbers.get(&number).cloned());
                    places.moving.insert(number, place);
                }
                Line::Gone(number) => places.strike(number),
                Line::Cached(_) => {}
                Line::Refused { tid, flags } => places.refused_opens.push((tid, flags)),
            }
        }
        places
    }

    fn strike(&mut self, number: u64) {
        self.moving.remove(&number);
        if let Some(old) = self.numbers.remove(&number) {
            self.places.remove(&(old.parent, old.name));
        }
    }

    fn put(&mut self, number: u64, place: JournalPlace) {
        self.strike(number);
        if let Some(before) = self.places.insert((place.parent, place.name.clone()), number) {
            self.numbers.remove(&before);
            self.moving.remove(&before);
        }
        self.numbers.insert(number, place);
    }

    /// Moves what had been moved when the daemon died, and had not been noted as such.
    fn settle(&mut self, store: &Store, top: NodeId) {
        for (number, place) in std::mem::take(&mut self.moving) {
            if self.find(store, top, number).is_none() {
                self.put(number, place);
            }
        }
    }

    /// What stands now where a number stood.
    fn find(&self, store: &Store, top: NodeId, number: u64) -> Option<NodeId> {
        let (mut names, mut at) = (Vec::new(), number);
        while at != ROOT.0 {
            let place = self.numbers.get(&at)?;
            names.push(&place.name);
            // A text that leads in a circle leads nowhere.
            if names.len() > self.numbers.len() {
                return None;
            }
            at = place.parent;
        }
        names.iter().rev().try_fold(top, |dir, name| store.child(dir, name))
    }
}

/// (fuzzing) Writes down again what can be read of a text.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::fuse) fn rewrites(text: &str) {
    for line in text.split_inclusive('\n').filter_map(Line::parse) {
        assert_eq!(Line::parse(&line.to_string()), Some(line));
    }
    JournalPlaces::read(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(parent: u64, name: &str) -> JournalPlace {
        JournalPlace { is_directory: true, parent, name: name.as_bytes().into() }
    }

    fn at(number: u64, parent: u64, name: &str) -> Line {
        Line::At(number, place(parent, name))
    }

    #[test]
    fn lines_say_any_name() {
        let far = 1 << 56 | 7;
        let file = JournalPlace { is_directory: false, ..place(far, "\u{e9}\u{0}") };
        let lines =
            [at(far, 1, "a b\n%2F"), Line::At(2, file), Line::Moving(7, place(1, "b")), Line::Gone(far)];
        for line in lines.into_iter().chain([Line::Cached(far), Line::Refused { tid: 9, flags: -1 }]) {
            let text = line.to_string();
            assert_eq!((text.lines().count(), Line::parse(&text)), (1, Some(line)));
            assert_eq!(Line::parse(text.trim_end()), None, "cut off");
        }
        for wrong in ["\n", "d\n", "d 1 2\n", "d x 2 a\n", "f 1 0 %zz\n", "x 1 2\n", &end(Incarnation::LAST)]
        {
            assert_eq!(Line::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn who_lets_go_in_order_says_so_last() {
        let end = end(Incarnation::LAST);
        assert_eq!(cookies_of(&format!("x 1\n{end}")), Some(Incarnation::LAST));
        for cut in [end.trim_end(), &format!("{end}x 1\n"), "x 1\n", ""] {
            assert_eq!(cookies_of(cut), None, "{cut}");
        }
    }

    #[test]
    fn the_last_word_counts() {
        let names = |lines: &[Line]| {
            let text: String = lines.iter().map(Line::to_string).collect();
            let numbers = JournalPlaces::read(&text).numbers.into_iter();
            let mut names: Vec<_> = numbers.map(|(number, place)| (number, place.name)).collect();
            names.sort();
            names
        };
        let named = |number, name: &str| (number, Box::from(name.as_bytes()));
        let gone = Line::Gone;
        assert_eq!(names(&[at(5, 1, "a"), gone(5)]), []);
        assert_eq!(names(&[at(5, 1, "a"), gone(5), at(5, 1, "b")]), [named(5, "b")]);
        // Removed and made again: the old number stands for nothing, also when it is said to be gone only later.
        assert_eq!(names(&[at(5, 1, "a"), at(6, 1, "a")]), [named(6, "a")]);
        assert_eq!(names(&[at(5, 1, "a"), at(6, 1, "a"), gone(5)]), [named(6, "a")]);
        let moved = [at(5, 1, "a"), Line::Moving(5, place(1, "b")), at(5, 1, "b"), at(6, 1, "a")];
        assert_eq!(names(&moved), [named(5, "b"), named(6, "a")]);
    }
}
