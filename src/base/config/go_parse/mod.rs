//! Parses and formats booleans, integers, durations and sizes as Go does, because existing etcd
//! configurations use Go's syntax. Used for the flags of the server and of all subcommands.

mod size;

use std::time::Duration;

pub use size::parse_bytes;

const EXPECTED_DURATION: &str = "expected a duration with a unit (ns, us, ms, s, m or h), such as 30s or 1h30m";
const EXPECTED_DURATION_WITH_DAYS: &str =
    "expected a duration with a unit (ns, us, ms, s, m, h or d), such as 30s, 1h30m or 7d";
/// Go's error message for an overflow.
pub const RANGE_ERROR: &str = "value out of range";

/// Decimal size units, as etcd prints them.
const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}

/// Parses a signed integer in the syntax of [`parse_uint`].
pub fn parse_int(text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let magnitude = magnitude(digits).ok_or("expected an integer without a unit, such as 1000")?;
    i64::try_from(if text.starts_with('-') { -magnitude } else { magnitude })
        .map_err(|_| format!("{RANGE_ERROR}: expected {} to {}", i64::MIN, i64::MAX))
}

/// Parses an unsigned Go integer literal: decimal, or with the prefix 0x, 0b, 0o or 0 (octal).
/// Underscores may separate digits.
pub fn parse_uint(text: &str) -> Result<u64, String> {
    parse_uint_up_to(text, u64::MAX)
}

/// Like [`parse_uint`], with an upper bound.
pub fn parse_uint_up_to(text: &str, max: u64) -> Result<u64, String> {
    let magnitude = magnitude(text).ok_or("expected an integer without a sign or a unit, such as 1000")?;
    u64::try_from(magnitude)
        .ok()
        .filter(|&number| number <= max)
        .ok_or_else(|| format!("{RANGE_ERROR}: expected 0 to {max}"))
}

/// The value of an unsigned literal, saturating; `None` for invalid syntax.
fn magnitude(text: &str) -> Option<i128> {
    let lower = text.to_ascii_lowercase();
    // 08 is not octal, so it can only mean 8.
    let is_octal = text.starts_with('0') && !text.contains(['8', '9']);
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2)]
        .into_iter()
        .find_map(|(prefix, radix)| lower.strip_prefix(prefix).map(|digits| (digits, radix)))
        .unwrap_or((&lower, if is_octal { 8 } else { 10 }));
    if digits.is_empty() || text.split('_').any(str::is_empty) {
        return None;
    }
    digits.chars().filter(|&c| c != '_').try_fold(0_i128, |number, digit| {
        Some(number.saturating_mul(radix.into()).saturating_add(digit.to_digit(radix)?.into()))
    })
}

/// Removes leading zeros from a number that must not be read as octal.
pub fn without_leading_zeros(mut text: &str) -> &str {
    while let [b'0', b'0'..=b'9', ..] = text.as_bytes() {
        text = &text[1..];
    }
    text
}

/// Parses a non-negative duration such as `1h30m` or `1.5s`. Only 0 needs no unit.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    non_negative(parse_nanos(text, false)?)
}

/// Like [`parse_duration`], with the additional unit `d` for 24 hours. Only for kelson's own flags,
/// so that a value of one of etcd's flags remains valid for etcd.
pub fn parse_duration_with_days(text: &str) -> Result<Duration, String> {
    non_negative(parse_nanos(text, true)?)
}

fn non_negative(nanos: i64) -> Result<Duration, String> {
    let nanos = u64::try_from(nanos).map_err(|_| "expected a duration that is not negative, such as 30s")?;
    Ok(Duration::from_nanos(nanos))
}

/// Like [`parse_duration`], for settings where etcd treats a negative duration as 0.
pub fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    Ok(Duration::from_nanos(parse_nanos(text, false)?.max(0).cast_unsigned()))
}

/// Parses the syntax of Go's `time.ParseDuration`.
fn parse_nanos(text: &str, allows_days: bool) -> Result<i64, String> {
    let expected = if allows_days { EXPECTED_DURATION_WITH_DAYS } else { EXPECTED_DURATION };
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    let mut total = 0_i128;
    loop {
        let (nanos, after) = split_term(rest, allows_days).ok_or(expected)?;
        (total, rest) = (total.saturating_add(nanos), after);
        if rest.is_empty() {
            return i64::try_from(if text.starts_with('-') { -total } else { total })
                .map_err(|_| format!("{RANGE_ERROR}: expected a duration of at most 2562047h"));
        }
    }
}

