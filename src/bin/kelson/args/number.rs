//! Numbers, times and truth values as Go's `strconv` and `time` read them, with their words for what is none.

use std::num::IntErrorKind;
use std::time::Duration;

use kelson::config::go_parse::{RANGE_ERROR, parse_bool, parse_duration_or_zero, parse_int, parse_uint};

use super::quote::quote;

const SYNTAX: &str = "invalid syntax";

fn refused(function: &str, text: &str, reason: &str) -> String {
    format!("strconv.{function}: parsing {}: {reason}", quote(text))
}

/// A signed number with digits of `radix`.
pub fn int(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| refused("ParseInt", text, reason(error.kind())))
}

/// A number without a sign, with digits of `radix`.
pub fn uint(text: &str, radix: u32) -> Result<u64, String> {
    if text.starts_with('+') {
        return Err(refused("ParseUint", text, SYNTAX));
    }
    u64::from_str_radix(text, radix).map_err(|error| refused("ParseUint", text, reason(error.kind())))
}

fn reason(kind: &IntErrorKind) -> &'static str {
    match kind {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => RANGE_ERROR,
        _ => SYNTAX,
    }
}

/// A flag's number, which may have a prefix such as 0x.
pub fn any_int(text: &str) -> Result<i64, String> {
    parse_int(text)
        .map_err(|error| refused("ParseInt", text, if error.starts_with(RANGE_ERROR) { RANGE_ERROR } else { SYNTAX }))
}

/// As [`any_int`], without a sign.
pub fn any_uint(text: &str) -> Result<u64, String> {
    parse_uint(text)
        .map_err(|error| refused("ParseUint", text, if error.starts_with(RANGE_ERROR) { RANGE_ERROR } else { SYNTAX }))
}

/// A truth value.
pub fn switch(text: &str) -> Result<bool, String> {
    parse_bool(text).map_err(|_| refused("ParseBool", text, SYNTAX))
}

/// A time; one below zero is over.
pub fn duration(text: &str) -> Result<Duration, String> {
    parse_duration_or_zero(text).map_err(|_| unreadable(text))
}

/// A time, in seconds where no unit is given.
pub fn interval(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.map_or_else(|| duration(text), Ok)
}

fn unreadable(text: &str) -> String {
    let number = text.trim_start_matches(['-', '+']).trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let is_number = text.len() > number.len() && text.contains(|c: char| c.is_ascii_digit());
    let unit = number.find(|c: char| c.is_ascii_digit() || c == '.').map_or(number, |end| &number[..end]);
    match unit {
        _ if !is_number => format!("time: invalid duration {}", quote(text)),
        "" => format!("time: missing unit in duration {}", quote(text)),
        unit => format!("time: unknown unit {} in duration {}", quote(unit), quote(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_number_is_refused_in_gos_words() {
        assert_eq!((int("-7f", 16), uint("ff", 16)), (Ok(-127), Ok(255)));
        for (error, expected) in [
            (int("x", 10), "strconv.ParseInt: parsing \"x\": invalid syntax"),
            (int("8000000000000000", 16), "strconv.ParseInt: parsing \"8000000000000000\": value out of range"),
        ] {
            assert_eq!(error.unwrap_err(), expected);
        }
        assert_eq!(uint("+1", 10).unwrap_err(), "strconv.ParseUint: parsing \"+1\": invalid syntax");
        assert_eq!(switch("maybe").unwrap_err(), "strconv.ParseBool: parsing \"maybe\": invalid syntax");
    }

    #[test]
    fn what_is_no_time_is_refused_in_gos_words() {
        assert_eq!((duration("1.5s"), duration("-1s")), (Ok(Duration::from_millis(1500)), Ok(Duration::ZERO)));
        assert_eq!(duration("x").unwrap_err(), "time: invalid duration \"x\"");
        assert_eq!(duration("5").unwrap_err(), "time: missing unit in duration \"5\"");
        assert_eq!(duration("5x").unwrap_err(), "time: unknown unit \"x\" in duration \"5x\"");
        assert_eq!((interval("0.5"), interval("2m")), (Ok(Duration::from_millis(500)), Ok(Duration::from_secs(120))));
        assert!(interval("get").is_err() && interval("nan").is_err());
    }
}
