//! The Prometheus text exposition format, version 0.0.4: a builder for the metrics file and endpoint.
//!
//! A metric is written as one family (its help, its type, then all its samples), because the format forbids
//! samples of one metric apart from each other. Names come from the code and are asserted; label values and
//! help are data and are escaped.
//!
//! # Notes (docs/reference/metrics.md)
//!
//! - The `attached_` metrics exist only with `--attach-legacy`. The `coordinator_` and `fleet_` metrics exist
//!   only in a fleet.
//! - A tenant's own file lacks the `tenant_` metrics of other tenants.
//! - For a user who is no administrator, the figures cover only [that user's tenants](../operators.md#security), and
//!   the metrics that are not counted by tenant are left out.
//! - `request_duration_seconds` counts a close under `flush`. It counts the wait for a removal under `lookup`
//!   or `getattr`.
//! - `granted_bytes` counts against the quota.
//! - `dead_mount_holders` is at most 10 s old.
//! - `generation` is absent while the daemon cannot query the ledger.
//! - `removal_requests` is absent while the ledger's disk hangs. In a fleet, it leaves out complete requests.
//! - The buckets of `tenant_eviction_age_seconds` range from 10 seconds to a week.

use std::fmt::{self, Write as _};

/// A sample's value. Integers are kept apart from floats, so that a large byte count loses no digits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Number {
    /// A count or a size.
    Whole(u64),
    /// A ratio or a duration in seconds.
    Real(f64),
}

impl From<u64> for Number {
    fn from(n: u64) -> Self {
        Number::Whole(n)
    }
}

impl From<f64> for Number {
    fn from(n: f64) -> Self {
        Number::Real(n)
    }
}

impl From<bool> for Number {
    fn from(b: bool) -> Self {
        Number::Whole(u64::from(b))
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Number::Whole(n) => n.fmt(f),
            Number::Real(n) if n == f64::INFINITY => f.write_str("+Inf"),
            Number::Real(n) if n == f64::NEG_INFINITY => f.write_str("-Inf"),
            Number::Real(n) => n.fmt(f),
        }
    }
}

/// Builds the text of a metrics page.
#[derive(Debug, Default)]
pub struct Metrics {
    text: String,
}

impl Metrics {
    /// Adds a gauge without labels, which is a value that can go up and down.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Into<Number>) {
        self.gauges(name, help).sample(&[], value);
    }

    /// Adds a counter without labels, which is a value that only goes up while the daemon runs.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Into<Number>) {
        self.counters(name, help).sample(&[], value);
    }

    /// Begins a gauge with labels. Add all its samples to the result, because each name may be begun only once.
    pub fn gauges<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.begin_family(name, help, "gauge")
    }

    /// Begins a counter with labels. Add all its samples to the result, because each name may be begun only once.
    pub fn counters<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.begin_family(name, help, "counter")
    }

    /// Begins a family of histograms with one label. Add each histogram to the result.
    pub fn histograms<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.begin_family(name, help, "histogram")
    }

    /// The finished text; every line ends in a newline.
    pub fn finish(self) -> String {
        self.text
    }

    fn begin_family<'a>(&'a mut self, name: &'a str, help: &str, kind: &str) -> Family<'a> {
        debug_assert!(is_valid_name(name), "{name:?} is no metric name");
        debug_assert!(!self.text.contains(&format!("# TYPE {name} ")), "{name} is begun twice");
        self.text.push_str(&format!("# HELP {name} "));
        escape(&mut self.text, help, &['\\', '\n']);
        self.text.push_str(&format!("\n# TYPE {name} {kind}\n"));
        Family { text: &mut self.text, name }
    }
}

/// A metric whose help and type are written, and to which samples can be added.
#[derive(Debug)]
pub struct Family<'a> {
    text: &'a mut String,
    name: &'a str,
}

