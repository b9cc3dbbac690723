//! Parses and formats what people type: sizes, durations, percentages, modes, names of choices, and text files.

use std::net::SocketAddr;
use std::time::Duration;

use super::MAX_FENCE_WAIT;
use crate::error::{Error, Result, invalid};

/// The most digits after a decimal point. The limit keeps the products in [`multiply_decimal_by_unit`] within `u128`.
const MAX_FRACTION_DIGITS: usize = 9;

/// The smallest size, other than 0, that is accepted without a unit.
const MIN_SIZE_WITHOUT_UNIT: u64 = 1 << 20;

/// The pairs of opening and closing quotes, including the curly ones that word processors insert.
pub(super) const QUOTES: [(char, char); 4] =
    [('"', '"'), ('\'', '\''), ('\u{201c}', '\u{201d}'), ('\u{2018}', '\u{2019}')];

/// Strips the whitespace and the quotes around a value that a person typed.
pub fn typed(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    let inside = |(begin, end): &(char, char)| text.strip_prefix(*begin)?.strip_suffix(*end);
    let bare = QUOTES.iter().find_map(|quotes| inside(quotes).filter(|bare| !bare.contains(quotes.1)));
    bare.map_or(text, |bare| bare.trim_matches(is_blank))
}

/// Finds the entry of `names` that `text` names, ignoring case and treating `_` as `-`.
pub fn named<T: Copy>(text: &str, names: &[(&'static str, T)]) -> Option<(&'static str, T)> {
    let word = typed(text).replace('_', "-");
    names.iter().find(|(name, _)| name.eq_ignore_ascii_case(&word)).copied()
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}'
}

/// Names a character that a reader may not be able to tell from an ASCII one.
pub(crate) fn character_name(c: char) -> String {
    let code = format!("U+{:04X}", u32::from(c));
    match c {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => format!("a no-break space ({code})"),
        _ if c.is_whitespace() => format!("a typographic space ({code})"),
        _ => format!("the character {code}"),
    }
}

/// Names the first space in a text that is not ASCII, and so separates no words.
pub(crate) fn describe_non_ascii_space(text: &str) -> Option<String> {
    text.chars().find(|c| c.is_whitespace() && !c.is_ascii()).map(character_name)
}

/// Decodes a text file in UTF-8 or UTF-16, with or without a byte order mark, and converts its line ends to LF. Invalid
/// bytes become U+FFFD.
pub fn saved_text(bytes: &[u8]) -> String {
    let utf16 = |read: fn([u8; 2]) -> u16, bytes: &[u8]| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(read).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, text @ ..] | text @ [1..=255, 0, ..] => utf16(u16::from_le_bytes, text),
        [0xfe, 0xff, text @ ..] | text @ [0, 1..=255, ..] => utf16(u16::from_be_bytes, text),
        text => String::from_utf8_lossy(text).into_owned(),
    };
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}

/// Parses a size: `100G` and `100GiB` count in 1024, `100GB` in 1000, a plain number is bytes; `1.5G` is fine. A small
/// plain number is refused as a forgotten unit, because a quota of 100 bytes would evict the whole store.
pub fn parse_size(text: &str) -> Result<u64> {
    let text = typed(text);
    let (number, unit) = split_number("size", text)?;
    if unit.is_empty() && matches!(number.parse(), Ok(1..MIN_SIZE_WITHOUT_UNIT)) {
        return Err(invalid(format!(
            "size {text:?} has no unit ({text}G, {text}M; {text}B if you mean bytes)"
        )));
    }
    let unit_bytes = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        "p" | "pi" | "pib" => 1 << 50,
        "kb" => 1000,
        "mb" => 1000_u128.pow(2),
        "gb" => 1000_u128.pow(3),
        "tb" => 1000_u128.pow(4),
        "pb" => 1000_u128.pow(5),
        _ => {
            return Err(invalid(format!(
                "size {text:?}: unknown unit {unit:?} (K, M, G, T, P and KiB, MiB, ... are powers of 1024; \
                 KB, MB, ... of 1000)"
            )));
        }
    };
    multiply_decimal_by_unit("size", text, number, unit_bytes)
}

