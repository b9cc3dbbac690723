//! The benchmark's result, as a table or as JSON.
//!
//! # bench (docs/reference/formats.md)
//!
//! `--json` prints an object with the members `store`, `passthrough`, `in_memory`, `quota_bytes`,
//! `bytes_per_token`, `quota_tokens`, `notes`, `rows` and `parallel_rows`. `rows` has the results of the
//! puts, and of the gets of one prompt. `parallel_rows` has the results of the gets on many threads. Each row
//! has the members `engine`, `operation`, `value_bytes`, `threads`, `mount` and `filesystem`. `mount` and
//! `filesystem` are objects with the members `values`, `seconds`, `gb_per_second`, `values_per_second` and
//! `tokens_per_second`.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use indicatif::HumanCount;
use serde::Serialize;
use serde_json::json;

use super::rounds::OperationTotals;
use super::scratch::MeasuredFilesystem;
use super::target::MeasuredMount;
use crate::config::format_size;
use crate::control::status::Status;
use crate::printable;

const RATES_EXPLANATION: &str = "\
One prompt gets the rate of 1 thread with vLLM's fs tier, and with SGLang's file backends at their defaults.
The rate of many threads is the sum over many prompts at once. One prompt gets it only from a backend that reads in
parallel: the fencefs adapters, SGLang's fast_file with read_workers, or LMCache's fs_native.";

pub(super) struct Report {
    /// The mount's status before the first round.
    pub(super) status: Status,
    pub(super) bytes_per_token: Option<NonZeroU64>,
    pub(super) rows: Vec<OperationTotals>,
    /// Sentences on what was left out, or may have skewed the figures.
    pub(super) notes: BTreeSet<String>,
}

/// The speed of one row's operation, either on the mount or on the plain filesystem.
#[derive(Serialize)]
struct Rates {
    values: usize,
    seconds: f64,
    gb_per_second: f64,
    values_per_second: f64,
    tokens_per_second: Option<f64>,
}

impl Report {
    fn rates(&self, row: &OperationTotals, side: MeasuredFilesystem) -> Rates {
        let seconds = row.times[side as usize].as_secs_f64();
        let values_per_second = row.values as f64 / seconds;
        let bytes_per_second = values_per_second * row.value_bytes as f64;
        Rates {
            values: row.values,
            seconds,
            gb_per_second: bytes_per_second / 1e9,
            values_per_second,
            tokens_per_second: self.bytes_per_token.map(|bytes| bytes_per_second / bytes.get() as f64),
        }
    }

    pub(super) fn json(&self, target: &MeasuredMount) -> String {
        let row = |row: &OperationTotals| {
            json!({
                "engine": row.engine,
                "operation": row.operation,
                "value_bytes": row.value_bytes,
                "threads": row.threads,
                "mount": self.rates(row, MeasuredFilesystem::Mount),
                "filesystem": self.rates(row, MeasuredFilesystem::Filesystem),
            })
        };
        let (parallel, single): (Vec<_>, Vec<_>) = self.rows.iter().partition(|it| it.is_parallel_get);
        let object = json!({
            "ok": true,
            "store": target.store.to_string_lossy(),
            "passthrough": self.status.passthrough == Some(true),
            "in_memory": target.is_store_in_memory(),
            "quota_bytes": self.status.quota_bytes,
            "bytes_per_token": self.bytes_per_token,
            "quota_tokens": self.bytes_per_token.map(|bytes| self.status.quota_bytes / bytes),
            "rows": single.into_iter().map(row).collect::<Vec<_>>(),
            "parallel_rows": parallel.into_iter().map(row).collect::<Vec<_>>(),
            "notes": self.notes,
        });
        format!("{object}\n")
    }

    pub(super) fn text(&self, target: &MeasuredMount) -> String {
        let passthrough = if self.status.passthrough == Some(true) { "on" } else { "off" };
        let store = target.store.to_string_lossy();
        let mut lines = vec![
            format!("Store {}, passthrough {passthrough}\n", printable::line(&store)),
            format!("{:29}{:>19}{:>19}", "", "mount", "plain filesystem"),
            format_table_line(
                ["", "value", "threads", "GB/s", "values/s", "GB/s", "values/s", "mount/plain"]
                    .map(String::from),
            ),
        ];
        lines.extend(self.rows.iter().map(|row| self.row_line(row)));
        lines.push(String::new());
        lines.extend(self.tokens_per_second_lines());
        lines.push(RATES_EXPLANATION.to_owned());
        lines.push(String::from(if target.is_store_in_memory() {
            "The store is on tmpfs, so these are speeds of memory and not of a drive."
        } else {
            "Puts include a sync, and no get comes from the page cache. A cache in or below the drive counts."
        }));
        lines.iter().chain(&self.notes).map(|line| format!("{line}\n")).collect()
    }

    fn row_line(&self, row: &OperationTotals) -> String {
        let mount = self.rates(row, MeasuredFilesystem::Mount);
        let plain = self.rates(row, MeasuredFilesystem::Filesystem);
        format_table_line([
            format!("{} {}", row.engine, row.operation),
            format_size(row.value_bytes as u64),
            row.threads.to_string(),
            format!("{:.3}", mount.gb_per_second),
            format_whole_number(mount.values_per_second),
            format!("{:.3}", plain.gb_per_second),
            format_whole_number(plain.values_per_second),
            format!("{:.0} %", 100.0 * mount.gb_per_second / plain.gb_per_second),
        ])
    }

    fn tokens_per_second_lines(&self) -> Vec<String> {
        let Some(bytes) = self.bytes_per_token else {
            return vec!["Add --bytes-per-token to see these figures in a model's tokens.".to_owned()];
        };
        let mut lines = vec![format!(
            "At {} a token, the quota of {} holds up to {} tokens, and the mount loads",
            format_size(bytes.get()),
            format_size(self.status.quota_bytes),
            HumanCount(self.status.quota_bytes / bytes)
        )];
        let gets = self.rows.iter().filter(|row| row.operation == "get");
        let (parallel, single): (Vec<_>, Vec<_>) = gets.partition(|row| row.is_parallel_get);
        let tokens = |row: &OperationTotals| {
            format_whole_number(
                self.rates(row, MeasuredFilesystem::Mount).tokens_per_second.unwrap_or_default(),
            )
        };
        lines.extend(single.into_iter().zip(parallel).map(|(one, many)| {
            let engine = one.engine;
            let size = format_size(one.value_bytes as u64);
            format!(
                "{:>10} tokens/s for {engine} with values of {size} and one prompt, {} with {} threads",
                tokens(one),
                tokens(many),
                many.threads
            )
        }));
        lines.push(String::new());
        lines
    }
}

fn format_table_line(
    [work, size, threads, gb, values, plain_gb, plain_values, share]: [String; 8],
) -> String {
    format!("{work:10}{size:>10}{threads:>9}{gb:>9}{values:>10}{plain_gb:>9}{plain_values:>10}{share:>13}")
}

fn format_whole_number(number: f64) -> String {
    HumanCount(number.round() as u64).to_string()
}