/// Formats a size as etcd does, with one decimal place only below 10: `9.9 kB`, `20 kB`.
pub fn byte_size(bytes: u64) -> String {
    let mut unit = 0;
    let mut scale = 1_u64;
    while unit + 1 < UNITS.len() && bytes / scale >= 1000 {
        scale *= 1000;
        unit += 1;
    }
    if unit == 0 {
        return format!("{bytes} B");
    }
    let tenths = (bytes as f64 / scale as f64 * 10.0 + 0.5).floor() / 10.0;
    if tenths < 10.0 { format!("{tenths:.1} {}", UNITS[unit]) } else { format!("{tenths:.0} {}", UNITS[unit]) }
}

/// Formats a duration as Go does: `1m0s`, `100ms`, `2.5s`.
pub fn go_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 60 {
        // Below one minute, Rust's `Debug` format matches Go's.
        return if duration.is_zero() { "0s".into() } else { format!("{duration:?}") };
    }
    let rest = Duration::from_secs(seconds % 60) + Duration::from_nanos(duration.subsec_nanos().into());
    let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
    let hours = if hours > 0 { format!("{hours}h") } else { String::new() };
    format!("{hours}{minutes}m{}s", rest.as_secs_f64())
}

/// Splits off one number with its unit, in nanoseconds.
fn split_term(text: &str, allows_days: bool) -> Option<(i128, &str)> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (amount, rest) = text.split_at(text.find(|c| !is_numeric(c))?);
    let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
    let unit: i128 = match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        "d" if allows_days => 86_400_000_000_000,
        _ => return None,
    };
    let (whole, fraction) = amount.split_once('.').unwrap_or((amount, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let scaled = |digit: u8| i128::from(digit - b'0') * unit;
    let whole = whole.bytes().fold(0_i128, |nanos, digit| nanos.saturating_mul(10).saturating_add(scaled(digit)));
    let fraction = fraction.bytes().rfold(0, |nanos, digit| (nanos + scaled(digit)) / 10);
    Some((whole.saturating_add(fraction), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_like_etcd() {
        let formatted: Vec<_> = [0, 999, 1000, 9949, 9951, 20480, 810_992, 2_100_000_000].map(byte_size).into();
        assert_eq!(formatted, ["0 B", "999 B", "1.0 kB", "9.9 kB", "10 kB", "20 kB", "811 kB", "2.1 GB"]);
    }

    #[test]
    fn sizes_are_parsed_like_gomemlimit() {
        let parse = |text| parse_bytes(text).ok();
        assert_eq!(["0", "7B", "2GiB", "500MiB", "1KiB"].map(parse), [0, 7, 2 << 30, 500 << 20, 1 << 10].map(Some));
        assert_eq!(["", "GiB", "1.5", "2iB", "-1", "99999999TiB"].map(parse), [None; 6]);
    }

    #[test]
    fn durations_round_trip_in_go_format() {
        for text in ["0s", "100ms", "2.5s", "1m0s", "1m0.5s", "1h0m0s", "26h1m10s"] {
            assert_eq!(go_duration(parse_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn durations_are_parsed_like_go() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("5s", 5_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("1.5s", 1_500_000_000),
            ("300ms", 300_000_000),
            ("10µs", 10_000),
            ("1m", 60_000_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        for text in ["", "5", "s", "1x", "1h3", ".", "-5s", "999999999h"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn integers_accept_base_prefix_and_reject_overflow() {
        assert_eq!(parse_uint("0x10"), Ok(16));
        assert_eq!(parse_int("-1"), Ok(-1));
        assert!(parse_uint("-1").unwrap_err().contains("without a sign"));
        assert!(parse_uint("18446744073709551616").unwrap_err().starts_with(RANGE_ERROR));
        assert!(parse_int("9223372036854775808").unwrap_err().starts_with(RANGE_ERROR));
        assert_eq!(parse_int("-9223372036854775808"), Ok(i64::MIN));
    }
}
