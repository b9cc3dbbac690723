//! Finds the lines of `/etc/fencefs/NAME.conf` that systemd would drop or misread.
//!
//! systemd reads the file as an `EnvironmentFile=` (systemd.exec(5)), and skips what it does not understand. The check runs
//! in the unit's main process, because `RestartPreventExitStatus=` applies to no other.
//!
//! # The unit and fstab (docs/reference/operations.md)
//!
//! - The unit refuses to start if systemd would misread one of its settings.
//! - If the drive does not appear, the machine still boots, and the journal names the missing drive.
//! - Neither apt nor needrestart restarts the unit during an upgrade.
//! - Your own unit can use `Type=notify` with `fencefs mount -f`.
//! - In fstab, `noauto,x-systemd.automount` mounts the cache at the first access, and `suid` has no effect.
//!   With the Debian package, the type may be `fencefs`.
//! - `mount -o remount` is a reload and needs a supervisor, unless it changes only options of the kernel, such as `ro`.

use std::ffi::OsString;
use std::io::Read;
use std::path::Path;

use crate::config::describe_non_ascii_space;

/// The environment variable in which the systemd unit gives the path of its configuration file.
const CONF_PATH_VARIABLE: &str = "FENCEFS_UNIT_FILE";
const KNOWN_SETTING_NAMES: [&str; 4] = ["DRIVE", "STORE", "MOUNTPOINT", "OPTIONS"];
/// Prefixes of variables that the daemon or its libraries read.
const KNOWN_VARIABLE_PREFIXES: [&str; 9] =
    ["FENCEFS_", "RUST_", "MALLOC_", "GLIBC_", "LD_", "LC_", "LANG", "TZ", "PATH"];
const MAX_CONF_FILE_BYTES: u64 = 1 << 20;

/// A part of the unit's file that systemd reads differently from what its author seems to mean.
#[derive(Debug)]
pub(in crate::cli) struct ConfigMistake {
    /// Whether one of the unit's settings is lost or changed by it, so that the unit must not start.
    pub(in crate::cli) is_fatal: bool,
    pub(in crate::cli) message: String,
    pub(in crate::cli) cure: String,
}

fn warning(message: impl Into<String>, cure: impl Into<String>) -> ConfigMistake {
    ConfigMistake { is_fatal: false, message: message.into(), cure: cure.into() }
}

fn fatal(message: impl Into<String>, cure: impl Into<String>) -> ConfigMistake {
    ConfigMistake { is_fatal: true, ..warning(message, cure) }
}

/// The configuration file of a process's systemd unit, from its `environ`.
pub(in crate::cli) fn conf_path_of_process(environment: &str) -> Option<&str> {
    environment.split('\0').find_map(|entry| entry.strip_prefix(CONF_PATH_VARIABLE)?.strip_prefix('='))
}

/// The mistakes in the systemd unit's configuration file, if `argv` is the unit's start or reload, not a daemon's restart.
pub(in crate::cli) fn check_file_if_started_by_unit(argv: &[OsString]) -> Vec<ConfigMistake> {
    let words: Vec<String> = argv.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let is_of_unit = words.get(1).is_some_and(|w| w == "mount") && !words.iter().any(|w| w == "--ready-pipe");
    let file = std::env::var_os(CONF_PATH_VARIABLE).filter(|_| is_of_unit);
    file.map_or_else(Vec::new, |file| check(Path::new(&file), &words))
}

