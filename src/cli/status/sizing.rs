//! `fencefs status --sizing`: the hit ratios that other quotas would give.

use serde_json::Value;

use crate::cli::shared::control_client::deserialize_reply;
use crate::config::format_size;
use crate::control::status::Status;
use crate::error::{Error, Kind, Result};
use crate::printable::escape_and_join_lines;
use crate::store::sizing::HitRatioEstimatesByQuota;

const HIT_RATIO_TABLE_LEGEND: &str =
    "\nHits as a share of hits and puts, if the store's quota and the tenants' were all multiplied.\n";
const NO_EVICTION_YET_FOOTNOTE: &str =
    "* A cache of this size would have evicted none of these keys yet, so the figure may still rise.\n";

/// The member `sizing` of a status, as JSON or as a table.
pub(super) fn render(object: &Value, as_json: bool) -> Result<String> {
    let Status { sizing: Some(sizing), tenants, .. } = deserialize_reply(object)? else {
        return Err(Error::new(Kind::Corrupt, "the daemon's status lacks the member `sizing`"));
    };
    if as_json {
        return Ok(format!("{}\n", object["sizing"]));
    }
    let mut rows = vec![("(all)".to_owned(), Some(&sizing.whole))];
    rows.extend(
        tenants.iter().map(|tenant| (escape_and_join_lines(&tenant.name), sizing.tenants.get(&tenant.name))),
    );
    let width = rows.iter().map(|(name, _)| name.len()).fold("tenant".len(), usize::max);
    let head = ["now", "x0.5", "x2", "x4", "x8"].map(|title| format!("{title:>8} ")).concat();
    let mut out = format!("{:width$}  {:>10}{}\n", "tenant", "quota", head.trim_end());
    for (name, of) in &rows {
        let figures =
            of.and_then(format_estimate_cells).unwrap_or_else(|| "too little traffic to tell".to_owned());
        out += &format!("{name:width$}  {}\n", figures.trim_end());
    }
    let has_mark = out.contains("%*");
    Ok(out + HIT_RATIO_TABLE_LEGEND + if has_mark { NO_EVICTION_YET_FOOTNOTE } else { "" })
}

/// Formats a quota, its hit ratio and the estimates for other quotas as a row. `None` while there is too little traffic.
fn format_estimate_cells(of: &HitRatioEstimatesByQuota) -> Option<String> {
    let cell = |ratio: f64, mark: char| format!("{:>6.1} %{mark}", ratio * 100.0);
    let others: String =
        of.estimates.iter().map(|it| cell(it.hit_ratio, if it.filled { ' ' } else { '*' })).collect();
    Some(format!("{:>10}{}{others}", format_size(of.quota_bytes), cell(of.hit_ratio?, ' ')))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_table_marks_what_cannot_be_told_yet() {
        let estimates = [(0.5, 0.125, true), (2.0, 0.3, true), (4.0, 0.35, true), (8.0, 0.366, false)]
            .map(|(factor, ratio, filled)| json!({"factor": factor, "hit_ratio": ratio, "filled": filled}));
        let busy = json!({"quota_bytes": 1 << 30, "hit_ratio": 0.218, "estimates": estimates});
        let mut sizing = busy.clone();
        sizing["tenants"] = json!({"busy": busy});
        let status = json!({"sizing": sizing, "tenants": [{"name": "busy"}, {"name": "default"}]});
        let table = "tenant        quota     now     x0.5       x2       x4       x8\n\
                     (all)         1 GiB  21.8 %   12.5 %   30.0 %   35.0 %   36.6 %*\n\
                     busy          1 GiB  21.8 %   12.5 %   30.0 %   35.0 %   36.6 %*\n\
                     default  too little traffic to tell\n";
        assert_eq!(
            render(&status, false).unwrap(),
            [table, HIT_RATIO_TABLE_LEGEND, NO_EVICTION_YET_FOOTNOTE].concat()
        );
        assert_eq!(render(&status, true).unwrap(), format!("{sizing}\n"));
        assert!(render(&json!({}), false).unwrap_err().to_string().contains("lacks the member"));
    }
}
