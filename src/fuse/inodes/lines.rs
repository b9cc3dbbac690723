//! The lines of the [`super::journal`]. Daemons of every release read and write them.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::incarnation::Incarnation;
use super::put_name::HashedKeyPath;
use super::unfinished::{OldAndNewDirectoryPath, UnfinishedPutState};
use crate::percent::encode;
use crate::store::UserAndGroups;

/// The place of an inode in the tree: its parent's inode number and its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JournalParentAndName<'a> {
    pub(super) is_directory: bool,
    pub(super) parent: u64,
    /// The name, percent-encoded.
    pub(super) word: Cow<'a, str>,
}

impl JournalParentAndName<'_> {
    pub(super) fn of_file(parent: u64, name: &[u8]) -> Self {
        JournalParentAndName { is_directory: false, parent, word: encode(name).into() }
    }

    pub(super) fn of_directory(parent: u64, name: &[u8]) -> Self {
        JournalParentAndName { is_directory: true, ..Self::of_file(parent, name) }
    }

    pub(super) fn into_owned(self) -> JournalParentAndName<'static> {
        let JournalParentAndName { is_directory, parent, word } = self;
        JournalParentAndName { is_directory, parent, word: word.into_owned().into() }
    }
}

/// What the next daemon needs to keep an open inode.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OpenFileLine {
    pub(super) number: u64,
    /// The ID of the inode's passthrough file, or 0.
    pub(super) backing_id: u32,
    /// The device and the inode number of the file in the store.
    pub(super) file: (u64, u64),
    /// The epoch of the file's tenant.
    pub(super) epoch: u64,
    /// The file's mode, user and group.
    pub(super) owner: (u32, u32, u32),
    pub(super) place: JournalParentAndName<'static>,
}

impl OpenFileLine {
    fn parse(text: &str) -> Option<OpenFileLine> {
        let [number, backing_id, dev, ino, epoch, mode, uid, gid, parent, word] =
            text.split(' ').collect::<Vec<_>>().try_into().ok()?;
        Some(OpenFileLine {
            number: number.parse().ok()?,
            backing_id: backing_id.parse().ok()?,
            file: (dev.parse().ok()?, ino.parse().ok()?),
            epoch: epoch.parse().ok()?,
            owner: (mode.parse().ok()?, uid.parse().ok()?, gid.parse().ok()?),
            place: JournalParentAndName {
                is_directory: false,
                parent: parent.parse().ok()?,
                word: word.to_owned().into(),
            },
        })
    }
}

impl fmt::Display for OpenFileLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OpenFileLine { number, backing_id, file: (dev, ino), epoch, owner: (mode, uid, gid), place } =
            self;
        write!(
            f,
            "{number} {backing_id} {dev} {ino} {epoch} {mode} {uid} {gid} {} {}",
            place.parent, place.word
        )
    }
}

/// The start of the journal's last line after a clean hand-over. The daemon number in the readdir cookies follows.
const CLEAN_HAND_OVER_PREFIX: &str = "in order, listings ";

/// The journal's last line at a clean hand-over.
pub(super) fn journal_line_marking_clean_hand_over(cookies: Incarnation) -> String {
    format!("{CLEAN_HAND_OVER_PREFIX}{}\n", cookies.0)
}

/// Reads which daemon's readdir cookies are valid from the inode journal. `None` unless it ends with a clean hand-over.
pub(super) fn parse_readdir_cookie_daemon(text: &str) -> Option<Incarnation> {
    let last = text.strip_suffix('\n')?.lines().next_back()?;
    last.strip_prefix(CLEAN_HAND_OVER_PREFIX)?.parse().ok().map(Incarnation)
}

