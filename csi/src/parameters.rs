//! A StorageClass's `parameters` and an inline volume's `volumeAttributes`.

use std::collections::HashMap;

use tonic::Status;

use crate::error::Result;
use crate::ttl;

/// The prefix of the keys that Kubernetes adds on its own.
pub(crate) const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";

/// The StorageClass parameter that lets its claims be used on many nodes, each of which has its own tenant.
pub(crate) const SHARED_PARAMETER: &str = "shared";

const CLAIM_PARAMETER_NAMES: [&str; 7] = ["uid", "gid", "mode", "ttl", "reserve", "evict", SHARED_PARAMETER];

#[derive(Debug, Default)]
pub(crate) struct VolumeParameters {
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    mode: Option<u32>,
    pub(crate) reserve_bytes: Option<u64>,
    pub(crate) size_bytes: Option<u64>,
    /// The time to live as one word, such as `24h`, which the daemon parses.
    pub(crate) ttl: Option<String>,
    pub(crate) never_evicts: bool,
    pub(crate) is_shared: bool,
}

impl VolumeParameters {
    pub(crate) fn of_claim(given: &HashMap<String, String>) -> Result<Self> {
        Self::parse(given, &CLAIM_PARAMETER_NAMES)
    }

    /// Parses a PersistentVolume's attributes. Other programs add attributes too, so unknown ones are skipped.
    pub(crate) fn of_volume(attributes: &HashMap<String, String>) -> Result<Self> {
        let known = [&CLAIM_PARAMETER_NAMES[..], &["size"]].concat();
        let mut attributes = attributes.clone();
        attributes.retain(|key, _| key != SHARED_PARAMETER && known.contains(&key.as_str()));
        Self::parse(&attributes, &known)
    }

    /// The attributes of a claim's PersistentVolume: all that is needed to create its tenant again.
    pub(crate) fn attributes(&self, quota_bytes: u64) -> HashMap<String, String> {
        let attributes = [
            ("size", Some(quota_bytes.to_string())),
            ("uid", self.uid.map(|uid| uid.to_string())),
            ("gid", self.gid.map(|gid| gid.to_string())),
            ("mode", self.mode.map(|mode| format!("{mode:04o}"))),
            ("ttl", self.ttl.clone()),
            ("reserve", self.reserve_bytes.map(|bytes| bytes.to_string())),
            ("evict", self.never_evicts.then(|| "never".to_owned())),
        ];
        attributes.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
    }

    /// The bytes that a volume with this quota reserves permanently, so that other tenants cannot use them.
    pub(crate) fn reserved_bytes_for_quota(&self, quota_bytes: u64) -> u64 {
        if self.never_evicts { quota_bytes } else { self.reserve_bytes.unwrap_or(0) }
    }

    /// Parses an inline volume's attributes. A pod's author writes these, so they cannot reserve space at others' expense.
    pub(crate) fn of_inline(given: &HashMap<String, String>) -> Result<Self> {
        Self::parse(given, &["uid", "gid", "mode", "ttl", "size"])
    }

    fn parse(given: &HashMap<String, String>, allowed: &[&str]) -> Result<Self> {
        let mut parsed = Self::default();
        for (key, value) in given.iter().filter(|(key, _)| !key.starts_with(KUBERNETES_PREFIX)) {
            let invalid = |why: &str| {
                Status::invalid_argument(format!("parameter {}={value:?}: {why}", key.escape_debug()))
            };
            match allowed.iter().copied().find(|name| name == key) {
                Some("uid") => parsed.uid = Some(parse_id(value).map_err(invalid)?),
                Some("gid") => parsed.gid = Some(parse_id(value).map_err(invalid)?),
                Some("mode") => parsed.mode = Some(parse_mode(value).map_err(invalid)?),
                Some("reserve") => parsed.reserve_bytes = Some(parse_size(value).map_err(invalid)?),
                Some("size") => parsed.size_bytes = Some(parse_size(value).map_err(invalid)?),
                Some("ttl") => parsed.ttl = Some(parse_ttl(value).map_err(invalid)?),
                Some("evict") => parsed.never_evicts = parse_evict(value).map_err(invalid)?,
                Some(SHARED_PARAMETER) => {
                    parsed.is_shared = value.parse().map_err(|_| invalid("expected true or false"))?
                }
                _ => return Err(invalid(&format!("expected one of {}", allowed.join(", ")))),
            }
        }
        Ok(parsed)
    }

    /// Checks the syntax of `ttl`, for callers that have no daemon to parse it.
    pub(crate) fn check_ttl(&self) -> Result<()> {
        match &self.ttl {
            Some(ttl) if !ttl::is_valid(ttl) => Err(Status::invalid_argument(format!(
                "parameter ttl={ttl}: expected a duration of whole seconds, such as 24h"
            ))),
            _ => Ok(()),
        }
    }

    /// The mode of the tenant's directory. By default only the owner has access, and the group if one is named.
    pub(crate) fn mode(&self) -> u32 {
        self.mode.unwrap_or(if self.gid.is_some() { 0o2770 } else { 0o700 })
    }

    /// The text whose digest is part of a volume ID. It must not change between versions.
    pub(crate) fn canonical_text_for_digest(&self) -> String {
        let uid = self.uid.unwrap_or(0);
        let gid = self.gid.unwrap_or(0);
        let reserve = self.reserve_bytes.unwrap_or(0);
        let ttl = self.ttl.as_deref().unwrap_or("none");
        let evict = if self.never_evicts { " never" } else { "" };
        format!("{uid} {gid} {:o} {reserve} {ttl}{evict}", self.mode())
    }
}

type Parsed<T> = std::result::Result<T, &'static str>;

pub(crate) fn parse_id(text: &str) -> Parsed<u32> {
    // chown(2) reads the highest value as "unchanged".
    text.parse().ok().filter(|id| *id != u32::MAX).ok_or("expected a numeric user or group ID")
}

fn parse_mode(text: &str) -> Parsed<u32> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o7777)
        .ok_or("expected an octal mode such as 0770")
}

fn parse_evict(text: &str) -> Parsed<bool> {
    match text {
        "never" => Ok(true),
        "auto" => Ok(false),
        _ => Err("expected auto or never"),
    }
}

fn parse_ttl(text: &str) -> Parsed<String> {
    let is_word =
        (1..=32).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'.');
    is_word.then(|| text.to_owned()).ok_or("expected a duration such as 24h")
}

/// A positive quantity as Kubernetes reads it: `Gi` counts in 1024, `G` in 1000. `GiB` and `GB` mean the same.
pub(crate) fn parse_size(text: &str) -> Parsed<u64> {
    let text = text.strip_suffix('B').unwrap_or(text);
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let scale = |base: f64, units: [&str; 6]| {
        (0..).zip(units).find(|(_, unit)| *unit == &text[number.len()..]).map(|(power, _)| base.powi(power))
    };
    let unit =
        scale(1024.0, ["", "Ki", "Mi", "Gi", "Ti", "Pi"]).or(scale(1000.0, ["", "k", "M", "G", "T", "P"]));
    let bytes = number.parse::<f64>().ok().zip(unit).map(|(number, unit)| (number * unit).round());
    let bytes = bytes.filter(|bytes| (1.0..i64::MAX as f64).contains(bytes));
    bytes.map(|bytes| bytes as u64).ok_or("expected a size such as 500Mi or 10Gi")
}
