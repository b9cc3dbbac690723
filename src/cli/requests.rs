//! `fencefs requests`: every removal request that is kept, with what has become of it.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;

use super::shared::control_client;
use super::shared::patience::HelperProcessTask;
use super::shared::removal::{RemovalRequest, mount_root_for_forget_advice};
use super::shared::table::{align_columns, now_ms, printable_line};
use super::{print, print_to_stderr};
use crate::error::{Error, Kind, Result};
use crate::printable::escape_and_join_lines;

/// List removal requests with their state, last error and the hosts that they wait for
#[derive(Debug, Args)]
pub(super) struct RequestsArgs {
    /// Where the filesystem is mounted
    mountpoint: PathBuf,
    /// Print one JSON object per line, newest last
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &RequestsArgs) -> Result<()> {
    let text = match control_client::read_virtual_file(&args.mountpoint, HelperProcessTask::Requests) {
        Err(e)
            if e.errno() == libc::ENODEV
                && control_client::query_and_warn_if_stand_in_store(&args.mountpoint) =>
        {
            print_to_stderr("the requests are not known without the drive (in a fleet, ask another host)");
            return Ok(());
        }
        text => text?,
    };
    if args.json {
        return print(text);
    }
    print(human_readable(&text, now_ms())?)?;
    let root = LazyCell::new(|| mount_root_for_forget_advice(&args.mountpoint));
    let requests = text.lines().filter_map(|line| serde_json::from_str::<RemovalRequest>(line).ok());
    let cures: BTreeSet<String> =
        requests.flat_map(|request| request.advice_for_absent_stores(&root)).collect();
    for cure in cures {
        print_to_stderr(&cure);
    }
    Ok(())
}

fn human_readable(text: &str, now_ms: u64) -> Result<String> {
    let mut rows = vec![["GENERATION", "SCOPE", "MODE", "STATE", "ACKED", "LAST ERROR"].map(str::to_owned)];
    let mut waits = vec![String::new()];
    for line in text.lines() {
        let request: RemovalRequest = serde_json::from_str(line).map_err(|e| {
            Error::new(Kind::Corrupt, format!("the mount's list of requests is not valid JSON: {e}"))
        })?;
        let scope = request.tenant.as_ref().map_or("global".to_owned(), |t| format!("tenant {t}"));
        let waived = match request.retired.len() {
            0 => String::new(),
            n => format!(", {n} waived"),
        };
        rows.push([
            request.generation.to_string(),
            scope,
            escape_and_join_lines(&request.mode),
            escape_and_join_lines(&request.state),
            format!("{}/{}{waived}", request.acked.len(), request.targets.len()),
            printable_line(&request.last_error).unwrap_or_default(),
        ]);
        waits.push(
            request.awaited_host_lines(now_ms).iter().map(|what| format!("{:12}{what}\n", "")).collect(),
        );
    }
    if rows.len() == 1 {
        return Ok("no removal requests\n".to_owned());
    }
    Ok(align_columns(&rows, 0..0)
        .lines()
        .zip(waits)
        .map(|(line, waits)| format!("{line}\n{waits}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_a_request() {
        let line = r#"{"generation":7,"scope":"tenant","tenant":"a","mode":"physical","state":"failed","targets":["x"],"acked":[],"last_error":"cannot\nremove\u202e"}"#;
        let shown = human_readable(&format!("{line}\n"), 0).unwrap();
        assert_eq!(shown.lines().count(), 2);
        assert!(
            shown.ends_with("7           tenant a  physical  failed  0/1    cannot; remove\\u202e\n"),
            "{shown}"
        );
        assert_eq!(human_readable("", 0).unwrap(), "no removal requests\n");
    }

    #[test]
    fn who_is_waited_for_has_a_line_with_its_last_contact() {
        let line = r#"{"generation":7,"scope":"global","tenant":null,"mode":"physical","state":"applied",
            "targets":["a","b","c","d"],"acked":["a"],"retired":["d"],"waits_for":[
            {"storage":"b","host":"h2","state":"absent","last_contact_ms":1000},
            {"storage":"c","host":"h3","state":"present","last_contact_ms":9000}]}"#;
        let shown = human_readable(&line.replace('\n', " "), 1_000 + 150_000).unwrap();
        let lines: Vec<_> = shown.lines().skip(1).map(str::trim).collect();
        assert_eq!(
            lines,
            [
                "7           global  physical  applied  1/4, 1 waived",
                "waits for b, host h2: absent, last contact 2 min ago",
                "waits for c, host h3: present",
            ]
        );
        let many: Vec<String> = (0..10).map(|n| format!(r#"{{"storage":"{n}","host":"h"}}"#)).collect();
        let line = format!(r#"{{"generation":7,"state":"pending","waits_for":[{}]}}"#, many.join(","));
        assert!(human_readable(&line, 0).unwrap().ends_with("and for 2 more\n"));
    }
}
