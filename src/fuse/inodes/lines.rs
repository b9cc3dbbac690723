//! The lines of the [`super::journal`]. Daemons of every release read and write them.

use std::borrow::Cow;
use std::fmt;

use super::incarnation::Incarnation;
use super::put_name::PutName;
use super::unfinished::{DirectoryMove, Put};
use crate::percent::encode;
use crate::store::User;

/// The place of an inode in the tree: its parent's inode number and its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JournalPlace<'a> {
    pub(super) is_directory: bool,
    pub(super) parent: u64,
    /// The name, percent-encoded.
    pub(super) word: Cow<'a, str>,
}

impl JournalPlace<'_> {
    pub(super) fn new(is_directory: bool, parent: u64, name: &[u8]) -> Self {
        JournalPlace { is_directory, parent, word: encode(name).into() }
    }

    pub(super) fn into_owned(self) -> JournalPlace<'static> {
        let JournalPlace { is_directory, parent, word } = self;
        JournalPlace { is_directory, parent, word: word.into_owned().into() }
    }
}

/// The start of the journal's last line after a clean hand-over. The incarnation that marked the readdir cookies follows.
const IN_ORDER: &str = "in order, listings ";

/// The journal's last line at a clean hand-over.
pub(super) fn end(cookies: Incarnation) -> String {
    format!("{IN_ORDER}{}\n", cookies.0)
}

/// The incarnation that marked the readdir cookies. `None` unless the journal ends with the line of a clean hand-over.
pub(super) fn cookies_of(text: &str) -> Option<Incarnation> {
    let last = text.strip_suffix('\n')?.lines().next_back()?;
    last.strip_prefix(IN_ORDER)?.parse().ok().map(Incarnation)
}

/// One line of the journal. A later line about the same inode number overrides an earlier one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line<'a> {
    /// The inode is at this place, and replaces any inode that was there before.
    At(u64, JournalPlace<'a>),
    /// The directory is about to move to this place. After a crash, it has moved if its old name is free.
    Moving(u64, JournalPlace<'a>),
    /// The inode number is no longer valid.
    Gone(u64),
    /// The kernel may have an inode of this number.
    Cached(u64),
    /// A thread's open with these flags was answered with ESTALE.
    Refused { tid: u32, flags: i32 },
    /// A stand-in has let this user look up a name in the directory.
    Searched(u64, User),
    /// The state of a put through a temporary file. `None` says that it has ended.
    Put(PutName, Option<Put>),
    /// A directory is about to be renamed, so its puts may be under either path.
    PutsMoving(DirectoryMove),
    /// That rename has ended, and the puts are listed under their true path.
    PutsSettled(DirectoryMove),
}

/// The numbers of all inodes that the kernel may have. The journal lists them only if the kernel lacks the FUSE epoch.
pub(in crate::fuse) fn cached_numbers(text: &str) -> Vec<u64> {
    let lines = text.split_inclusive('\n').filter(|line| line.starts_with('k')).filter_map(Line::parse);
    lines.filter_map(|line| if let Line::Cached(number) = line { Some(number) } else { None }).collect()
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number, JournalPlace { parent, word, .. }) = match self {
            Line::Gone(number) => return writeln!(f, "x {number}"),
            Line::Cached(number) => return writeln!(f, "k {number}"),
            Line::Put(name, Some(put)) => return writeln!(f, "t {name} {}", put.to_number()),
            Line::Put(name, None) => return writeln!(f, "t {name}"),
            Line::PutsMoving((from, to)) => return writeln!(f, "u {from} {to}"),
            Line::PutsSettled((from, to)) => return writeln!(f, "v {from} {to}"),
            Line::Refused { tid, flags } => return writeln!(f, "r {tid} {flags}"),
            Line::Searched(number, User { uid, groups }) => {
                let groups: String = groups.iter().map(|gid| format!(" {gid}")).collect();
                return writeln!(f, "s {number} {uid}{groups}");
            }
            Line::Moving(number, place) => ('m', number, place),
            Line::At(number, place) => (if place.is_directory { 'd' } else { 'f' }, number, place),
        };
        writeln!(f, "{kind} {number} {parent} {word}")
    }
}

impl Line<'_> {
    /// Parses a line. One without its newline was cut off by a crash, and gives `None`.
    pub(super) fn parse(line: &str) -> Option<Line<'_>> {
        let mut words = line.strip_suffix('\n')?.splitn(4, ' ');
        let kind = words.next()?;
        let subject = words.next()?;
        if matches!(kind, "t" | "u" | "v") {
            let name = PutName::parse(subject)?;
            return match (kind, words.next(), words.next()) {
                ("t", None, None) => Some(Line::Put(name, None)),
                ("t", Some(word), None) => Some(Line::Put(name, Some(Put::of_number(word.parse().ok()?)?))),
                ("u", Some(to), None) => Some(Line::PutsMoving((name, PutName::parse(to)?))),
                ("v", Some(to), None) => Some(Line::PutsSettled((name, PutName::parse(to)?))),
                _ => None,
            };
        }
        let number: u64 = subject.parse().ok()?;
        match (kind, words.next(), words.next()) {
            ("x", None, None) => Some(Line::Gone(number)),
            ("k", None, None) => Some(Line::Cached(number)),
            ("r", Some(flags), None) => {
                Some(Line::Refused { tid: number.try_into().ok()?, flags: flags.parse().ok()? })
            }
            ("s", Some(uid), groups) => {
                let groups = groups.unwrap_or_default().split_whitespace().map(|gid| gid.parse().ok());
                Some(Line::Searched(
                    number,
                    User { uid: uid.parse().ok()?, groups: groups.collect::<Option<_>>()? },
                ))
            }
            ("d" | "f" | "m", Some(parent), Some(word)) => {
                let place = JournalPlace {
                    is_directory: kind != "f",
                    parent: parent.parse().ok()?,
                    word: word.into(),
                };
                Some(if kind == "m" { Line::Moving(number, place) } else { Line::At(number, place) })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(parent: u64, name: &str) -> JournalPlace<'_> {
        JournalPlace::new(true, parent, name.as_bytes())
    }

    fn at(number: u64, parent: u64, name: &str) -> Line<'_> {
        Line::At(number, place(parent, name))
    }

    #[test]
    fn lines_say_any_name() {
        let far = 1 << 56 | 7;
        let file = JournalPlace { is_directory: false, ..place(far, "\u{e9}\u{0}") };
        let lines =
            [at(far, 1, "a b\n%2F"), Line::At(2, file), Line::Moving(7, place(1, "b")), Line::Gone(far)];
        let searches =
            [User::ANYBODY, User { uid: 7, groups: vec![8, 9] }].map(|user| Line::Searched(far, user));
        let puts = [None, Some(Put::CLOSED.interrupted().reopened())]
            .map(|put| Line::Put(PutName::new("t", b"a/b"), put));
        let paths = (PutName::new("t", b"a"), PutName::new("t", b"b/c"));
        for line in lines
            .into_iter()
            .chain(searches)
            .chain(puts)
            .chain([Line::PutsMoving(paths.clone()), Line::PutsSettled(paths)])
            .chain([Line::Cached(far), Line::Refused { tid: 9, flags: -1 }])
        {
            let text = line.to_string();
            assert_eq!((text.lines().count(), Line::parse(&text)), (1, Some(line)));
            assert_eq!(Line::parse(text.trim_end()), None, "cut off");
        }
        for wrong in ["\n", "d\n", "d 1 2\n", "d x 2 a\n", "x 1 2\n", &end(Incarnation::LAST)] {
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
}
