//! The names of the ledger's keys in etcd, and the encoding of numbers and scopes in them.
//!
//! | below PREFIX | value |
//! |---|---|
//! | `ledger_id` | the ledger's UUID, which never changes |
//! | `seq` | the highest generation assigned |
//! | `bump` | how far an operator moved `seq` on, after the ledger went backwards |
//! | `mver` | the members' version: written whenever they change; only its revision is used |
//! | `storage/{id}` | a member: its token, and the generation that it joined after |
//! | `retired/{id}` | a retired store, and the last generation that it was a target of |
//! | `gone/{id}` | nothing; it replaces the row of a store that was retired long ago, and is never listed |
//! | `session/{id}` | a member's running daemon, under a lease |
//! | `seen/{id}` | when the member's daemon was last known to run |
//! | `rid/{request}` | generation of the request with this id |
//! | `req/{gen}` | a request, as it was submitted |
//! | `open/{gen}` | the request's scope; the key exists until the request is complete |
//! | `done/{gen}` | when the request became complete |
//! | `fail/{gen}` | the number of failed attempts, and the last error |
//! | `past/{gen}` | the reduced form of a request that was dropped and had an id |
//! | `floor/g`, `floor/t/{tenant}` | highest generations requested: physical, logical; the later request's random ID |
//! | `baseline/g` | the lowest epoch of all other names, and a random ID that changes whenever any lowest epoch does |
//! | `baseline/t/{tenant}` | the earlier lowest epoch of a tenant that exists and has no `floor` key |
//! | `ack/{id}/g`, `ack/{id}/t/{tenant}` | highest generation that a store acknowledged |
//! | `has/{id}/t/{tenant}` | nothing; the store has this tenant |
//! | `has/{id}/g` | the bump at which that list was complete, a digest of it, and `running` or `final` |
//! | `left/{id}` | the files that no removal deletes, if the store had any at its last acknowledgement |

use uuid::Uuid;

use super::wire::Range;
use crate::key::Tenant;
use crate::percent::{decode, encode};
use crate::scope::{Generation, Scope};

/// Numbers in keys are padded to this many digits, so that the keys sort in numeric order.
const PADDED_NUMBER_DIGITS: usize = 20;
/// The kinds of keys of which a ledger has many. A key's kind is its first path component below the prefix.
pub(super) const KEY_KINDS: [&str; 16] = [
    "storage", "retired", "session", "seen", "rid", "req", "open", "done", "fail", "past", "floor", "ack",
    "has", "left", "baseline", "gone",
];
/// The kinds whose keys have the form `{kind}/{generation}`.
const KINDS_KEYED_BY_GENERATION: [&str; 5] = ["req", "open", "done", "fail", "past"];

/// Builds the names of the etcd keys below one ledger's prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EtcdKeyNames {
    /// The ledger's key prefix in etcd. It ends in a slash.
    prefix: String,
}

impl EtcdKeyNames {
    pub(super) fn for_prefix(prefix: &str) -> EtcdKeyNames {
        EtcdKeyNames { prefix: format!("{}/", prefix.trim_end_matches('/')) }
    }

    /// The prefix without its final slash.
    pub(super) fn prefix(&self) -> &str {
        self.prefix.trim_end_matches('/')
    }

    /// Every key below the prefix, whoever wrote it.
    pub(super) fn whole_prefix_range(&self) -> Range {
        Range::below(&self.prefix)
    }

    /// The part of a key after the prefix, or `None` if the key is not below the prefix.
    pub(super) fn after_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k str> {
        std::str::from_utf8(key.strip_prefix(self.prefix.as_bytes())?).ok()
    }

    fn with_prefix(&self, rest: &str) -> String {
        format!("{}{rest}", self.prefix)
    }

    pub(super) fn ledger_id(&self) -> String {
        self.with_prefix("ledger_id")
    }

    pub(super) fn highest_generation_key(&self) -> String {
        self.with_prefix("seq")
    }

    pub(super) fn last_generation_bump_key(&self) -> String {
        self.with_prefix("bump")
    }

    pub(super) fn members_version_key(&self) -> String {
        self.with_prefix("mver")
    }

