//! The file `superseded`, in which the stand-in store lists the keys that it writes or unlinks while the real store opens.
//!
//! The file lies in the real store, so that the next daemon to open that store deletes its older values of those keys.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::error::{Error, Kind, Result};
use crate::format::layout::{self, Shards};
use crate::key::{Key, Tenant};
use crate::ledger::Applied;
use crate::os::{self, Dir};
use crate::percent::{decode, encode};

/// The most keys that are listed for one tenant. The limit exists because clients wait while the old values are deleted.
const MAX_SUPERSEDED_KEYS_PER_TENANT: usize = 4096;

pub(in crate::store) type KeysByTenant = BTreeMap<Tenant, HashSet<Key>>;

/// A store that another process is opening, as seen by the stand-in store that serves meanwhile.
#[derive(Debug)]
pub(in crate::store) struct StoreBeingOpened {
    pub(in crate::store) path: PathBuf,
    /// The store's sharding and applied removals, which determine its records' paths. `None` if it was still being created.
    pub(in crate::store) layout: Option<(Shards, Applied)>,
    /// The store also serves a Mooncake directory, whose values have no records.
    pub(in crate::store) has_attached: bool,
    /// The store has missed no removal, and no other store has served in its place.
    pub(in crate::store) has_current_values: bool,
    /// Held while the stand-in store creates its own copy of one of the real store's directories or files.
    pub(in crate::store) learning: Mutex<()>,
    listed: Mutex<KeysByTenant>,
}

tables!(StoreBeingOpened { listed } except { layout });

impl StoreBeingOpened {
    pub(in crate::store) fn new(
        path: &Path,
        layout: Option<(Shards, Applied)>,
        has_attached: bool,
    ) -> StoreBeingOpened {
        let listed = parse_superseded_keys(
            &std::fs::read(path.join(layout::SUPERSEDED_KEYS_FILE)).unwrap_or_default(),
        )
        .into();
        StoreBeingOpened {
            path: path.to_owned(),
            layout,
            has_attached,
            has_current_values: false,
            learning: Mutex::default(),
            listed,
        }
    }

    pub(in crate::store) fn is_listed_as_superseded(&self, tenant: &Tenant, key: &Key) -> bool {
        self.listed.lock().get(tenant).is_some_and(|keys| keys.contains(key))
    }

    pub(in crate::store) fn superseded_count(&self, tenant: &Tenant) -> usize {
        self.listed.lock().get(tenant).map_or(0, HashSet::len)
    }

    /// Durably appends a key to the file `superseded`. Fails if the tenant already has [`MAX_SUPERSEDED_KEYS_PER_TENANT`]
    /// other keys listed.
    pub(in crate::store) fn list_key_as_superseded(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        match self.listed.lock().get(tenant) {
            Some(keys) if keys.contains(key) => return Ok(()),
            Some(keys) if keys.len() >= MAX_SUPERSEDED_KEYS_PER_TENANT => {
                let why = format!(
                    "a tenant can write only {MAX_SUPERSEDED_KEYS_PER_TENANT} keys while the store is being opened"
                );
                return Err(Error::new(Kind::NoSpace, why));
            }
            _ => {}
        }
        let list = self.path.join(layout::SUPERSEDED_KEYS_FILE);
        let failed = |e| Error::os(format!("cannot write {}", list.display()), e);
        // A store that is still being created has no values, and its directory must stay empty.
        if !self.path.join(layout::SUPERBLOCK).try_exists().map_err(failed)? {
            return Ok(());
        }
        let mut options = File::options();
        options.append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let mut file = options.open(&list).map_err(failed)?;
        file.write_all(format_superseded_key_line(tenant, key).as_bytes()).map_err(failed)?;
        os::sync_data(&file)?;
        Dir::open_root(&self.path)?.sync()?;
        self.listed.lock().entry(tenant.clone()).or_default().insert(key.clone());
        Ok(())
    }
}

/// Formats a line of the file. It starts with a newline and ends with `;`, so a truncated entry neither names another key
/// nor spoils the next entry. Version 0.6 reads the 0 as the writer's user ID.
fn format_superseded_key_line(tenant: &Tenant, key: &Key) -> String {
    format!("\n{tenant}/{} 0;", encode(key.as_bytes()))
}

fn parse_superseded_key_line(line: &str) -> Option<(Tenant, Key)> {
    let (name, _ids) = line.strip_suffix(';')?.split_once(' ')?;
    let (tenant, key) = name.split_once('/')?;
    Some((Tenant::new(tenant.as_bytes()).ok()?, Key::new(decode(key.as_bytes())?).ok()?))
}

/// Parses the content of the file `superseded`, and skips damaged entries.
pub(in crate::store) fn parse_superseded_keys(content: &[u8]) -> KeysByTenant {
    let mut keys = KeysByTenant::new();
    for (tenant, key) in
        String::from_utf8_lossy(content).split(['\n', '\0']).filter_map(parse_superseded_key_line)
    {
        keys.entry(tenant).or_default().insert(key);
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_was_cut_off_is_skipped() {
        let tenant = Tenant::default_tenant();
        let key = Key::new(b"a b;\n/c".to_vec()).unwrap();
        let whole = format_superseded_key_line(&tenant, &key);
        assert_eq!(whole, "\ndefault/a%20b%3B%0A%2Fc 0;");
        let listed = KeysByTenant::from([(tenant, [key].into())]);
        assert_eq!(
            parse_superseded_keys(b"\ndefault/a%20b%3B%0A%2Fc 1000 100 50;"),
            listed,
            "an entry of version 0.6"
        );
        for cut in 0..=whole.len() {
            let content = format!("{}{whole}\0\0", &whole[..cut]);
            assert_eq!(parse_superseded_keys(content.as_bytes()), listed);
        }
    }

    #[test]
    fn a_tenant_with_a_full_list_can_write_only_its_listed_keys() {
        let dir = tempfile::tempdir().unwrap();
        let tenant = Tenant::default_tenant();
        let key = |n: usize| Key::new(n.to_string().into_bytes()).unwrap();
        let list: String = (0..MAX_SUPERSEDED_KEYS_PER_TENANT)
            .map(|n| format_superseded_key_line(&tenant, &key(n)))
            .collect();
        std::fs::write(dir.path().join(layout::SUPERSEDED_KEYS_FILE), list).unwrap();
        let store = StoreBeingOpened::new(dir.path(), None, false);
        assert_eq!(
            store.list_key_as_superseded(&tenant, &key(MAX_SUPERSEDED_KEYS_PER_TENANT)).unwrap_err().kind(),
            Kind::NoSpace
        );
        store.list_key_as_superseded(&tenant, &key(7)).unwrap();
        store
            .list_key_as_superseded(&Tenant::new(b"other").unwrap(), &key(MAX_SUPERSEDED_KEYS_PER_TENANT))
            .unwrap();
    }
}