/// Finds mistakes in a systemd unit's configuration `file`. `words` are the mount's arguments, which a drop-in can change.
pub(in crate::cli) fn check(file: &Path, words: &[String]) -> Vec<ConfigMistake> {
    // systemd passes an unset `${STORE}` as an empty argument.
    let lacks_path = words.iter().any(String::is_empty);
    let example = "see /usr/share/doc/fencefs/examples/example.conf";
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(file).and_then(|file| file.take(MAX_CONF_FILE_BYTES + 1).read_to_end(&mut bytes));
    let mut found = match read {
        Err(e) => {
            vec![ConfigMistake { is_fatal: lacks_path, ..warning(format!("cannot read it: {e}"), example) }]
        }
        Ok(length) if length as u64 > MAX_CONF_FILE_BYTES => {
            vec![fatal("it is larger than 1 MiB", example)]
        }
        Ok(_) if bytes.contains(&0) => vec![fatal("it is UTF-16, or not text", "save it as UTF-8")],
        Ok(_) => find_mistakes_in_text(&String::from_utf8_lossy(&bytes), words),
    };
    if lacks_path && !found.iter().any(|found| found.is_fatal) {
        found.push(fatal("it must set STORE and MOUNTPOINT", example));
    }
    for found in &mut found {
        found.message = format!("{}: {}", file.display(), found.message);
    }
    found
}

fn find_mistakes_in_text(text: &str, words: &[String]) -> Vec<ConfigMistake> {
    let entries = parse_conf_lines(text);
    let last_entries =
        KNOWN_SETTING_NAMES.map(|name| entries.iter().rfind(|e| e.name == name && e.value.is_some()));
    let in_force: Vec<&ConfLine> = last_entries.into_iter().flatten().collect();
    let judge = |entry: &ConfLine| {
        let last = in_force.iter().find(|last| last.name == entry.name);
        let found = match (&entry.value, last) {
            (Some(value), _) if value.is_unclosed => {
                let is_lost = match entry.name.as_str() {
                    "OPTIONS" => value.text.trim_end().contains('\n'),
                    name => KNOWN_SETTING_NAMES
                        .iter()
                        .any(|it| name == *it || value.text.contains(&format!("\n{it}="))),
                };
                Some(ConfigMistake { is_fatal: is_lost, ..warning("a quote is never closed", "close it") })
            }
            (Some(value), _) if value.text.contains(char::REPLACEMENT_CHARACTER) => {
                Some(fatal("it is not UTF-8", "save the file as UTF-8"))
            }
            _ if entry.follows_continued_comment => Some(warning(
                "the comment above ends with a backslash, so systemd before 254 skips this line",
                "remove the backslash",
            )),
            (Some(value), Some(last)) if last.line == entry.line => check_value(&entry.name, value),
            (Some(_), Some(last)) => {
                Some(warning(format!("line {} replaces this {}", last.line, entry.name), "keep one line"))
            }
            _ => check_unknown_setting(entry, &in_force, words),
        }?;
        Some(ConfigMistake { message: format!("line {}: {}", entry.line, found.message), ..found })
    };
    entries.iter().filter_map(judge).collect()
}

fn check_value(name: &str, value: &ConfValue) -> Option<ConfigMistake> {
    let is_path = name != "OPTIONS";
    let (message, cure) = if value.has_comment {
        (format!("systemd takes the comment as part of {name}"), "put it on a line of its own")
    } else if value.text.contains('$') || value.text.starts_with('~') {
        (format!("systemd does not expand $ or ~ in {name}"), "write the value out")
    } else if value.text.starts_with(['\u{201c}', '\u{2018}', '\u{a0}']) {
        (format!("{name} begins with a typographic quote or space"), "remove it")
    } else {
        let space = describe_non_ascii_space(&value.text)?;
        // This is only a warning, since a path with such a space is still a valid place to create a store.
        return Some(warning(format!("{name} has {space}"), "remove it, or type a plain space instead"));
    };
    // Only a suspicious path that does not exist is fatal. Stray words in OPTIONS are left to the argument parser.
    let is_fatal = is_path && !Path::new(&value.text).exists();
    Some(ConfigMistake { is_fatal, message, cure: cure.into() })
}