    pub(super) fn store_registration_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("storage/{id}"))
    }

    pub(super) fn retired_storage_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("retired/{id}"))
    }

    pub(super) fn long_retired_storage_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("gone/{id}"))
    }

    pub(super) fn session(&self, id: Uuid) -> String {
        self.with_prefix(&format!("session/{id}"))
    }

    pub(super) fn last_seen_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("seen/{id}"))
    }

    pub(super) fn request_id_key(&self, request: &str) -> String {
        self.with_prefix(&format!("rid/{}", encode(request.as_bytes())))
    }

    pub(super) fn key_of_highest_removal_generation(&self, scope: &Scope) -> String {
        self.with_prefix(&format!("floor/{}", scope_name(scope)))
    }

    pub(super) fn lowest_epoch_key(&self, scope: &Scope) -> String {
        self.with_prefix(&format!("baseline/{}", scope_name(scope)))
    }

    pub(super) fn acknowledgement_key(&self, id: Uuid, scope: &Scope) -> String {
        self.with_prefix(&format!("ack/{id}/{}", scope_name(scope)))
    }

    pub(super) fn storage_has_tenant_key(&self, id: Uuid, tenant: &Tenant) -> String {
        self.with_prefix(&format!("has/{id}/{}", scope_name(&Scope::Tenant(tenant.clone()))))
    }

    pub(super) fn tenant_list_stamp_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("has/{id}/g"))
    }

    pub(super) fn undeleted_files_key(&self, id: Uuid) -> String {
        self.with_prefix(&format!("left/{id}"))
    }

    /// The key `{kind}/{generation}`, where `kind` is one of [`KINDS_KEYED_BY_GENERATION`].
    pub(super) fn generation_key(&self, kind: &str, generation: Generation) -> String {
        self.with_prefix(&format!("{kind}/{}", encode_generation(generation)))
    }

    /// The range of all etcd keys below `{prefix}/{kind}/`.
    pub(super) fn range_of_kind(&self, kind: &str) -> Range {
        let all = Range::below(&self.with_prefix(&format!("{kind}/")));
        // Leave out foreign keys, such as those of a ledger with a nested prefix, so that etcd does not count them.
        if KINDS_KEYED_BY_GENERATION.contains(&kind) { all.only_numeric_keys() } else { all }
    }

    /// The range of the `storage` keys that sort after `key`.
    pub(super) fn storages_after(&self, key: &[u8]) -> Range {
        self.range_of_kind("storage").starting_at([key, b"\0"].concat())
    }

    /// Every acknowledgement of a store.
    pub(super) fn acks_of(&self, id: Uuid) -> Range {
        Range::below(&self.with_prefix(&format!("ack/{id}/")))
    }

    /// The part of a key after the prefix and `{kind}/`.
    pub(super) fn strip_prefix_and_kind<'k>(&self, kind: &str, key: &'k [u8]) -> Option<&'k str> {
        self.after_prefix(key)?.strip_prefix(kind)?.strip_prefix('/')
    }
}

/// Encodes a scope for the end of a key: `g` or `t/{tenant}`.
pub(super) fn scope_name(scope: &Scope) -> String {
    scope
        .tenant()
        .map_or_else(|| "g".to_owned(), |tenant| format!("t/{}", encode(tenant.as_str().as_bytes())))
}

/// The inverse of [`scope_name`].
pub(super) fn parse_removal_scope(name: &str) -> Option<Scope> {
    if name == "g" {
        return Some(Scope::Global);
    }
    let tenant = decode(name.strip_prefix("t/")?.as_bytes())?;
    Tenant::new(&tenant).ok().map(Scope::Tenant)
}

/// Encodes a generation for a key or a value, padded with zeros.
pub(super) fn encode_generation(generation: Generation) -> String {
    format!("{:0PADDED_NUMBER_DIGITS$}", generation.0)
}

/// Decodes a generation that is padded to [`PADDED_NUMBER_DIGITS`] digits.
pub(super) fn decode_generation(text: &[u8]) -> Option<Generation> {
    if text.len() != PADDED_NUMBER_DIGITS || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok().map(Generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str) -> Scope {
        Scope::Tenant(Tenant::new(name.as_bytes()).unwrap())
    }

    #[test]
    fn keys_are_named_as_the_table_says() {
        let keys = EtcdKeyNames::for_prefix("fleet/a");
        let id = Uuid::from_u128(1);
        assert_eq!(keys, EtcdKeyNames::for_prefix("fleet/a/"));
        assert_eq!(keys.highest_generation_key(), "fleet/a/seq");
        assert_eq!(keys.request_id_key("a b/%"), "fleet/a/rid/a%20b%2F%25");
        assert_eq!(keys.generation_key("req", Generation(7)), "fleet/a/req/00000000000000000007");
        assert_eq!(keys.key_of_highest_removal_generation(&Scope::Global), "fleet/a/floor/g");
        assert_eq!(keys.acknowledgement_key(id, &tenant("a_b")), format!("fleet/a/ack/{id}/t/a_b"));
        assert_eq!(
            keys.strip_prefix_and_kind("ack", keys.acknowledgement_key(id, &Scope::Global).as_bytes()),
            Some(format!("{id}/g").as_str())
        );
        assert_eq!(keys.strip_prefix_and_kind("req", b"fleet/a/requests"), None);
        assert_eq!(keys.strip_prefix_and_kind("req", b"fleet/b/req/1"), None);
        assert_eq!(keys.strip_prefix_and_kind("req", b"fleet/a/req/\xff"), None);
    }

    #[test]
    fn numbers_sort_as_their_keys_do() {
        for generation in [0, 1, 9, 10, u64::MAX] {
            assert_eq!(
                decode_generation(encode_generation(Generation(generation)).as_bytes()),
                Some(Generation(generation))
            );
        }
        assert!(encode_generation(Generation(9)) < encode_generation(Generation(10)));
        for bad in ["", "7", "0000000000000000000x", "+0000000000000000007", "99999999999999999999"] {
            assert_eq!(decode_generation(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn a_scope_has_one_name() {
        for scope in [Scope::Global, tenant("g"), tenant("a.b-C_9")] {
            assert_eq!(parse_removal_scope(&scope_name(&scope)), Some(scope));
        }
        for bad in ["", "h", "t/", "t", "t/a%2", "t/%61", "t/a%2f", "t/a/b", "t/.a"] {
            assert_eq!(parse_removal_scope(bad), None, "{bad}");
        }
    }
}