/// A size in bytes, or a percentage of the filesystem that holds the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BytesOrDiskPercent {
    Bytes(u64),
    Percent(u8),
}

impl BytesOrDiskPercent {
    /// The quota of a store without `--size`.
    pub(crate) const DEFAULT_QUOTA: BytesOrDiskPercent = BytesOrDiskPercent::Percent(90);

    /// The amount in bytes, on a filesystem of `disk_bytes`.
    pub(crate) fn bytes_of(self, disk_bytes: u64) -> u64 {
        match self {
            BytesOrDiskPercent::Bytes(bytes) => bytes,
            BytesOrDiskPercent::Percent(percent) => {
                (u128::from(disk_bytes) * u128::from(percent) / 100) as u64
            }
        }
    }
}

/// The exact form, which [`parse_disk_amount`] reads.
impl std::fmt::Display for BytesOrDiskPercent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            BytesOrDiskPercent::Bytes(bytes) => write!(f, "{bytes}B"),
            BytesOrDiskPercent::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// Parses `80%`, `0%`, or a size as [`parse_size`] does.
pub(crate) fn parse_disk_amount(text: &str) -> Result<BytesOrDiskPercent> {
    match typed(text).strip_suffix('%').map(str::trim_end) {
        Some("0") => Ok(BytesOrDiskPercent::Bytes(0)),
        Some(_) => parse_percent(text).map(BytesOrDiskPercent::Percent),
        None => match typed(text).parse::<f64>() {
            Ok(share) if share > 0.0 && share <= 1.0 && text.contains('.') => {
                let percent = (share * 100.0).round().max(1.0);
                Err(invalid(format!(
                    "size {:?} has no unit (write a share of the disk as {percent}%)",
                    typed(text)
                )))
            }
            _ => parse_size(text).map(BytesOrDiskPercent::Bytes),
        },
    }
}

/// Parses a duration with its units: `500ms`, `1s`, `2m`, `1h`, `7d`, `1m30s`; `0` needs none. A capital `M` is refused,
/// because it means months to some programs.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let text = typed(text);
    let mut sum = 0_u64;
    let mut rest = text;
    loop {
        let (number, tail) =
            split_number("duration", rest).map_err(|_| not_a_number_error("duration", text))?;
        let next = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
        let part = duration_part_in_nanos(text, number, tail[..next].trim_end_matches(is_blank))?;
        sum = sum.checked_add(part).ok_or_else(|| invalid(format!("duration {text:?} is too large")))?;
        rest = &tail[next..];
        if rest.is_empty() {
            return Ok(Duration::from_nanos(sum));
        }
    }
}

/// Converts one number and its unit to nanoseconds. `text` is the whole duration, for messages.
fn duration_part_in_nanos(text: &str, number: &str, unit: &str) -> Result<u64> {
    let small = if unit == "M" { String::new() } else { unit.to_ascii_lowercase() };
    let unit_ns = match small.as_str() {
        "ns" => 1,
        "us" => 1_000,
        "ms" => 1_000_000,
        "s" | "sec" | "second" | "seconds" => 1_000_000_000,
        "m" | "min" | "minute" | "minutes" => 60 * 1_000_000_000,
        "h" | "hour" | "hours" => 3600 * 1_000_000_000,
        "d" | "day" | "days" => 24 * 3600 * 1_000_000_000,
        "" if number == "0" && unit.is_empty() => 1,
        "" if unit.is_empty() => {
            return Err(invalid(format!("duration {text:?} has no unit (500ms, 1s, 2m)")));
        }
        _ => return Err(invalid(format!("duration {text:?}: unknown unit {unit:?} (ms, s, m, h or d)"))),
    };
    multiply_decimal_by_unit("duration", text, number, unit_ns)
}

/// Parses a time to live: a duration of whole seconds.
pub fn parse_ttl(text: &str) -> Result<u64> {
    let time = parse_duration(text)?;
    if time.subsec_nanos() > 0 {
        return Err(invalid(format!("duration {text:?}: a time to live must be whole seconds")));
    }
    Ok(time.as_secs())
}