/// One line of the journal. A later line about the same inode number overrides an earlier one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InodeJournalLine<'a> {
    /// The inode has this parent and name, and replaces any inode that was there before.
    At(u64, JournalParentAndName<'a>),
    /// The directory is about to move to this parent and name. After a crash, it has moved if its old name is free.
    Moving(u64, JournalParentAndName<'a>),
    /// The inode number is no longer valid.
    Gone(u64),
    /// The kernel may have an inode of this number.
    Cached(u64),
    /// The kernel has opened a file's inode, or the open file was renamed.
    Open(Arc<OpenFileLine>),
    /// The file of this inode number is closed or unlinked.
    Closed(u64),
    /// A thread's open with these flags was answered with ESTALE.
    Refused { tid: u32, flags: i32 },
    /// While a stand-in store served in place of the real one, this user has looked up a name in the directory.
    Searched(u64, UserAndGroups),
    /// The state of a put through a temporary file. `None` says that it has ended.
    Put(HashedKeyPath, Option<UnfinishedPutState>),
    /// A directory is about to be renamed, so its writers' temporary files may be under the old or the new path.
    PutsMoving(OldAndNewDirectoryPath),
    /// A directory's rename has ended, and the unfinished puts below it are listed under their true path.
    PutsSettled(OldAndNewDirectoryPath),
}

/// The numbers of all inodes that the kernel may have. The journal lists them only if the kernel lacks the FUSE epoch.
pub(in crate::fuse) fn kernel_cached_inode_numbers(text: &str) -> Vec<u64> {
    let lines =
        text.split_inclusive('\n').filter(|line| line.starts_with('k')).filter_map(InodeJournalLine::parse);
    lines
        .filter_map(|line| if let InodeJournalLine::Cached(number) = line { Some(number) } else { None })
        .collect()
}

impl fmt::Display for InodeJournalLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number, JournalParentAndName { parent, word, .. }) = match self {
            InodeJournalLine::Gone(number) => return writeln!(f, "x {number}"),
            InodeJournalLine::Cached(number) => return writeln!(f, "k {number}"),
            InodeJournalLine::Open(file) => return writeln!(f, "o {file}"),
            InodeJournalLine::Closed(number) => return writeln!(f, "c {number}"),
            InodeJournalLine::Put(name, Some(put)) => return writeln!(f, "t {name} {}", put.to_number()),
            InodeJournalLine::Put(name, None) => return writeln!(f, "t {name}"),
            InodeJournalLine::PutsMoving((from, to)) => return writeln!(f, "u {from} {to}"),
            InodeJournalLine::PutsSettled((from, to)) => return writeln!(f, "v {from} {to}"),
            InodeJournalLine::Refused { tid, flags } => return writeln!(f, "r {tid} {flags}"),
            InodeJournalLine::Searched(number, UserAndGroups { uid, groups }) => {
                let groups: String = groups.iter().map(|gid| format!(" {gid}")).collect();
                return writeln!(f, "s {number} {uid}{groups}");
            }
            InodeJournalLine::Moving(number, place) => ('m', number, place),
            InodeJournalLine::At(number, place) => {
                (if place.is_directory { 'd' } else { 'f' }, number, place)
            }
        };
        writeln!(f, "{kind} {number} {parent} {word}")
    }
}

