//! The JSON form of etcd's requests and responses.
//!
//! The gateway writes 64-bit numbers as strings, and keys and values in base64. It omits every field that is zero, so a
//! response without `succeeded` has not succeeded, and one without `kvs` has found nothing.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Bytes as base64.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Bytes(pub(super) Vec<u8>);

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        STANDARD.decode(&text).map(Bytes).map_err(|_| D::Error::custom("invalid base64"))
    }
}

/// A 64-bit number. It is written as a JSON string, and read from a string or a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Int(pub(super) i64);

impl Serialize for Int {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Int {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let number = match Value::deserialize(from)? {
            Value::String(text) => text.parse().ok(),
            Value::Number(number) => number.as_i64(),
            _ => None,
        };
        number.map(Int).ok_or_else(|| D::Error::custom("invalid number"))
    }
}

/// Keys from `key` up to `range_end`, or `key` alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Range {
    pub(super) key: Bytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) range_end: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) limit: Option<Int>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    count_only: bool,
}

impl Range {
    pub(super) fn one(key: &str) -> Range {
        Range { key: Bytes(key.into()), range_end: None, limit: None, count_only: false }
    }

    /// Every key that begins with `prefix`, which must end in a slash.
    pub(super) fn below(prefix: &str) -> Range {
        let mut end = prefix.as_bytes().to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        Range { key: Bytes(prefix.into()), range_end: Some(Bytes(end)), limit: None, count_only: false }
    }

    /// Narrows a prefix range to the keys in which a digit follows the prefix.
    pub(super) fn only_numeric_keys(self) -> Range {
        let with = |end: u8| Bytes([&self.key.0[..], &[end]].concat());
        Range { key: with(b'0'), range_end: Some(with(b'9' + 1)), ..self }
    }

    /// Moves the start of the range to `key`.
    pub(super) fn starting_at(self, key: impl Into<Vec<u8>>) -> Range {
        Range { key: Bytes(key.into()), ..self }
    }

    /// Asks only for the number of keys in the range.
    pub(super) fn count_only(self) -> Range {
        Range { count_only: true, ..self }
    }

    /// Asks only for the first `limit` keys. The response's `count` still includes all keys of the range.
    pub(super) fn with_limit(self, limit: usize) -> Range {
        Range { limit: Some(Int(i64::try_from(limit).unwrap_or(i64::MAX))), ..self }
    }
}

/// A condition of an etcd transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Compare {
    result: &'static str,
    target: &'static str,
    key: Bytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    mod_revision: Option<Int>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Bytes>,
}

impl Compare {
    fn equal(target: &'static str, key: &[u8]) -> Compare {
        Compare { result: "EQUAL", target, key: Bytes(key.into()), mod_revision: None, value: None }
    }

    /// The condition that the key still has this revision. Revision 0 means that the key does not exist.
    pub(super) fn has_mod_revision(key: &str, revision: Int) -> Compare {
        Compare { mod_revision: Some(revision), ..Compare::equal("MOD", key.as_bytes()) }
    }

    /// The conditions that the key still has the revision and the value in `found`, or is still missing.
    pub(super) fn unchanged_since_read(key: &str, found: &RangeResponse) -> Vec<Compare> {
        found.first_entry().map_or_else(
            || vec![Compare::has_mod_revision(key, Int(0))],
            |entry| Compare::same_revision_and_value(entry).into(),
        )
    }

    /// The conditions that a key's revision and value are unchanged. A restored etcd reuses revisions for other values.
    pub(super) fn same_revision_and_value(entry: &KeyValue) -> [Compare; 2] {
        [
            Compare { mod_revision: Some(entry.mod_revision), ..Compare::equal("MOD", &entry.key.0) },
            Compare { value: Some(entry.value.clone()), ..Compare::equal("VALUE", &entry.key.0) },
        ]
    }

    pub(super) fn has_value(key: &str, value: &str) -> Compare {
        Compare { value: Some(Bytes(value.into())), ..Compare::equal("VALUE", key.as_bytes()) }
    }
}

/// An operation of an etcd transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) enum EtcdTransactionOp {
    #[serde(rename = "request_range")]
    Range(Range),
    #[serde(rename = "request_put")]
    Put {
        key: Bytes,
        value: Bytes,
        #[serde(skip_serializing_if = "Option::is_none")]
        lease: Option<Int>,
    },
    #[serde(rename = "request_delete_range")]
    DeleteRange(Range),
}

impl EtcdTransactionOp {
    pub(super) fn put(key: &str, value: impl Into<String>) -> EtcdTransactionOp {
        let value = Bytes(value.into().into_bytes());
        EtcdTransactionOp::Put { key: Bytes(key.into()), value, lease: None }
    }

    /// Puts a key that etcd deletes when the lease expires.
    pub(super) fn put_leased(key: &str, value: impl Into<String>, lease: Int) -> EtcdTransactionOp {
        let value = Bytes(value.into().into_bytes());
        EtcdTransactionOp::Put { key: Bytes(key.into()), value, lease: Some(lease) }
    }

