//! The findings of `fencefs doctor`, as text and as JSON.
//!
//! # doctor (docs/reference/formats.md)
//!
//! `--json` prints an object with the members `ok`, `status` and `checks`. Each entry of `checks` has the
//! members `check`, `level`, `message` and `cure`.

use serde_json::{Value, json};

use crate::cli::shared::table::count_with_noun;
use crate::printable::escape_and_join_lines;

const PROBLEM: &str = "problem";
const WARNING: &str = "warning";

/// One result of a check.
#[derive(Debug)]
pub(super) struct Finding {
    level: &'static str,
    message: String,
    cure: Option<String>,
    cure_in_pod: Option<&'static str>,
}

impl Finding {
    /// Adds the advice to print in the DaemonSet's pod, where the usual advice names systemd or a command of the host.
    pub(super) fn with_advice_for_pod(self, cure: &'static str) -> Finding {
        Finding { cure_in_pod: Some(cure), ..self }
    }
}

pub(super) fn ok(message: impl Into<String>) -> Finding {
    Finding { level: "ok", message: message.into(), cure: None, cure_in_pod: None }
}

/// Makes a finding about something that costs speed, may be intended, or could not be checked.
pub(super) fn warning(message: impl Into<String>, cure: impl Into<String>) -> Finding {
    Finding { level: WARNING, cure: Some(cure.into()), ..ok(message) }
}

/// Makes a finding about something that makes engines fail, now or later.
pub(super) fn problem_finding(message: impl Into<String>, cure: impl Into<String>) -> Finding {
    Finding { level: PROBLEM, ..warning(message, cure) }
}

/// The findings in order, each with the name of its check.
#[derive(Default)]
pub(super) struct Report(Vec<(&'static str, Finding)>);

impl Report {
    pub(super) fn add(&mut self, check: &'static str, findings: impl IntoIterator<Item = Finding>) {
        self.0.extend(findings.into_iter().map(|finding| (check, finding)));
    }

    /// Switches each finding to its advice for the DaemonSet's pod, if it has such advice.
    pub(super) fn switch_to_advice_for_pod(&mut self) {
        for (_, finding) in &mut self.0 {
            finding.cure = finding.cure_in_pod.map(str::to_owned).or(finding.cure.take());
        }
    }

    pub(super) fn is_ok(&self) -> bool {
        self.count(PROBLEM) == 0
    }

    fn count(&self, level: &str) -> u64 {
        self.0.iter().filter(|(_, finding)| finding.level == level).count() as u64
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for (check, Finding { level, message, cure, .. }) in &self.0 {
            text += &format!("{level:9}{check:9}{}\n", escape_and_join_lines(message));
            text.extend(cure.iter().map(|cure| format!("{:18}cure: {}\n", "", escape_and_join_lines(cure))));
        }
        let [problems, warnings] = [PROBLEM, WARNING].map(|level| count_with_noun(self.count(level), level));
        format!("{text}\n{problems}, {warnings}\n")
    }

    pub(super) fn json(&self, status: Option<&Value>) -> String {
        let checks = self.0.iter().map(|(check, Finding { level, message, cure, .. })| {
            json!({"check": check, "level": level, "message": message, "cure": cure})
        });
        format!("{}\n", json!({"ok": self.is_ok(), "checks": Value::from_iter(checks), "status": status}))
    }
}