/// Parses a waiting time, such as that of `--fence-wait` or `--max-wait`: a duration of at most [`MAX_FENCE_WAIT`].
pub fn parse_fence_wait(text: &str) -> Result<Duration> {
    let wait = parse_duration(text)?;
    if wait > MAX_FENCE_WAIT {
        return Err(invalid(format!("duration {text:?} is longer than a day")));
    }
    Ok(wait)
}

/// Parses a percentage from 1 to 100, with or without its sign.
pub fn parse_percent(text: &str) -> Result<u8> {
    let text = typed(text);
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    let digits = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
    match number.parse::<u8>() {
        Ok(percent @ 1..=100) if digits => Ok(percent),
        _ => Err(invalid(format!("percentage {text:?} is not a whole number from 1 to 100"))),
    }
}

/// Parses a whole number: `1000`.
pub fn parse_whole<T: TryFrom<u64>>(text: &str) -> Result<T> {
    let number = typed(text);
    let digits = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
    let whole = number.parse::<u64>().ok().filter(|_| digits).and_then(|n| n.try_into().ok());
    whole.ok_or_else(|| invalid("it is too large, or not a whole number in plain digits such as 1000"))
}

/// Parses a user or group ID. `u32::MAX` is refused, because it means "no ID" to the kernel.
pub(crate) fn parse_uid_or_gid(text: &str) -> Result<u32> {
    let number = parse_whole(text).ok().filter(|n| *n < u32::MAX);
    number.ok_or_else(|| invalid("it is not a numeric user or group ID (`id NAME` shows them)"))
}

/// Parses where to listen: `127.0.0.1:9469`, `[::1]:9469`, `localhost:9469`, and `:9469` for all addresses of the machine.
pub fn parse_address(text: &str) -> Result<SocketAddr> {
    let sentence = "it is not an ADDRESS:PORT such as 127.0.0.1:9469 (this machine only) or \
                    0.0.0.0:9469 (all of its addresses)";
    let text = typed(text);
    let address = match text.rsplit_once(':') {
        Some(("", port)) => format!("0.0.0.0:{port}"),
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    };
    address.parse().map_err(|_| invalid(sentence))
}

/// Parses permission bits in octal: `640`, `0640` or `0o640`, at most `7777`.
pub fn parse_mode(text: &str) -> Result<u32> {
    let text = typed(text);
    let number = text.strip_prefix("0o").unwrap_or(text);
    let digits = !number.is_empty() && number.bytes().all(|b| matches!(b, b'0'..=b'7'));
    match u32::from_str_radix(number, 8) {
        Ok(mode) if digits && mode <= 0o7777 => Ok(mode),
        _ => Err(invalid(format!("mode {text:?} is not octal permission bits such as 0640"))),
    }
}

/// A size for people: `512 B`, `1.5 GiB`. [`parse_size`] reads it back, rounded to a tenth.
pub fn format_size(size_bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if size_bytes < 1024 {
        return format!("{size_bytes} B");
    }
    let tenths_of = |unit: usize| {
        let shift = 10 * (unit + 1);
        (u128::from(size_bytes) * 10 + (1 << (shift - 1))) >> shift
    };
    let largest = UNITS.len() - 1;
    let unit = (0..largest).find(|unit| tenths_of(*unit) < 10 * 1024).unwrap_or(largest);
    match (tenths_of(unit) / 10, tenths_of(unit) % 10) {
        (whole, 0) => format!("{whole} {}", UNITS[unit]),
        (whole, tenth) => format!("{whole}.{tenth} {}", UNITS[unit]),
    }
}

/// Splits a text into the number at its start and the unit that follows.
fn split_number<'a>(what: &str, text: &'a str) -> Result<(&'a str, &'a str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    if number.is_empty() {
        return Err(not_a_number_error(what, text));
    }
    if unit.starts_with(',') {
        return Err(invalid(format!(
            "{what} {text:?} has a comma: write a fraction with a point, such as 1.5"
        )));
    }
    Ok((number, unit.trim_start_matches(is_blank)))
}