    pub(super) fn delete(key: &str) -> EtcdTransactionOp {
        EtcdTransactionOp::DeleteRange(Range::one(key))
    }
}

/// An etcd transaction. It runs `success` if every comparison succeeds, and otherwise `failure`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Default)]
pub(super) struct Txn {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) compare: Vec<Compare>,
    pub(super) success: Vec<EtcdTransactionOp>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) failure: Vec<EtcdTransactionOp>,
}

/// A key and its value, as etcd returned them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct KeyValue {
    pub(super) key: Bytes,
    #[serde(default)]
    pub(super) value: Bytes,
    #[serde(default)]
    pub(super) mod_revision: Int,
    /// The ID of the key's lease, or 0 if it has none.
    #[serde(default)]
    pub(super) lease: Int,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub(super) struct RangeResponse {
    pub(super) kvs: Vec<KeyValue>,
    /// The number of keys in the range, which exceeds the length of `kvs` if a limit applied.
    pub(super) count: Int,
}

impl RangeResponse {
    /// The first key of the response, which is the only one if a single key was requested.
    pub(super) fn first_entry(&self) -> Option<&KeyValue> {
        self.kvs.first()
    }

    /// The revision at which the first key was last modified, or 0 if there is no key.
    pub(super) fn first_mod_revision(&self) -> Int {
        self.first_entry().map(|entry| entry.mod_revision).unwrap_or_default()
    }
}

/// The response to a [`Txn`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct TxnAnswer {
    #[serde(default)]
    pub(super) succeeded: bool,
    #[serde(default)]
    pub(super) responses: Vec<Response>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub(super) struct Response {
    #[serde(default)]
    pub(super) response_range: Option<RangeResponse>,
}

/// The response to `/v3/lease/grant`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct LeaseGranted {
    #[serde(rename = "ID")]
    pub(super) id: Int,
}

/// The response to `/v3/lease/keepalive`. Its TTL is 0 if the lease has expired.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct LeaseRenewed {
    pub(super) result: LeaseTtl,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct LeaseTtl {
    #[serde(rename = "TTL", default)]
    pub(super) seconds: Int,
}

/// The response to `/v3/lease/timetolive`: the seconds left, negative after expiry, and the lease's full length.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct TimeToLive {
    #[serde(rename = "TTL", default)]
    pub(super) seconds: Int,
    #[serde(rename = "grantedTTL", default)]
    pub(super) granted: Int,
    #[serde(default)]
    pub(super) header: Header,
}

/// The header of a response, with the state of the etcd member that sent it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Header {
    /// Grows with each election of a leader.
    #[serde(default)]
    pub(super) raft_term: Int,
}

/// The response to `/v3/auth/authenticate`.
#[derive(Deserialize)]
pub(super) struct Authenticated {
    pub(super) token: String,
}

/// The response to `/version`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct Version {
    pub(super) etcdserver: String,
    #[serde(default)]
    pub(super) etcdcluster: String,
}

impl Version {
    /// Whether both the member's version and the cluster's version are at least `release` (major, minor).
    pub(super) fn is_at_least(&self, release: (u32, u32)) -> bool {
        let of = |text: &str| {
            let mut parts = text.split('.').map(|part| part.parse::<u32>());
            match (parts.next(), parts.next()) {
                (Some(Ok(major)), Some(Ok(minor))) => Some((major, minor)),
                _ => None,
            }
        };
        // A member that has not joined its cluster yet reports no cluster version.
        let cluster = of(&self.etcdcluster).unwrap_or(release);
        of(&self.etcdserver).is_some_and(|member| member >= release) && cluster >= release
    }
}

/// An error response from etcd: a gRPC status code and a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EtcdErrorResponse {
    pub(super) code: i64,
    pub(super) message: String,
}

