//! Runs the tests' shell scripts so that each of their checks can fail.
//!
//! `bash -e` ignores many failures. A script with a form that it ignores is refused before it runs, and
//! `shell.sh` reports the failures of subshells and missing programs. That file also has the checks for
//! expected failures.

use std::process::Command;

use crate::harness::{Mount, Output, run};

impl Mount {
    /// Runs a shell script with `M`, `R`, `W` and `S` (the store) set.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> Output {
        run_script(self.with_names(&mut Command::new("bash")), script)
    }
}

/// Runs a script. `bash` is a command that ends with that program's name.
#[track_caller]
pub(crate) fn run_script(bash: &mut Command, script: &str) -> Output {
    if let Some((statement, cure)) = ignored_check(script) {
        panic!("bash -e ignores a failure of `{statement}`: {cure}");
    }
    let list = tempfile::NamedTempFile::new().unwrap();
    let text = format!("{}{script}", include_str!("shell.sh"));
    let output = run(bash.args(["-euo", "pipefail", "-c", &text]).env("FAILURES", list.path()));
    let failures = String::from_utf8_lossy(&std::fs::read(list.path()).unwrap()).into_owned();
    assert!(!failures.contains("command not found"), "{failures}");
    assert!(failures.is_empty() || !output.status.success(), "the script ignored {failures}{output:?}");
    eprint!("{failures}");
    output
}

/// The first statement whose failure would not end the script, and what to write instead. Quotes are not
/// parsed, so the scripts of inner shells are checked too.
fn ignored_check(script: &str) -> Option<(&str, &'static str)> {
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let statements = lines.flat_map(|line| line.split(';')).map(str::trim);
    let mut statements = statements.filter(|statement| !statement.is_empty()).peekable();
    while let Some(statement) = statements.next() {
        let words = statement.split([' ', '(', ')']).filter(|word| !word.is_empty());
        let is_condition = |word: &&str| ["if", "elif", "while", "until", "[["].contains(word);
        let words: Vec<&str> = words.take_while(|word| !is_condition(word)).collect();
        if is_negated(&words) {
            return Some((statement, "use `refused PATTERN COMMAND` or `no_match`"));
        }
        // The status of the last statement is that of the script.
        if statements.peek().is_some() && is_unchecked_list(&words) {
            return Some((statement, "separate the commands with `;`, or use `if`"));
        }
    }
    None
}

/// Whether `!` stands before a command, and not among the arguments of one.
fn is_negated(words: &[&str]) -> bool {
    let starts_command = |before: &str| ["do", "then", "else", "{", "&&", "||", "&"].contains(&before);
    words.first() == Some(&"!")
        || words.iter().any(|word| ["'!", "\"!"].contains(word))
        || words.windows(2).any(|pair| pair[1] == "!" && starts_command(pair[0]))
}

/// Whether the words are `a && b` with no `||` behind it, where `b` is not a jump.
fn is_unchecked_list(words: &[&str]) -> bool {
    let Some(at) = words.iter().rposition(|word| ["&&", "||"].contains(word)) else { return false };
    let is_jump = |word: &&str| ["break", "continue", "return", "exit"].contains(word);
    words[at] == "&&" && !words.get(at + 1).is_some_and(is_jump)
}

#[test]
fn no_failed_check_goes_unnoticed() {
    for script in [
        "! true",
        "for i in 1; do ! true; done",
        "bash -ec '! true; true'",
        "false && true",
        "false | true",
        "[ -z \"$(ls /no/such/directory)\" ]",
        "[ $(ls /no/such/directory | wc -l) = 0 ]",
        "(false; true) & wait",
        "no-such-program || true",
        "refused . echo fine",
        "refused 'No such file' ls --no-such-option /no/such/directory",
        "echo a | no_match a",
        "no_match a /no/such/file",
    ] {
        let passes = || run_script(&mut Command::new("bash"), &format!("{script}; true")).status.success();
        assert!(!std::panic::catch_unwind(passes).unwrap_or(false), "{script}");
    }
}

#[test]
fn conditions_and_expected_failures_pass() {
    let script = "[ ! -e /no/such/file ]; if true && ! true; then false; fi
        for i in 1 2; do [ \"$(false)\" = 1 ] && break; done; (false) || true
        refused 'No such file' eval 'echo > /no/such/file'; echo a | no_match b
        [ $(echo a | grep -c b) = 0 ]; [ $(yes | head -1) = y ]; true && true";
    run_script(&mut Command::new("bash"), script).ok();
}
