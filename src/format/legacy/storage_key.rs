//! The *storage key* is the one string in which Mooncake combines a tenant's name and a key.
//!
//! Its form is `tenant NUL key`. The *first* NUL ends the tenant, so keys may contain NULs. A string without a NUL is a key
//! of the tenant `default`, as clients wrote it before there were tenants. So that tenant's keys have two spellings, each
//! with its own path and digest.

use std::fmt;

use crate::key::{DEFAULT_TENANT, Key, MAX_KEY_BYTES, MAX_TENANT_BYTES, Tenant};

/// The longest storage key that is read: a key of [`MAX_KEY_BYTES`] under a tenant name of 255 bytes. That is longer than
/// fencefs allows, so that such tenants can still be reported, or mapped to other names.
pub const MAX_STORAGE_KEY_BYTES: usize = 255 + 1 + MAX_KEY_BYTES;

/// A storage key: 1 to [`MAX_STORAGE_KEY_BYTES`] bytes of any kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StorageKey(Box<[u8]>);

impl StorageKey {
    /// Makes a storage key. Returns `None` if `bytes` is empty or longer than [`MAX_STORAGE_KEY_BYTES`].
    pub fn new(bytes: impl Into<Box<[u8]>>) -> Option<Self> {
        let bytes = bytes.into();
        (1..=MAX_STORAGE_KEY_BYTES).contains(&bytes.len()).then_some(StorageKey(bytes))
    }

    /// The spelling that Mooncake writes: `tenant NUL key`.
    pub fn scoped(tenant: &Tenant, key: &Key) -> Self {
        StorageKey([tenant.as_str().as_bytes(), &[0], key.as_bytes()].concat().into())
    }

    /// The spelling without a tenant, which Mooncake wrote before it had tenants. Returns `None` unless the tenant is
    /// `default` and the key is not empty and has no NUL.
    pub fn bare(tenant: &Tenant, key: &Key) -> Option<Self> {
        let bytes = key.as_bytes();
        let spelled = tenant.as_str() == DEFAULT_TENANT && !bytes.contains(&0);
        if spelled { StorageKey::new(bytes) } else { None }
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Splits the storage key into the tenant's name and the key, without validating either.
    pub fn parts(&self) -> (&[u8], &[u8]) {
        match self.0.iter().position(|b| *b == 0) {
            Some(nul) => (&self.0[..nul], &self.0[nul + 1..]),
            None => (DEFAULT_TENANT.as_bytes(), &self.0),
        }
    }

    /// Converts the storage key to a tenant and a key of fencefs, or says why fencefs cannot represent it.
    pub fn owner(&self) -> Result<(Tenant, Key), Unowned> {
        let (name, key) = self.parts();
        let tenant = Tenant::new(name)
            .map_err(|_| Unowned::Tenant { name: name.into(), fault: TenantFault::of_invalid_name(name) })?;
        let key = Key::new(key).map_err(|_| Unowned::KeyTooLong { bytes: key.len() })?;
        Ok((tenant, key))
    }
}

impl fmt::Debug for StorageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

/// Why a storage key cannot be converted to a tenant and a key of fencefs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unowned {
    /// fencefs does not allow the tenant's name. The record is intact, and could be served under another name.
    Tenant {
        /// The name as it stands in the storage key.
        name: Box<[u8]>,
        /// What is wrong with the name.
        fault: TenantFault,
    },
    /// The key alone is longer than [`MAX_KEY_BYTES`].
    KeyTooLong {
        /// The key's length.
        bytes: usize,
    },
}

impl fmt::Display for Unowned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unowned::Tenant { name, fault } => {
                write!(f, "tenant name \"{}\" {fault}", name.escape_ascii())
            }
            Unowned::KeyTooLong { bytes } => {
                write!(f, "a key of {bytes} bytes is longer than {MAX_KEY_BYTES}")
            }
        }
    }
}

/// What is wrong with a tenant's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TenantFault {
    /// The name is empty, because the storage key begins with NUL. Mooncake never writes this, but reads it as `default`.
    Empty,
    /// The name is longer than [`MAX_TENANT_BYTES`].
    TooLong,
    /// The name begins with a dot.
    LeadingDot,
    /// The name has a byte outside `A-Z a-z 0-9 . _ -`.
    Alphabet,
}