impl EtcdErrorResponse {
    /// Extracts the error from a response, if any. The HTTP status does not tell, since streams send errors with 200.
    pub(super) fn in_response(answer: &Value) -> Option<EtcdErrorResponse> {
        let inner = match answer.get("error") {
            Some(Value::Object(_)) => &answer["error"],
            Some(_) => answer,
            // Newer releases have no `error` beside `code` and `message`.
            None if answer.get("code").is_some() && answer.get("message").is_some() => answer,
            None => return None,
        };
        let number = |name: &str| inner.get(name).and_then(Value::as_i64);
        let text = |name: &str| inner.get(name).and_then(Value::as_str);
        let message = text("message").or_else(|| text("error")).unwrap_or("an error without a message");
        // 2 is the gRPC code UNKNOWN.
        let code = number("code").or_else(|| number("grpc_code")).unwrap_or(2);
        Some(EtcdErrorResponse { code, message: message.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn text(value: &impl Serialize) -> Value {
        serde_json::to_value(value).unwrap()
    }

    #[test]
    fn a_transaction_is_spelled_as_the_gateway_reads_it() {
        let txn = Txn {
            compare: vec![Compare::has_mod_revision("p/seq", Int(7)), Compare::has_value("p/ledger_id", "u")],
            success: vec![
                EtcdTransactionOp::put("p/seq", "8"),
                EtcdTransactionOp::put_leased("p/session/x", "", Int(i64::MAX)),
                EtcdTransactionOp::delete("p/open/1"),
                EtcdTransactionOp::Range(Range::below("p/req/").with_limit(2)),
            ],
            failure: Vec::new(),
        };
        let expected = json!({
            "compare": [
                {"result": "EQUAL", "target": "MOD", "key": "cC9zZXE=", "mod_revision": "7"},
                {"result": "EQUAL", "target": "VALUE", "key": "cC9sZWRnZXJfaWQ=", "value": "dQ=="},
            ],
            "success": [
                {"request_put": {"key": "cC9zZXE=", "value": "OA=="}},
                {"request_put": {"key": "cC9zZXNzaW9uL3g=", "value": "", "lease": "9223372036854775807"}},
                {"request_delete_range": {"key": "cC9vcGVuLzE="}},
                {"request_range": {"key": "cC9yZXEv", "range_end": "cC9yZXEw", "limit": "2"}},
            ],
        });
        assert_eq!(text(&txn), expected);
    }

    /// The responses were captured from etcd 3.4.23.
    #[test]
    fn what_is_left_out_is_zero() {
        let none: TxnAnswer = serde_json::from_str(
            r#"{"header":{"cluster_id":"14841639068965178418","member_id":"10276657743932975437","revision":"5","raft_term":"2"},"responses":[{"response_range":{"header":{"revision":"5"}}}]}"#,
        )
        .unwrap();
        assert!(!none.succeeded);
        let found = none.responses[0].response_range.clone().unwrap();
        assert_eq!((found.kvs.len(), found.count, found.first_mod_revision()), (0, Int(0), Int(0)));

        let some: TxnAnswer = serde_json::from_str(
            r#"{"header":{"revision":"6"},"succeeded":true,"responses":[{"response_put":{"header":{"revision":"6"}}},{"response_range":{"header":{"revision":"6"},"kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"6","version":"3"}],"count":"4"}}]}"#,
        )
        .unwrap();
        assert!(some.succeeded && some.responses[0].response_range.is_none());
        let found = some.responses[1].response_range.clone().unwrap();
        assert_eq!((found.count, found.first_mod_revision()), (Int(4), Int(6)));
        assert_eq!(found.first_entry().unwrap().value, Bytes(Vec::new()));
    }

    #[test]
    fn what_is_no_answer_is_an_error_and_no_panic() {
        for bad in [
            r#"{"kvs":[{"key":"?"}]}"#,
            r#"{"kvs":[{"value":"YQ=="}]}"#,
            r#"{"kvs":[{"key":"YQ==","mod_revision":"x"}]}"#,
            r#"{"kvs":[{"key":"YQ==","mod_revision":1.5}]}"#,
            r#"{"kvs":[{"key":"YQ==","mod_revision":[]}]}"#,
            r#"{"kvs":7}"#,
            "7",
        ] {
            assert!(serde_json::from_str::<RangeResponse>(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn refusals_are_found_wherever_they_stand() {
        let of = |text: &str| {
            EtcdErrorResponse::in_response(&serde_json::from_str(text).unwrap()).map(|r| (r.code, r.message))
        };
        // The error formats of etcd 3.4, of 3.5 and later, and of the streams of both.
        for (answer, code) in [
            (r#"{"error":"etcdserver: x","message":"etcdserver: x","code":14}"#, 14),
            (r#"{"code":14,"message":"etcdserver: x","details":[]}"#, 14),
            (
                r#"{"error":{"grpc_code":11,"http_code":400,"message":"etcdserver: x","http_status":"Bad Request"}}"#,
                11,
            ),
            (r#"{"error":{"code":11,"message":"etcdserver: x"}}"#, 11),
            (r#"{"error":"etcdserver: x"}"#, 2),
        ] {
            assert_eq!(of(answer), Some((code, "etcdserver: x".to_owned())), "{answer}");
        }
        for fine in [r#"{"header":{}}"#, r#"{"result":{}}"#, "{}", "[]", "7"] {
            assert_eq!(of(fine), None, "{fine}");
        }
    }

    #[test]
    fn versions_compare_by_number() {
        let of = |member: &str, cluster: &str| {
            Version { etcdserver: member.into(), etcdcluster: cluster.into() }.is_at_least((3, 4))
        };
        assert!(
            of("3.4.23", "3.4.0")
                && of("3.10.1", "3.10.0")
                && of("4.0.0", "")
                && of("3.5.0-rc.1", "not_decided")
        );
        assert!(
            !of("3.3.25", "3.3.0") && !of("2.3.8", "2.3.0") && !of("3.5.1", "3.3.0") && !of("x", "3.4.0")
        );
    }
}
