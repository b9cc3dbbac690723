//! The file `superseded`, in which a stand-in lists the keys that it has written or unlinked.
//!
//! The file lies in the real store, so that whichever daemon opens that next drops the older values. Each entry names its
//! writer, because only the real store knows whether that user may change the key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lru::LruCache;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::format::layout;
use crate::key::{Key, Tenant};
use crate::os::{self, Dir};
use crate::percent::{decode, encode};

/// For how many keys the last writer is remembered until the change is made.
const EXPECTED_CHANGES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// A user who has changed a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Writer {
    pub(crate) uid: u32,
    pub(crate) groups: Vec<u32>,
}

impl Writer {
    /// A user who has only the rights of all others.
    pub(in crate::store) const UNKNOWN: Writer = Writer { uid: u32::MAX, groups: Vec::new() };
    pub(crate) const ROOT: Writer = Writer { uid: 0, groups: Vec::new() };
}

/// A key of the file, with all who have changed it.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::store) struct Superseded {
    pub(in crate::store) tenant: Tenant,
    pub(in crate::store) key: Key,
    pub(in crate::store) writers: Vec<Writer>,
}

/// A store that another process is opening, as its stand-in sees it.
#[derive(Debug)]
pub(in crate::store) struct OpeningStore {
    path: PathBuf,
    /// By [`name_of`] their keys.
    writers: Mutex<LruCache<String, Writer>>,
}

impl OpeningStore {
    pub(in crate::store) fn new(path: &Path) -> OpeningStore {
        OpeningStore { path: path.to_owned(), writers: Mutex::new(LruCache::new(EXPECTED_CHANGES)) }
    }

    pub(in crate::store) fn path(&self) -> &Path {
        &self.path
    }

    /// Notes who is about to change a key.
    pub(in crate::store) fn expect(&self, tenant: &Tenant, key: &Key, writer: Writer) {
        self.writers.lock().put(name_of(tenant, key), writer);
    }

    /// Lists a key, with its expected writer or else the `assumed` one. With `is_durable`, the entry survives a power loss.
    pub(in crate::store) fn supersede(
        &self,
        tenant: &Tenant,
        key: &Key,
        assumed: Writer,
        is_durable: bool,
    ) -> Result<()> {
        let list = self.path.join(layout::SUPERSEDED);
        let failed = |e| Error::os(format!("cannot write {}", list.display()), e);
        // A store that is still being created has no values, and its directory must stay empty.
        if !self.path.join(layout::SUPERBLOCK).try_exists().map_err(failed)? {
            return Ok(());
        }
        let name = name_of(tenant, key);
        let writer = self.writers.lock().get(&name).cloned().unwrap_or(assumed);
        let mut options = File::options();
        options.append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let mut file = options.open(&list).map_err(failed)?;
        file.write_all(entry(&name, &writer).as_bytes()).map_err(failed)?;
        if is_durable {
            os::sync_data(&file)?;
            Dir::open_root(&self.path)?.sync()?;
        }
        Ok(())
    }
}

fn name_of(tenant: &Tenant, key: &Key) -> String {
    format!("{tenant}/{}", encode(key.as_bytes()))
}

/// An entry has a mark at both ends, so one that was cut off neither names another key nor spoils the next entry.
fn entry(name: &str, writer: &Writer) -> String {
    let groups: String = writer.groups.iter().map(|gid| format!(" {gid}")).collect();
    format!("\n{name} {}{groups};", writer.uid)
}

fn parse_entry(line: &str) -> Option<(&str, Writer)> {
    let mut words = line.strip_suffix(';')?.split(' ');
    let name = words.next()?;
    let uid = words.next()?.parse().ok()?;
    let groups = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    Some((name, Writer { uid, groups }))
}

fn parse_name(name: &str, writers: Vec<Writer>) -> Option<Superseded> {
    let (tenant, key) = name.split_once('/')?;
    let tenant = Tenant::new(tenant.as_bytes()).ok()?;
    let key = Key::new(decode(key.as_bytes())?).ok()?;
    Some(Superseded { tenant, key, writers })
}

/// The keys in the file's content, each once.
pub(in crate::store) fn keys(content: &[u8]) -> Vec<Superseded> {
    let text = String::from_utf8_lossy(content);
    let mut by_name: BTreeMap<&str, Vec<Writer>> = BTreeMap::new();
    for (name, writer) in text.split(['\n', '\0']).filter_map(parse_entry) {
        let writers = by_name.entry(name).or_default();
        if !writers.contains(&writer) {
            writers.push(writer);
        }
    }
    by_name.into_iter().filter_map(|(name, writers)| parse_name(name, writers)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_was_cut_off_is_skipped() {
        let tenant = Tenant::default_tenant();
        let key = Key::new(b"a b;\n/c".to_vec()).unwrap();
        let writer = Writer { uid: 1000, groups: vec![100, 50] };
        let whole = entry(&name_of(&tenant, &key), &writer);
        assert_eq!(whole, "\ndefault/a%20b%3B%0A%2Fc 1000 100 50;");
        let listed = [Superseded { tenant, key, writers: vec![writer] }];
        for cut in 0..=whole.len() {
            let content = format!("{}{whole}\0\0", &whole[..cut]);
            assert_eq!(keys(content.as_bytes()), listed);
        }
    }
}