fn not_a_number_error(what: &str, text: &str) -> Error {
    invalid(format!("{what} {text:?} does not begin with a number such as 10 or 1.5"))
}

/// `number` times `unit`, rounded down. Refuses a fraction if `unit` is 1, and a result that does not fit in `u64`.
fn multiply_decimal_by_unit(what: &str, text: &str, number: &str, unit: u128) -> Result<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let all_digits = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    let pointless = number.contains('.') && fraction.is_empty();
    if whole.is_empty() || pointless || !all_digits(whole) || !all_digits(fraction) {
        return Err(not_a_number_error(what, text));
    }
    if unit == 1 && !fraction.is_empty() {
        return Err(invalid(format!("{what} {text:?} is a fraction of the smallest unit")));
    }
    if fraction.len() > MAX_FRACTION_DIGITS {
        return Err(invalid(format!(
            "{what} {text:?} has more than {MAX_FRACTION_DIGITS} digits after the point"
        )));
    }
    let too_large = || invalid(format!("{what} {text:?} is too large"));
    let whole: u64 = whole.parse().map_err(|_| too_large())?;
    let ten_to = 10_u128.pow(fraction.len() as u32);
    let fraction: u128 =
        if fraction.is_empty() { 0 } else { fraction.parse().map_err(|_| not_a_number_error(what, text))? };
    // The sum is below 2^64 * 2^50 + 10^9 * 2^50, so it cannot overflow `u128`.
    u64::try_from(u128::from(whole) * unit + fraction * unit / ten_to).map_err(|_| too_large())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::refusal;

    #[test]
    fn a_share_of_the_disk_needs_its_percent_sign() {
        assert_eq!(parse_disk_amount(" 80 %").unwrap(), BytesOrDiskPercent::Percent(80));
        assert_eq!(parse_disk_amount("0%").unwrap(), BytesOrDiskPercent::Bytes(0));
        for (ratio, percent) in [("0.8", "as 80%"), (".2", "as 20%"), ("1.0", "as 100%")] {
            assert!(parse_disk_amount(ratio).unwrap_err().to_string().contains(percent), "{ratio}");
        }
        assert_eq!(parse_disk_amount("2G").unwrap(), BytesOrDiskPercent::Bytes(2 << 30));
        for wrong in ["80", "101%", "-1%", "%", "1G%"] {
            refusal(parse_disk_amount(wrong));
        }
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("0", 0),
            ("4096B", 4096),
            ("1048576", 1 << 20),
            ("1k", 1024),
            ("100G", 100 << 30),
            ("100GiB", 100 << 30),
            ("100gib", 100 << 30),
            ("100 GiB", 100 << 30),
            (" 10  G\r", 10 << 30),
            ("10\u{a0}GB", 10_000_000_000),
            ("\"10G\"", 10 << 30),
            ("10Gi", 10 << 30),
            ("100GB", 100_000_000_000),
            ("1.5G", 3 << 29),
            ("0.1K", 102),
            ("3T", 3 << 40),
            ("2PB", 2_000_000_000_000_000),
            ("16383P", 16383 << 50),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text).unwrap(), bytes, "{text}");
        }
        for (text, why) in [
            ("", "number"),
            ("100", "100G"),
            ("1048575", "no unit"),
            ("G", "number"),
            ("-1", "number"),
            ("+1", "number"),
            (".5G", "number"),
            ("1.G", "number"),
            ("1.2.3G", "number"),
            ("1.5", "fraction"),
            ("1.5B", "fraction"),
            ("1.0000000001G", "digits"),
            ("10X", "unit"),
            ("1e9", "unit"),
            ("1,5G", "1.5"),
            ("1\u{661}", "unit"),
            ("16384P", "too large"),
            ("18446744073709551616", "too large"),
            ("99999999999999999999999999999999999999999999G", "too large"),
        ] {
            let message = refusal(parse_size(text));
            assert!(message.contains(why), "{text}: {message}");
        }
    }

    #[test]
    fn sizes_for_people() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1 KiB"),
            (1536, "1.5 KiB"),
            (100 << 30, "100 GiB"),
            ((1 << 20) - 1, "1 MiB"),
            (u64::MAX, "16 EiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
        assert_eq!(parse_size(&format_size(3 << 29)).unwrap(), 3 << 29);
    }

    #[test]
    fn percents() {
        for (text, percent) in [("1", 1), ("97", 97), ("97%", 97), ("'97 % '", 97), ("100", 100)] {
            assert_eq!(parse_percent(text).unwrap(), percent);
        }
        for text in ["", "%", "0", "101", "256", "-1", "+5", "9.5", "97%%", "x"] {
            assert!(refusal(parse_percent(text)).contains("1 to 100"), "{text}");
        }
    }

    #[test]
    fn durations() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("500ms", 500),
            ("1s", 1000),
            ("1.5s", 1500),
            ("2m", 120_000),
            ("7D", 604_800_000),
            (" 5 Min ", 300_000),
            ("1m30s", 90_000),
            ("1d 12h", 129_600_000),
            ("1.5h500ms", 5_400_500),
        ] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(ms), "{text}");
        }
        for (text, why) in [
            ("", "number"),
            ("5", "unit"),
            ("5y", "unit"),
            ("5M", "unit"),
            ("s", "number"),
            ("-1s", "number"),
            ("9999999999h", "large"),
            ("500y1s", "unit"),
            ("1m30", "unit"),
            ("1m30,5s", "number"),
            ("4000000h4000000h", "large"),
        ] {
            let message = refusal(parse_duration(text));
            assert!(message.contains(why), "{text}: {message}");
        }
        assert_eq!(parse_fence_wait("24h").unwrap(), MAX_FENCE_WAIT);
        assert!(refusal(parse_fence_wait("25h")).contains("day"));
    }

    #[test]
    fn whole_numbers() {
        for text in ["1000", " 1000\r", "\"1000\"", "01000"] {
            assert_eq!(parse_whole::<u64>(text).unwrap(), 1000, "{text:?}");
        }
        for text in ["", "1 000", "1,000", "1e3", "1K", "+5", "-5", "300", "99999999999999999999"] {
            assert!(refusal(parse_whole::<u8>(text)).contains("whole number"), "{text:?}");
        }
    }

    #[test]
    fn addresses() {
        for text in ["127.0.0.1:9469", " \"127.0.0.1:9469\""] {
            assert_eq!(parse_address(text).unwrap().to_string(), "127.0.0.1:9469");
        }
        assert!(parse_address("[::1]:9469").is_ok());
        for (text, meant) in [(":9469", "0.0.0.0:9469"), ("LocalHost:9469", "127.0.0.1:9469")] {
            assert_eq!(parse_address(text).unwrap().to_string(), meant);
        }
        for text in
            ["", "9469", ":", "127.0.0.1", "http://127.0.0.1:9469/metrics", "localhost", "example:9469"]
        {
            assert!(refusal(parse_address(text)).contains("127.0.0.1:9469"), "{text:?}");
        }
    }

    #[test]
    fn words() {
        let names = [("lru", 1), ("mq-chain", 2)];
        for (text, meant) in [("lru", 1), (" LRU", 1), ("'Mq_Chain'", 2), ("\u{201c}lru\u{201d}", 1)] {
            assert_eq!(named(text, &names).unwrap().1, meant, "{text:?}");
        }
        assert_eq!(named("lfu", &names), None);
    }

    #[test]
    fn modes() {
        for (text, mode) in [("0640", 0o640), ("750", 0o750), ("0o600", 0o600), ("0", 0), ("7777", 0o7777)] {
            assert_eq!(parse_mode(text).unwrap(), mode);
        }
        for text in ["", "0o", "0o0o7", "rw", "8", "10000", "-1", "+7", "77777777777777777777"] {
            assert!(refusal(parse_mode(text)).contains("octal"), "{text}");
        }
    }
}