impl InodeJournalLine<'_> {
    /// Parses a line. One without its newline was cut off by a crash, and gives `None`.
    pub(super) fn parse(line: &str) -> Option<InodeJournalLine<'_>> {
        let line = line.strip_suffix('\n')?;
        if let Some(file) = line.strip_prefix("o ") {
            return OpenFileLine::parse(file).map(|file| InodeJournalLine::Open(Arc::new(file)));
        }
        let mut words = line.splitn(4, ' ');
        let kind = words.next()?;
        let subject = words.next()?;
        if matches!(kind, "t" | "u" | "v") {
            let name = HashedKeyPath::parse(subject)?;
            return match (kind, words.next(), words.next()) {
                ("t", None, None) => Some(InodeJournalLine::Put(name, None)),
                ("t", Some(word), None) => Some(InodeJournalLine::Put(
                    name,
                    Some(UnfinishedPutState::of_number(word.parse().ok()?)?),
                )),
                ("u", Some(to), None) => {
                    Some(InodeJournalLine::PutsMoving((name, HashedKeyPath::parse(to)?)))
                }
                ("v", Some(to), None) => {
                    Some(InodeJournalLine::PutsSettled((name, HashedKeyPath::parse(to)?)))
                }
                _ => None,
            };
        }
        let number: u64 = subject.parse().ok()?;
        match (kind, words.next(), words.next()) {
            ("x", None, None) => Some(InodeJournalLine::Gone(number)),
            ("c", None, None) => Some(InodeJournalLine::Closed(number)),
            ("k", None, None) => Some(InodeJournalLine::Cached(number)),
            ("r", Some(flags), None) => {
                Some(InodeJournalLine::Refused { tid: number.try_into().ok()?, flags: flags.parse().ok()? })
            }
            ("s", Some(uid), groups) => {
                let groups = groups.unwrap_or_default().split_whitespace().map(|gid| gid.parse().ok());
                Some(InodeJournalLine::Searched(
                    number,
                    UserAndGroups { uid: uid.parse().ok()?, groups: groups.collect::<Option<_>>()? },
                ))
            }
            ("d" | "f" | "m", Some(parent), Some(word)) => {
                let place = JournalParentAndName {
                    is_directory: kind != "f",
                    parent: parent.parse().ok()?,
                    word: word.into(),
                };
                Some(if kind == "m" {
                    InodeJournalLine::Moving(number, place)
                } else {
                    InodeJournalLine::At(number, place)
                })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(parent: u64, name: &str) -> JournalParentAndName<'_> {
        JournalParentAndName::of_directory(parent, name.as_bytes())
    }

    fn at(number: u64, parent: u64, name: &str) -> InodeJournalLine<'_> {
        InodeJournalLine::At(number, place(parent, name))
    }

    #[test]
    fn lines_say_any_name() {
        let far = 1 << 56 | 7;
        let file = JournalParentAndName { is_directory: false, ..place(far, "\u{e9}\u{0}") };
        let lines = [
            at(far, 1, "a b\n%2F"),
            InodeJournalLine::Open(Arc::new(OpenFileLine {
                number: far,
                backing_id: 3,
                file: (4, 5),
                epoch: 8,
                owner: (0o640, 6, 7),
                place: file.clone(),
            })),
            InodeJournalLine::Closed(far),
            InodeJournalLine::At(2, file),
            InodeJournalLine::Moving(7, place(1, "b")),
            InodeJournalLine::Gone(far),
        ];
        let searches = [UserAndGroups::UNRELATED_USER, UserAndGroups { uid: 7, groups: vec![8, 9] }]
            .map(|user| InodeJournalLine::Searched(far, user));
        let puts =
            [None, Some(UnfinishedPutState::WHOLE_AND_CLOSED.after_writer_lost_its_file().after_reopen())]
                .map(|put| InodeJournalLine::Put(HashedKeyPath::new("t", b"a/b"), put));
        let paths = (HashedKeyPath::new("t", b"a"), HashedKeyPath::new("t", b"b/c"));
        for line in lines
            .into_iter()
            .chain(searches)
            .chain(puts)
            .chain([InodeJournalLine::PutsMoving(paths.clone()), InodeJournalLine::PutsSettled(paths)])
            .chain([InodeJournalLine::Cached(far), InodeJournalLine::Refused { tid: 9, flags: -1 }])
        {
            let text = line.to_string();
            assert_eq!((text.lines().count(), InodeJournalLine::parse(&text)), (1, Some(line)));
            assert_eq!(InodeJournalLine::parse(text.trim_end()), None, "cut off");
        }
        for wrong in [
            "\n",
            "d\n",
            "d 1 2\n",
            "d x 2 a\n",
            "x 1 2\n",
            &journal_line_marking_clean_hand_over(Incarnation::LAST),
        ] {
            assert_eq!(InodeJournalLine::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn who_lets_go_in_order_says_so_last() {
        let end = journal_line_marking_clean_hand_over(Incarnation::LAST);
        assert_eq!(parse_readdir_cookie_daemon(&format!("x 1\n{end}")), Some(Incarnation::LAST));
        for cut in [end.trim_end(), &format!("{end}x 1\n"), "x 1\n", ""] {
            assert_eq!(parse_readdir_cookie_daemon(cut), None, "{cut}");
        }
    }
}
