//! Makes text safe to print on a terminal. Text from outside, such as the id of a request, may contain characters that move
//! the cursor, forge a line or reverse the writing direction. These functions escape them.

use std::borrow::Cow;
use std::path::Path;

/// Whether a character is invisible on a terminal, or controls the terminal or the writing direction.
pub fn is_hidden(c: char) -> bool {
    let directs = |c| matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}');
    // Soft hyphens, annotation marks, and Unicode's tag characters, which are an invisible copy of ASCII.
    let is_unseen =
        |c| matches!(c, '\u{ad}' | '\u{180e}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}');
    c.is_control() || directs(c) || is_unseen(c)
}

/// Escapes the characters of [`is_hidden`], except newlines, as `\uXXXX`. That is JSON's syntax, and JSON text has such
/// characters only in strings, so escaped JSON still parses to the same value.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| is_hidden(c) && c != '\n')
}

/// Like [`lines`], but escapes newlines too, so that the result is one line.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(text, is_hidden)
}

/// Joins a message's lines with semicolons and escapes it, since errors from other programs may contain anything.
pub(crate) fn escape_and_join_lines(message: &str) -> String {
    let parts = message.lines().map(str::trim).filter(|s| !s.is_empty());
    parts.map(line).collect::<Vec<_>>().join("; ")
}

/// The path as one word of a shell command that a message suggests. It is quoted only if it needs to be.
pub(crate) fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    // Quoting fails only for a NUL byte, which no file's path has.
    shlex::try_quote(&text).as_deref().unwrap_or(&text).to_owned()
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_escaped(c) {
            shown.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            shown.push(c);
        }
    }
    Cow::Owned(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_terminal_obeys_is_spelled_out() {
        for (text, shown) in [
            ("plain \u{e9} \u{4e2d} \"\\", "plain \u{e9} \u{4e2d} \"\\"),
            ("\x1b[2J\x1b]0;t\x07", "\\u001b[2J\\u001b]0;t\\u0007"),
            ("\u{9b}31m", "\\u009b31m"),
            ("a\u{202e}txt.exe\u{2066}", "a\\u202etxt.exe\\u2066"),
            ("\u{e0041}", "\\udb40\\udc41"),
            ("a\r\x08b\x7f", "a\\u000d\\u0008b\\u007f"),
        ] {
            assert_eq!(lines(text), shown);
            assert_eq!(line(text), shown);
        }
        assert_eq!((lines("a\nb"), line("a\nb")), ("a\nb".into(), "a\\u000ab".into()));
    }

    #[test]
    fn a_shell_reads_a_quoted_path_as_that_path() {
        assert_eq!(shell_word(Path::new("/mnt/kv-cache/team_1.a")), "/mnt/kv-cache/team_1.a");
        for path in ["/mnt/my cache", "/mnt/it's", "/mnt/$HOME;`true`", "/*", "/mnt/\"\u{e9}\\"] {
            let command = format!("printf '[%s]' {}", shell_word(Path::new(path)));
            let output = std::process::Command::new("sh").args(["-c", &command]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("[{path}]"));
        }
    }

    #[test]
    fn json_stays_the_value_that_it_is() {
        let value = serde_json::json!({"id\u{202e}": "\x1b[0m \u{9b}\u{7f}\u{e0041} \\ \" \n"});
        let text = value.to_string();
        let shown = lines(&text);
        assert!(shown.is_ascii() && shown != text);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), value);
    }
}
