//! The names that a stand-in has told programs are absent. The store drops what it has under them (`drop_absent.rs`).
//!
//! Each tenant has a file beside the stand-in, so the list outlives a daemon and needs no drive. A line is a letter for
//! the [`Absence`], the percent-encoded key and a semicolon. A line that was cut off lacks the semicolon.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::error::{Error, Kind, Result};
use crate::key::{Key, Tenant};
use crate::percent::{decode, encode};

/// The most bytes in a tenant's file, which are about 20,000 keys of an engine. Beyond that, all its keys count as absent.
const MAX_LIST_BYTES: u64 = 2 << 20;
/// The most tenants whose own names count as absent. Each takes a page of memory, and any user can ask for one.
const MAX_ABSENT_TENANTS: usize = 1024;
/// The line that stands for all keys of a tenant.
const ALL_KEYS_LINE: &str = "\nD;\n";

/// What a program was told about a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    /// A lookup has missed it.
    Missed,
    /// The directory has only the entries that the stand-in has.
    Listed,
    /// It was deleted or renamed, with everything below it.
    Deleted,
}

impl Absence {
    pub(super) const ALL: [Absence; 3] = [Absence::Missed, Absence::Listed, Absence::Deleted];

    fn letter(self) -> char {
        match self {
            Absence::Missed => 'M',
            Absence::Listed => 'L',
            Absence::Deleted => 'D',
        }
    }

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// One tenant's names. The empty key is the tenant's directory.
#[derive(Debug, Default)]
pub(super) struct TenantNames {
    /// Each key has the bits of its absences.
    told: HashMap<Box<[u8]>, u8>,
    file_bytes: u64,
}

impl TenantNames {
    fn parse(text: &[u8]) -> TenantNames {
        let mut names = TenantNames { told: HashMap::new(), file_bytes: text.len() as u64 };
        for (key, absence) in String::from_utf8_lossy(text).lines().filter_map(parse_line) {
            names.insert(&key, absence);
        }
        names
    }

    fn insert(&mut self, key: &[u8], absence: Absence) {
        *self.told.entry(key.into()).or_default() |= absence.bit();
    }

    fn has(&self, key: &[u8], absence: Absence) -> bool {
        self.told.get(key).is_some_and(|bits| bits & absence.bit() != 0)
    }

    /// Whether all values of the tenant count as absent. Its directories do not.
    pub(super) fn has_all_values(&self) -> bool {
        self.has(b"", Absence::Deleted)
    }

    pub(super) fn keys(&self, absence: Absence) -> impl Iterator<Item = Key> {
        let keys = self.told.keys().filter(move |key| self.has(key, absence));
        keys.filter_map(|key| Key::new(key.clone()).ok())
    }

    /// Whether a program may have been told that this key, or a directory above it, is absent.
    pub(super) fn covers(&self, key: &Key) -> bool {
        self.has(b"", Absence::Listed) || key.prefixes().any(|path| self.told.contains_key(path))
    }
}

fn parse_line(line: &str) -> Option<(Vec<u8>, Absence)> {
    let absence = Absence::ALL.into_iter().find(|it| line.starts_with(it.letter()))?;
    let key = decode(line[1..].strip_suffix(';')?.as_bytes())?;
    Some((key, absence))
}

/// The names of all tenants, and the directory with their files.
#[derive(Debug, Default)]
pub(crate) struct AbsentNames {
    dir: PathBuf,
    pub(super) tenants: BTreeMap<Tenant, TenantNames>,
}

impl AbsentNames {
    /// Reads the files in `dir`, which need not exist.
    pub(crate) fn read(dir: PathBuf) -> Result<AbsentNames> {
        let failed = |e| Error::os("cannot read the names that the stand-in has reported as absent", e);
        let mut tenants = BTreeMap::new();
        let entries = match std::fs::read_dir(&dir) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(AbsentNames { dir, tenants }),
            entries => entries.map_err(failed)?,
        };
        for entry in entries {
            let entry = entry.map_err(failed)?;
            let tenant = Tenant::new(entry.file_name().as_encoded_bytes())?;
            let text = std::fs::read(entry.path()).map_err(failed)?;
            tenants.insert(tenant, TenantNames::parse(&text));
        }
        Ok(AbsentNames { dir, tenants })
    }