/// Finds the mistake, if any, in a line that sets none of DRIVE, STORE, MOUNTPOINT and OPTIONS.
fn check_unknown_setting(
    entry: &ConfLine,
    in_force: &[&ConfLine],
    words: &[String],
) -> Option<ConfigMistake> {
    let unmarked = entry.name.trim_start_matches('\u{feff}').trim_start();
    if unmarked.is_empty() || unmarked.starts_with(['#', ';']) {
        return None;
    }
    if unmarked.starts_with("--") {
        let cure =
            "put them on the line of OPTIONS, or end each line before with a backslash and LF, not CRLF";
        return Some(fatal("systemd ignores these options", cure));
    }
    let name = unmarked.split_whitespace().find(|word| *word != "export").unwrap_or_default();
    let letters = name.replace(|c: char| !c.is_ascii_alphanumeric(), "").to_ascii_uppercase();
    let meant = if matches!(letters.as_str(), "OPTION" | "OPTS") { "OPTIONS" } else { &letters };
    let value = entry.value.as_ref().map(|value| value.text.as_str());
    let is_passed = |part: &str| words.iter().any(|word| word.split(['=', ',']).any(|word| word == part));
    let is_used = value.is_some_and(|value| value.split_whitespace().all(is_passed));
    let is_set = in_force.iter().any(|last| last.name == meant);
    let is_lost = KNOWN_SETTING_NAMES.contains(&meant) && !is_used && (value.is_some() || !is_set);
    let (message, cure) = if entry.name.starts_with('\u{feff}') {
        (
            format!("systemd ignores {name} after a byte-order mark"),
            "save the file as UTF-8 without one".into(),
        )
    } else if unmarked.split_whitespace().next() == Some("export") {
        (format!("systemd ignores {name} after `export`"), "remove that word".into())
    } else if value.is_none() {
        ("systemd ignores a line without `=`".into(), "write NAME=VALUE, or begin a comment with #".into())
    } else if is_used || KNOWN_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return None;
    } else if KNOWN_SETTING_NAMES.contains(&meant) {
        (format!("the unit does not read {}", entry.name), format!("write {meant}="))
    } else {
        let cure = "it reads DRIVE, STORE, MOUNTPOINT and OPTIONS, as in OPTIONS=--size 2TiB";
        (format!("the unit does not read {name}"), cure.into())
    };
    Some(ConfigMistake { is_fatal: is_lost, message, cure })
}

/// A line that is no comment, with its continuation lines.
struct ConfLine {
    line: usize,
    /// All text before the `=`, which need not be a valid variable name.
    name: String,
    value: Option<ConfValue>,
    follows_continued_comment: bool,
}

#[derive(Default)]
struct ConfValue {
    text: String,
    /// Whether a word outside quotes begins with `#` or `;`.
    has_comment: bool,
    is_unclosed: bool,
}

fn parse_conf_lines(text: &str) -> Vec<ConfLine> {
    let mut entries = Vec::new();
    let mut rest = text;
    let mut line = 1;
    let mut follows_continued_comment = false;
    while !rest.is_empty() {
        let mut end = rest.find(['\n', '\r']).unwrap_or(rest.len());
        let head = &rest[..end];
        let is_comment = head.trim_ascii().starts_with(['#', ';']);
        if !is_comment && !head.trim_ascii().is_empty() {
            let (name, value) = head.split_once('=').map_or((head, None), |(name, _)| {
                let (value, length) = read_value(&rest[name.len() + 1..]);
                end = name.len() + 1 + length;
                (name, Some(value))
            });
            entries.push(ConfLine {
                line,
                name: name.trim_ascii().to_owned(),
                value,
                follows_continued_comment,
            });
        }
        follows_continued_comment = is_comment && head.ends_with('\\');
        line += 1 + rest[..end].matches('\n').count();
        rest = rest[end..].strip_prefix("\r\n").or(rest.get(end + 1..)).unwrap_or_default();
    }
    entries
}

