//! The file `superseded`, in which a stand-in lists the keys that it has written or unlinked.
//!
//! The file lies in the real store, so that whichever daemon opens that next drops the older values.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::format::layout;
use crate::key::{Key, Tenant};
use crate::os::{self, Dir};
use crate::percent::{decode, encode};

/// A store that another process is opening, as its stand-in sees it.
#[derive(Debug)]
pub(in crate::store) struct OpeningStore(pub(in crate::store) PathBuf);

impl OpeningStore {
    pub(in crate::store) fn path(&self) -> &Path {
        &self.0
    }

    /// Lists a key. With `is_durable`, the entry survives a power loss.
    pub(in crate::store) fn supersede(&self, tenant: &Tenant, key: &Key, is_durable: bool) -> Result<()> {
        let failed = |e| Error::os(format!("cannot write {}/{}", self.0.display(), layout::SUPERSEDED), e);
        // A store that is still being created has no values, and its directory must stay empty.
        if !self.0.join(layout::SUPERBLOCK).try_exists().map_err(failed)? {
            return Ok(());
        }
        let mut options = File::options();
        options.append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let mut file = options.open(self.0.join(layout::SUPERSEDED)).map_err(failed)?;
        file.write_all(entry(tenant, key).as_bytes()).map_err(failed)?;
        if is_durable {
            os::sync_data(&file)?;
            Dir::open_root(&self.0)?.sync()?;
        }
        Ok(())
    }
}

/// An entry has a mark at both ends, so one that was cut off neither names another key nor spoils the next entry.
fn entry(tenant: &Tenant, key: &Key) -> String {
    format!("\n{tenant} {};", encode(key.as_bytes()))
}

fn parse(line: &str) -> Option<(Tenant, Key)> {
    let (tenant, key) = line.strip_suffix(';')?.split_once(' ')?;
    let tenant = Tenant::new(tenant.as_bytes()).ok()?;
    let key = Key::new(decode(key.as_bytes())?).ok()?;
    Some((tenant, key))
}

/// The keys in the file's content, each once.
pub(in crate::store) fn keys(content: &[u8]) -> Vec<(Tenant, Key)> {
    let text = String::from_utf8_lossy(content);
    let lines: BTreeSet<&str> = text.split(['\n', '\0']).collect();
    lines.into_iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_was_cut_off_is_skipped() {
        let tenant = Tenant::default_tenant();
        let key = Key::new(b"a b;\n/c".to_vec()).unwrap();
        let whole = entry(&tenant, &key);
        assert_eq!(whole, "\ndefault a%20b%3B%0A%2Fc;");
        for cut in 0..=whole.len() {
            let content = format!("{}{whole}\0\0", &whole[..cut]);
            assert_eq!(keys(content.as_bytes()), [(tenant.clone(), key.clone())]);
        }
    }
}