impl Family<'_> {
    /// Adds the sample of one set of labels, which must be new to this metric.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Into<Number>) -> &mut Self {
        self.write_sample("", labels, value)
    }

    /// Adds one histogram. Each bucket is an upper bound and a count that is not cumulative. The last bound is infinity.
    pub fn histogram(&mut self, label: (&str, &str), buckets: impl Iterator<Item = (f64, u64)>, sum: f64) {
        let mut total = 0;
        for (bound, count) in buckets {
            total += count;
            self.write_sample("_bucket", &[label, ("le", &Number::from(bound).to_string())], total);
        }
        self.write_sample("_sum", &[label], sum).write_sample("_count", &[label], total);
    }

    fn write_sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Into<Number>) -> &mut Self {
        self.text.push_str(self.name);
        self.text.push_str(suffix);
        for (at, (label, text)) in labels.iter().enumerate() {
            debug_assert!(is_valid_name(label) && !label.starts_with("__"), "{label:?} is no label name");
            self.text.push(if at == 0 { '{' } else { ',' });
            self.text.push_str(label);
            self.text.push_str("=\"");
            escape(self.text, text, &['\\', '\n', '"']);
            self.text.push('"');
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        writeln!(self.text, " {}", value.into()).expect("a string takes every write");
        self
    }
}

/// Whether `name` has only letters, digits and underscores, with no digit first. Colons are reserved for recording rules.
fn is_valid_name(name: &str) -> bool {
    !name.is_empty()
        && !name.as_bytes()[0].is_ascii_digit()
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Appends `text`, with a backslash before each of the `special` characters.
fn escape(out: &mut String, text: &str, special: &[char]) {
    for c in text.chars() {
        match c {
            c if !special.contains(&c) => out.push(c),
            '\n' => out.push_str("\\n"),
            c => out.extend(['\\', c]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_follows_the_exposition_format() {
        let mut metrics = Metrics::default();
        metrics.gauge("fencefs_used_bytes", "Allocated bytes.", u64::MAX);
        metrics.counter("fencefs_evicted_keys_total", "Keys evicted.", 3_u64);
        metrics
            .gauges("fencefs_tenant_keys", "Keys of a tenant.")
            .sample(&[("tenant", "default")], 2_u64)
            .sample(&[("tenant", "b"), ("state", "ready")], 0.5);
        metrics.gauge("fencefs_passthrough", "Kernel I/O.", true);
        assert_eq!(
            metrics.finish(),
            "# HELP fencefs_used_bytes Allocated bytes.\n\
             # TYPE fencefs_used_bytes gauge\n\
             fencefs_used_bytes 18446744073709551615\n\
             # HELP fencefs_evicted_keys_total Keys evicted.\n\
             # TYPE fencefs_evicted_keys_total counter\n\
             fencefs_evicted_keys_total 3\n\
             # HELP fencefs_tenant_keys Keys of a tenant.\n\
             # TYPE fencefs_tenant_keys gauge\n\
             fencefs_tenant_keys{tenant=\"default\"} 2\n\
             fencefs_tenant_keys{tenant=\"b\",state=\"ready\"} 0.5\n\
             # HELP fencefs_passthrough Kernel I/O.\n\
             # TYPE fencefs_passthrough gauge\n\
             fencefs_passthrough 1\n"
        );
    }

    #[test]
    fn data_cannot_break_out_of_its_place() {
        let mut metrics = Metrics::default();
        metrics.gauges("m", "a \\ \"b\"\nc").sample(&[("l", "x\"} 1\ny\\")], 1_u64);
        assert_eq!(
            metrics.finish(),
            "# HELP m a \\\\ \"b\"\\nc\n# TYPE m gauge\nm{l=\"x\\\"} 1\\ny\\\\\"} 1\n"
        );
    }

    #[test]
    fn numbers_are_spelled_as_prometheus_reads_them() {
        let text = |n: f64| Number::from(n).to_string();
        assert_eq!(text(f64::INFINITY), "+Inf");
        assert_eq!(text(f64::NEG_INFINITY), "-Inf");
        assert_eq!(text(f64::NAN), "NaN");
        assert_eq!(text(1.0), "1");
        assert_eq!(text(-0.25), "-0.25");
    }

    #[test]
    fn names_keep_the_alphabet() {
        assert!(is_valid_name("fencefs_used_bytes") && is_valid_name("_a1"));
        for bad in ["", "1a", "a-b", "a b", "a:b", "\u{e9}"] {
            assert!(!is_valid_name(bad), "{bad:?}");
        }
    }
}
