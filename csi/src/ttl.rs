//! Parses a time to live as the daemon does, for `fencefs-csi bind-claims`, which has no daemon to ask.
//!
//! `container-tests/test_parsers.py` tests both programs against one table.

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;
const MAX_FRACTION_DIGITS: u32 = 9;

/// Whether the daemon takes this word: `none`, or a duration of whole seconds such as `1h30m`.
pub(crate) fn is_valid(word: &str) -> bool {
    word.eq_ignore_ascii_case("none")
        || parse_nanoseconds(word).is_some_and(|time| time.is_multiple_of(NANOSECONDS_PER_SECOND))
}

fn parse_nanoseconds(mut word: &str) -> Option<u64> {
    let mut sum = 0_u64;
    // Only zero needs no unit.
    while !matches!(word, "" | "0") {
        let (number, tail) = word.split_at(word.find(char::is_alphabetic)?);
        let (unit, rest) = tail.split_at(tail.find(char::is_numeric).unwrap_or(tail.len()));
        sum = sum.checked_add(multiply_decimal_by_unit(number, nanoseconds_of_unit(unit)?)?)?;
        word = rest;
    }
    Some(sum)
}

fn nanoseconds_of_unit(unit: &str) -> Option<u64> {
    Some(match unit.to_ascii_lowercase().as_str() {
        // `M` could mean months as well as minutes.
        _ if unit == "M" => return None,
        "ns" => 1,
        "us" => 1_000,
        "ms" => 1_000_000,
        "s" | "sec" | "second" | "seconds" => NANOSECONDS_PER_SECOND,
        "m" | "min" | "minute" | "minutes" => 60 * NANOSECONDS_PER_SECOND,
        "h" | "hour" | "hours" => 3600 * NANOSECONDS_PER_SECOND,
        "d" | "day" | "days" => 24 * 3600 * NANOSECONDS_PER_SECOND,
        _ => return None,
    })
}

/// The decimal `number` times `unit` nanoseconds, rounded down. A number of nanoseconds may have no fraction.
fn multiply_decimal_by_unit(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').filter(|_| unit > 1).unwrap_or((number, "0"));
    let digits = u32::try_from(fraction.len()).ok().filter(|digits| *digits <= MAX_FRACTION_DIGITS)?;
    let times_unit = |text: &str| Some(u128::from(text.parse::<u64>().ok()?) * u128::from(unit));
    (times_unit(whole)? + times_unit(fraction)? / 10_u128.pow(digits)).try_into().ok()
}
