//! The file name of a key. Names that start with a dot are never keys: they are left to `.fencefs` and temporary files.

use std::fmt::Write;
use std::io::Result;

use crate::error::invalid_input_error;

/// The longest file name that FUSE passes on before Linux 6.14.
const MAX_NAME_BYTES: usize = 1024;
const EMPTY_KEY_FILE_NAME: &str = "%";

/// Percent-encodes `%`, `/`, ASCII control characters and a leading dot.
pub(crate) fn encode(key: &str) -> Result<String> {
    if key.is_empty() {
        return Ok(EMPTY_KEY_FILE_NAME.to_owned());
    }
    let mut name = String::with_capacity(key.len().min(MAX_NAME_BYTES));
    for letter in key.chars() {
        if matches!(letter, '%' | '/') || letter.is_ascii_control() || letter == '.' && name.is_empty() {
            let _ = write!(name, "%{:02X}", u32::from(letter));
        } else {
            name.push(letter);
        }
        if name.len() > MAX_NAME_BYTES {
            let start: String = key.chars().take(40).collect();
            return Err(invalid_input_error(format!(
                "the key that starts with {start:?} is too long: its file name may have {MAX_NAME_BYTES} bytes"
            )));
        }
    }
    Ok(name)
}

/// The key that a file name encodes; `None` if [`encode`] does not produce this name.
pub(crate) fn decode(name: &str) -> Option<String> {
    if name == EMPTY_KEY_FILE_NAME {
        return Some(String::new());
    }
    let key = percent_encoding::percent_decode_str(name).decode_utf8().ok()?;
    (encode(&key).ok()? == name).then(|| key.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_key_has_a_name_of_its_own_inside_the_directory() {
        let letters = ["", ".", "/", "%", "2", "E", "\0", "\n", "\u{e9}"];
        let mut keys = vec![String::new()];
        for _ in 0..4 {
            keys = keys.iter().flat_map(|key| letters.map(|letter| format!("{key}{letter}"))).collect();
        }
        for key in keys {
            let name = encode(&key).unwrap();
            assert!(!name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\0']), "{name:?}");
            assert_eq!(decode(&name), Some(key));
        }
    }

    #[test]
    fn other_files_are_no_keys() {
        for name in [".tmp.1.2", "sub/key", "%41", "%2f", "100%", "%FF"] {
            assert_eq!(decode(name), None, "{name}");
        }
    }

    #[test]
    fn the_limit_counts_encoded_bytes() {
        assert!(encode(&"k".repeat(1024)).is_ok());
        assert!(encode(&"k".repeat(1025)).is_err());
        assert!(encode(&"/".repeat(342)).is_err());
    }
}