    /// Notes that a program is about to be told that a tenant is absent. If this fails, it must not be told.
    pub(super) fn note_tenant(&mut self, tenant: &Tenant) -> Result<()> {
        let absent = self.tenants.values().filter(|names| names.has_all_values()).count();
        if absent >= MAX_ABSENT_TENANTS && !self.tenants.contains_key(tenant) {
            let why = "the stand-in has been asked for too many tenants that it lacks";
            return Err(Error::new(Kind::Coordinator(libc::ENODEV), why));
        }
        self.note_path(tenant, b"", Absence::Deleted)
    }

    /// Notes what a program is about to be told. If this fails, it must not be told.
    pub(in crate::store) fn note(&mut self, tenant: &Tenant, key: &Key, absence: Absence) -> Result<()> {
        self.note_path(tenant, key.as_bytes(), absence)
    }

    fn note_path(&mut self, tenant: &Tenant, key: &[u8], absence: Absence) -> Result<()> {
        let names = self.tenants.entry(tenant.clone()).or_default();
        if names.has_all_values() || names.has(key, absence) {
            return Ok(());
        }
        let failed = |e| Error::os("the stand-in cannot note that a name is absent", e);
        std::fs::create_dir_all(&self.dir).map_err(failed)?;
        let path = self.dir.join(tenant.as_str());
        let file = File::options().write(true).create(true).truncate(false).open(path).map_err(failed)?;
        let line = format!("\n{}{};", absence.letter(), encode(key));
        let end = names.file_bytes + line.len() as u64;
        if end <= MAX_LIST_BYTES && file.write_all_at(line.as_bytes(), names.file_bytes).is_ok() {
            names.file_bytes = end;
            names.insert(key, absence);
            return Ok(());
        }
        // This write needs no new page, so it works in a full tmpfs too.
        file.write_all_at(ALL_KEYS_LINE.as_bytes(), 0).map_err(failed)?;
        *names = TenantNames::parse(ALL_KEYS_LINE.as_bytes());
        log::warn!(
            "the stand-in has missed too many keys of tenant {tenant}, so the store will evict all of them"
        );
        file.set_len(names.file_bytes).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &str) -> Key {
        Key::new(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_line_that_was_cut_off_names_no_other_key() {
        let whole = "\nDa%2Fb;";
        for cut in 0..whole.len() {
            let names = TenantNames::parse(format!("{}\nMc;", &whole[..cut]).as_bytes());
            assert_eq!(names.told.len(), 1, "{names:?}");
        }
        let names = TenantNames::parse(whole.as_bytes());
        let covered = ["a", "a/b", "a/bc", "a/b/c"].map(|it| names.covers(&key(it)));
        assert_eq!(covered, [false, true, false, true]);
    }

    #[test]
    fn a_full_list_stands_for_all_keys_of_its_own_tenant() {
        let dir = tempfile::tempdir().unwrap();
        let read = || AbsentNames::read(dir.path().join("absent")).unwrap();
        let [busy, quiet] = [&b"busy"[..], b"quiet"].map(|name| Tenant::new(name).unwrap());
        let mut names = read();
        names.note(&quiet, &key("k"), Absence::Missed).unwrap();
        for number in 0..MAX_LIST_BYTES / 1000 {
            names.note(&busy, &key(&format!("{number:01000}")), Absence::Missed).unwrap();
        }
        for names in [names, read()] {
            assert!(names.tenants[&busy].has_all_values());
            assert_eq!(names.tenants[&busy].told.len(), 1);
            assert!(!names.tenants[&quiet].has_all_values());
            assert!(names.tenants[&quiet].covers(&key("k")));
        }
    }
}
