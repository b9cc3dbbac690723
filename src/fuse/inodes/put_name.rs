//! A path in which each name is replaced by its digest, so that the list of unfinished puts reveals no removed key.

use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::key::write_hex;

/// The digests of a tenant's name and of each component of a key. What is below a directory sorts right after it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HashedKeyPath(Arc<[u64]>);

impl HashedKeyPath {
    pub(super) fn new(tenant: &str, key: &[u8]) -> Self {
        // The key of a tenant's directory is empty.
        let names = key.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        HashedKeyPath([tenant.as_bytes()].into_iter().chain(names).map(xxh3_64).collect())
    }

    pub(super) fn join(&self, name: &[u8]) -> Self {
        HashedKeyPath(self.0.iter().copied().chain([xxh3_64(name)]).collect())
    }

    /// Reads what `Display` has written.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let digests = text.split('/').map(|word| u64::from_str_radix(word, 16).ok());
        digests.collect::<Option<_>>().map(HashedKeyPath)
    }

    /// The digest of the tenant's name.
    pub(super) fn tenant(&self) -> u64 {
        self.0.first().copied().unwrap_or_default()
    }

    /// The path of the tenant's directory.
    pub(super) fn tenant_path(&self) -> Self {
        HashedKeyPath([self.tenant()].into())
    }

    pub(super) fn depth(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_below(&self, directory: &HashedKeyPath) -> bool {
        self.depth() > directory.depth() && self.0.starts_with(&directory.0)
    }

    /// This name after its ancestor directory `from` was renamed to `to`.
    pub(super) fn after_ancestor_rename(&self, from: &HashedKeyPath, to: &HashedKeyPath) -> HashedKeyPath {
        HashedKeyPath(to.0.iter().chain(self.0.iter().skip(from.depth())).copied().collect())
    }
}

impl fmt::Display for HashedKeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for digest in self.0.iter() {
            f.write_str(separator)?;
            write_hex(f, *digest)?;
            separator = "/";
        }
        Ok(())
    }
}
