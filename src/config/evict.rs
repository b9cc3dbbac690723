//! The settings of eviction.

use std::str::FromStr;
use std::time::Duration;

use super::{parse_duration, parse_named_choice};
use crate::error::{Error, Result, invalid};

/// The eviction policy, which chooses the key to evict when room is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyName {
    /// First published, first out.
    Fifo,
    /// Least recently opened or published, first out.
    Lru,
    /// Like `Lru`, but the keys that one process used in a row are evicted from the last to the first.
    LruChain,
    /// Multi-queue replacement: evicts the least frequently used of the keys that were not used for a while.
    Mq,
    /// Like `Mq`, but the keys that one process used in a row are evicted from the last to the first.
    MqChain,
}

impl PolicyName {
    /// Every choice, by the name that a person types. The order is that of the variants.
    pub const NAMES: [(&'static str, Self); 5] = [
        ("fifo", Self::Fifo),
        ("lru", Self::Lru),
        ("lru-chain", Self::LruChain),
        ("mq", Self::Mq),
        ("mq-chain", Self::MqChain),
    ];

    /// The name that a person types, and that the status shows.
    pub fn as_str(self) -> &'static str {
        Self::NAMES[self as usize].0
    }
}

impl FromStr for PolicyName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse_named_choice("eviction policy", text, &Self::NAMES)
    }
}

/// Whether a tenant's keys are evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TenantEviction {
    /// By the mount's policy, when room is needed.
    #[default]
    Auto,
    /// Never: a write that the tenant's quota cannot hold is refused.
    Never,
}

impl TenantEviction {
    /// The name that a person types, and that the status shows.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Never => "never",
        }
    }
}

impl FromStr for TenantEviction {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse_named_choice(
            "eviction mode",
            text,
            &[Self::Auto, Self::Never].map(|mode| (mode.as_str(), mode)),
        )
    }
}

/// How a tenant's files are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Writes {
    /// Plain in a tenant that never evicts, and otherwise atomic.
    #[default]
    Auto,
    /// A new value is hidden until it is whole.
    Atomic,
    /// As on ext4: a file is visible from its creation, and is changed in place.
    Plain,
}

impl Writes {
    /// The name that a person types, and that the status shows.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Atomic => "atomic",
            Self::Plain => "plain",
        }
    }
}

impl FromStr for Writes {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let choices = [Self::Auto, Self::Atomic, Self::Plain].map(|kind| (kind.as_str(), kind));
        parse_named_choice("kind of writing", text, &choices)
    }
}

/// Parameters of the multi-queue policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictOptions {
    /// The number of queues. The logarithm of a key's frequency of use chooses its queue.
    pub queues: u8,
    /// The number of accesses to the store, in percent of its keys, after which an unused key moves to a lower queue. A hit
    /// counts as 2.75 accesses, and a new key as 1/16.
    pub lifetime_percent: u32,
    /// How many evicted keys have their frequency of use remembered, in percent of the stored keys.
    pub ghosts_percent: u32,
}

impl Default for EvictOptions {
    fn default() -> Self {
        EvictOptions { queues: 4, lifetime_percent: 50, ghosts_percent: 200 }
    }
}

/// The most queues of a multi-queue policy. More would stay empty, since a key's uses are counted only up to 31.
pub const MAX_QUEUES: u8 = 5;
/// The upper limit of `lifetime_percent` and `ghosts_percent` in [`EvictOptions`].
pub const MAX_EVICT_PERCENT: u32 = 10_000;

impl EvictOptions {
    /// Checks that the parameters are in range. A parameter that is `None` gets its default.
    pub fn new(queues: Option<u8>, lifetime: Option<u32>, ghosts: Option<u32>) -> Result<Self> {
        let default = Self::default();
        let options = EvictOptions {
            queues: queues.unwrap_or(default.queues),
            lifetime_percent: lifetime.unwrap_or(default.lifetime_percent),
            ghosts_percent: ghosts.unwrap_or(default.ghosts_percent),
        };
        if !(1..=MAX_QUEUES).contains(&options.queues) {
            return Err(invalid(format!("evict-queues must be 1 to {MAX_QUEUES}, not {}", options.queues)));
        }
        for (name, percent) in
            [("evict-lifetime", options.lifetime_percent), ("evict-ghosts", options.ghosts_percent)]
        {
            if percent > MAX_EVICT_PERCENT {
                return Err(invalid(format!(
                    "{name} {percent} is more than {MAX_EVICT_PERCENT} percent of the keys"
                )));
            }
        }
        Ok(options)
    }
}

/// The default interval at which the eviction order is saved to the disk while keys are being used.
pub const DEFAULT_ORDER_INTERVAL: Duration = Duration::from_secs(300);
/// The longest allowed interval between two saves of the eviction order.
pub const MAX_ORDER_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Parses how often the eviction order is written, up to a day.
pub fn parse_order_interval(text: &str) -> Result<Duration> {
    let interval = parse_duration(text)?;
    if interval > MAX_ORDER_INTERVAL {
        return Err(invalid(format!("order-interval {text:?} is longer than a day")));
    }
    Ok(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_parameter_has_a_range() {
        let given = EvictOptions { queues: 5, lifetime_percent: 0, ghosts_percent: 10_000 };
        assert_eq!(EvictOptions::new(Some(5), Some(0), Some(10_000)).unwrap(), given);
        assert_eq!(EvictOptions::new(None, None, None).unwrap(), EvictOptions::default());
        for (queues, lifetime, ghosts, named) in [
            (Some(0), None, None, "evict-queues must be 1 to 5, not 0"),
            (Some(6), None, None, "evict-queues must be 1 to 5, not 6"),
            (None, Some(10_001), None, "evict-lifetime 10001"),
            (None, None, Some(10_001), "evict-ghosts 10001"),
        ] {
            let refused = EvictOptions::new(queues, lifetime, ghosts).unwrap_err().to_string();
            assert!(refused.contains(named), "{refused}");
        }
    }

    #[test]
    fn the_order_is_written_within_a_day() {
        assert_eq!(parse_order_interval("90s").unwrap(), Duration::from_secs(90));
        assert!(parse_order_interval("25h").unwrap_err().to_string().contains("longer than a day"));
    }
}
