//! `fencefs status --watch` in a pipe: one line for each second, with the usage and the traffic of that second.

use std::path::Path;

use super::watch::{REFRESH_INTERVAL, StatusRatesPerSecond};
use crate::cli::print;
use crate::cli::shared::control_client;
use crate::cli::shared::table::{hit_percent, or_dash, printable_line};
use crate::config::format_size;
use crate::control::status::Status;
use crate::error::Result;

const HEAD: [&str; 11] = [
    "STATE",
    "USED",
    "QUOTA",
    "KEYS",
    "HITS/S",
    "PUTS/S",
    "REFUSED/S",
    "SERVED",
    "EVICTED/S",
    "READ/S",
    "WRITTEN/S",
];

pub(super) fn run(mountpoint: &Path) -> Result<()> {
    let mut before = control_client::status(mountpoint)?;
    let mut at = std::time::Instant::now();
    print(line(HEAD.map(str::to_owned)))?;
    loop {
        std::thread::sleep(REFRESH_INTERVAL);
        let now = control_client::status(mountpoint)?;
        let seconds = std::mem::replace(&mut at, std::time::Instant::now()).elapsed().as_secs_f64();
        print(line(cells(&now, StatusRatesPerSecond::between(&before, &now, seconds))))?;
        before = now;
    }
}

fn cells(now: &Status, rates: StatusRatesPerSecond) -> [String; HEAD.len()] {
    let [hits, puts, refused, evicted] =
        [rates.hits, rates.puts, rates.refusals, rates.evictions].map(f64::round);
    [
        or_dash(printable_line(&now.state)),
        or_dash(now.used_bytes.map(format_size)),
        format_size(now.quota_bytes),
        or_dash(now.keys.map(|keys| keys.to_string())),
        hits.to_string(),
        puts.to_string(),
        refused.to_string(),
        or_dash(hit_percent(hits as u64, puts as u64).map(|percent| format!("{percent} %"))),
        evicted.to_string(),
        format_size(rates.read_bytes as u64),
        format_size(rates.written_bytes as u64),
    ]
}

fn line(cells: [String; HEAD.len()]) -> String {
    cells.map(|cell| format!("{cell:>10}")).join(" ") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_traffic_of_its_interval() {
        let status = |n: u64| -> Status {
            let tenant = serde_json::json!({"read_bytes": n << 10, "refused_puts": {"pins": n, "disk": n}});
            let status = serde_json::json!({"state": "ready", "quota_bytes": 4096, "used_bytes": 1024, "keys": 3,
                "hits": n, "served": {"puts": 3 * n, "tenants": {}}, "evicted_keys": 7, "tenants": [tenant]});
            serde_json::from_value(status).unwrap()
        };
        let shown = cells(&status(110), StatusRatesPerSecond::between(&status(100), &status(110), 2.0));
        assert_eq!(shown, ["ready", "1 KiB", "4 KiB", "3", "5", "15", "10", "25 %", "0", "5 KiB", "0 B"]);
    }
}