impl TenantFault {
    fn of_invalid_name(name: &[u8]) -> Self {
        match name.first() {
            None => TenantFault::Empty,
            Some(_) if name.len() > MAX_TENANT_BYTES => TenantFault::TooLong,
            Some(b'.') => TenantFault::LeadingDot,
            Some(_) => TenantFault::Alphabet,
        }
    }
}

impl fmt::Display for TenantFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TenantFault::Empty => f.write_str("is empty"),
            TenantFault::TooLong => write!(f, "is longer than {MAX_TENANT_BYTES} bytes"),
            TenantFault::LeadingDot => f.write_str("begins with a dot"),
            TenantFault::Alphabet => f.write_str("has characters other than A-Z a-z 0-9 . _ -"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(bytes: &[u8]) -> Result<(String, Vec<u8>), Unowned> {
        let owner = StorageKey::new(bytes).unwrap().owner();
        owner.map(|(tenant, key)| (tenant.to_string(), key.as_bytes().to_vec()))
    }

    #[test]
    fn the_first_nul_ends_the_tenant() {
        for (bytes, tenant, key) in [
            (&b"default\0a/b"[..], "default", &b"a/b"[..]),
            (b"a/b", "default", b"a/b"),
            (b"default", "default", b"default"),
            (b"tenantA\0shared/key", "tenantA", b"shared/key"),
            (b"t\0part1\0part2", "t", b"part1\0part2"),
            (b"t\0", "t", b""),
            (b"t\0\0", "t", b"\0"),
        ] {
            assert_eq!(owner(bytes), Ok((tenant.to_owned(), key.to_vec())));
        }
    }

    #[test]
    fn names_that_are_not_allowed_are_told_with_their_reason() {
        let long = [&[b'x'; 65][..], b"\0k"].concat();
        for (bytes, name, fault) in [
            (&b"\0k"[..], &b""[..], TenantFault::Empty),
            (&long, &[b'x'; 65], TenantFault::TooLong),
            (b"..\0k", b"..", TenantFault::LeadingDot),
            (b".\0k", b".", TenantFault::LeadingDot),
            (b"a/b\0k", b"a/b", TenantFault::Alphabet),
            (b"team:1\0k", b"team:1", TenantFault::Alphabet),
            (b"\xc3\xa9\0k", b"\xc3\xa9", TenantFault::Alphabet),
        ] {
            assert_eq!(owner(bytes), Err(Unowned::Tenant { name: name.into(), fault }));
        }
        let told = owner(b"team:1\n\0k").unwrap_err().to_string();
        assert_eq!(told, "tenant name \"team:1\\n\" has characters other than A-Z a-z 0-9 . _ -");
    }

    #[test]
    fn lengths_end_where_keys_and_names_do() {
        let key = |n: usize| [b"t\0".to_vec(), vec![b'k'; n]].concat();
        assert!(owner(&key(MAX_KEY_BYTES)).is_ok());
        assert_eq!(owner(&key(MAX_KEY_BYTES + 1)), Err(Unowned::KeyTooLong { bytes: MAX_KEY_BYTES + 1 }));
        assert!(StorageKey::new(vec![b'k'; MAX_STORAGE_KEY_BYTES]).is_some());
        assert!(StorageKey::new(vec![b'k'; MAX_STORAGE_KEY_BYTES + 1]).is_none());
        assert!(StorageKey::new(&b""[..]).is_none());
    }

    #[test]
    fn both_spellings_lead_back() {
        let keys = [&b"a/b"[..], b"", b"\0", b"x\0y", b"default", &[b'k'; MAX_KEY_BYTES]];
        for name in ["default", "tenantA"] {
            for bytes in keys {
                let tenant = Tenant::new(name.as_bytes()).unwrap();
                let key = Key::new(bytes).unwrap();
                let scoped = StorageKey::scoped(&tenant, &key);
                assert_eq!(scoped.owner(), Ok((tenant.clone(), key.clone())));
                let bare = StorageKey::bare(&tenant, &key);
                assert_eq!(bare.is_some(), name == "default" && !bytes.is_empty() && !bytes.contains(&0));
                if let Some(bare) = bare {
                    assert_ne!(bare, scoped);
                    assert_eq!(bare.owner(), Ok((tenant, key)));
                }
            }
        }
    }
}