/// Parses the value at the start of `text`; also returns the bytes consumed. A quote after unquoted text is literal.
fn read_value(text: &str) -> (ConfValue, usize) {
    let mut value = ConfValue::default();
    let mut quote = None;
    let mut is_bare = false;
    let mut end = text.len();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None | Some('"'), '\\') => {
                is_bare |= quote.is_none();
                value.text.extend(chars.next().map(|(_, c)| c).filter(|c| !matches!(c, '\n' | '\r')));
            }
            (Some(_), _) => value.text.push(c),
            (None, '\n' | '\r') => {
                end = at;
                break;
            }
            (None, '"' | '\'') if !is_bare => quote = Some(c),
            (None, ' ' | '\t') if !is_bare => {}
            (None, _) => {
                value.has_comment |=
                    matches!(c, '#' | ';') && (!is_bare || value.text.ends_with([' ', '\t']));
                is_bare = true;
                value.text.push(c);
            }
        }
    }
    value.is_unclosed = quote.is_some();
    if is_bare {
        value.text.truncate(value.text.trim_ascii_end().len());
    }
    (value, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = include_str!("../../../packaging/systemd/example.conf");

    #[test]
    fn a_units_file_is_named_in_its_environment() {
        assert_eq!(conf_path_of_process("DRIVE=\0FENCEFS_UNIT_FILE=/other\0"), Some("/other"));
        assert_eq!(conf_path_of_process("DRIVE=\0"), None);
    }

    #[test]
    fn a_file_that_systemd_reads_as_meant_has_no_mistake() {
        for text in [
            EXAMPLE,
            &format!("\u{feff}{EXAMPLE}"),
            &EXAMPLE.replace('\n', "\r\n"),
            "; note\n  STORE = \"/no/disk #1\" \nMOUNTPOINT='/no/a b'\nDRIVE=",
            "OPTIONS=--size 1G \\\n  --evict=lru\nSTORE=/no/a#b\nRUST_BACKTRACE=1",
            "OPTIONS=\"--size 1G\n  --evict lru\"\n",
            "SIZE=7G",
        ] {
            let found = find_mistakes_in_text(text, &["--size=7G".into()]);
            assert!(found.is_empty(), "{text:?}: {found:?}");
        }
    }

    #[test]
    fn only_a_lost_setting_is_fatal() {
        for (text, is_fatal, message) in [
            ("\u{feff}DRIVE=/d", true, "line 1: systemd ignores DRIVE after a byte-order mark"),
            ("\u{feff}DRIVE=", false, "byte-order mark"),
            ("#\r\n\r\nexport OPTIONS=--size 1G", true, "line 3: systemd ignores OPTIONS after `export`"),
            ("STORE=/s\nexport STORE", false, "`export`"),
            ("OPTIONS=a \\\n b\nSIZE=1G", false, "line 3: the unit does not read SIZE"),
            ("options=--size 1G", true, "does not read options"),
            ("OPTIONS=a\nOPTIONS+=b", true, "does not read OPTIONS+"),
            ("TEAM=search", false, "does not read TEAM"),
            ("MOUNTPOINT=/no/cache  # for vllm", true, "comment"),
            ("MOUNTPOINT=\"/no/cache\" # for vllm", true, "comment"),
            ("STORE=$DRIVE/store", true, "does not expand"),
            ("STORE=\u{201c}/s\u{201d}", true, "typographic"),
            ("STORE=\"/s\nDRIVE=/d\n", true, "never closed"),
            ("TEAM=\"a\nDRIVE=/d\n", true, "never closed"),
            ("DRIVE=/d\nTEAM=\"a\n", false, "never closed"),
            ("OPTIONS=a \\\r\n --size 1G\r\n", true, "line 2: systemd ignores these options"),
            ("OPTIONS=--preset\u{a0}engines", false, "line 1: OPTIONS has a no-break space"),
            ("DRIVE: /d", true, "without `=`"),
            ("[Service]", false, "without `=`"),
            ("OPTIONS=a\nOPTIONS=b", false, "line 1: line 2 replaces"),
            ("# old \\\nDRIVE=/d", false, "backslash"),
        ] {
            let found = find_mistakes_in_text(text, &[]);
            let is_right = matches!(&found[..], [m] if m.is_fatal == is_fatal && m.message.contains(message));
            assert!(is_right, "{text:?}: {found:?}");
        }
    }
}
