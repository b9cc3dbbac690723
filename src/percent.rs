//! Percent-encoding, which writes any bytes as one printable word.
//!
//! RFC 3986 unreserved bytes stay, and every other byte becomes `%XX` in upper case. Each name has exactly one accepted
//! encoding, so a listing of encoded names never shows a name twice.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes a name.
pub fn encode(name: &[u8]) -> String {
    percent_encode(name, ESCAPED).to_string()
}

/// Decodes a word. Returns `None` unless it is exactly what [`encode`] produces, so for a lower-case or incomplete escape,
/// an escaped unreserved byte, or a bare byte that should be escaped.
pub fn decode(word: &[u8]) -> Option<Vec<u8>> {
    let name: Vec<u8> = percent_decode(word).collect();
    (encode(&name).as_bytes() == word).then_some(name)
}

/// Like [`encode`], but the result is a valid directory entry: never empty, `.` or `..`.
pub(crate) fn encode_as_file_name(name: &[u8]) -> String {
    match name {
        b"" => "%".to_owned(),
        b"." | b".." => "%2E".repeat(name.len()),
        name => encode(name),
    }
}

/// The inverse of [`encode_as_file_name`].
pub(crate) fn decode_file_name(word: &[u8]) -> Option<Vec<u8>> {
    match word {
        b"%" => Some(Vec::new()),
        b"%2E" | b"%2E%2E" => Some(vec![b'.'; word.len() / 3]),
        b"." | b".." => None,
        word => decode(word),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_name_that_an_entry_can_have() {
        for key in [&b""[..], b".", b"..", b"/", b"a//b", b"\0", b"%"] {
            let name = encode_as_file_name(key);
            assert!(!["", ".", ".."].contains(&name.as_str()) && !name.contains('/'), "{name}");
        }
        assert_eq!(decode(b"%"), None);
    }

    #[test]
    fn dot_names_are_escaped_because_directories_own_them() {
        for (key, name) in
            [(&b"."[..], "%2E"), (b"..", "%2E%2E"), (b"...", "..."), (b"./a", ".%2Fa"), (b"", "%")]
        {
            assert_eq!(encode_as_file_name(key), name);
            assert_eq!(decode_file_name(name.as_bytes()).as_deref(), Some(key));
        }
        for bad in [".", "..", ".%2E", "%2E%2E%2E"] {
            assert_eq!(decode_file_name(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn names_follow_rfc_3986() {
        let unreserved = b"ABCXYZabcxyz0189-._~";
        assert_eq!(encode(unreserved).as_bytes(), unreserved);
        assert_eq!(encode(b"a/b c"), "a%2Fb%20c");
        assert_eq!(encode(b"100%"), "100%25");
        assert_eq!(encode(b"\0\x7f\xff"), "%00%7F%FF");
        assert_eq!(encode("\u{e9}".as_bytes()), "%C3%A9");
        assert_eq!(encode(b"/lead//"), "%2Flead%2F%2F");
        assert_eq!(encode(b""), "");
    }

    #[test]
    fn every_byte_comes_back() {
        for byte in 0..=u8::MAX {
            for key in [vec![byte], vec![b'a', byte], vec![byte, byte]] {
                assert_eq!(decode(encode(&key).as_bytes()), Some(key.clone()), "{key:?}");
            }
        }
        assert_eq!(decode(b""), Some(Vec::new()));
    }

    #[test]
    fn only_the_canonical_spelling_is_a_name() {
        for bad in
            ["a%2fb", "%41", "%7E", "a/b", "a b", "%", "%2", "a%", "%G0", "%%25", "%+1", "\u{e9}", "\0"]
        {
            assert_eq!(decode(bad.as_bytes()), None, "{bad:?}");
        }
        assert_eq!(decode(b"\xff"), None);
    }
}
