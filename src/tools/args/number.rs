//! Parses integers, booleans and durations in arguments, with the error messages of Go's `strconv`
//! and `time` packages.

use std::num::IntErrorKind;
use std::time::Duration;

use kelson_base::config::go_parse::{RANGE_ERROR, parse_bool, parse_duration_or_zero, parse_int, parse_uint};

use super::quote::quote;

const SYNTAX_ERROR: &str = "invalid syntax";

fn strconv_error(function: &str, text: &str, reason: &str) -> String {
    format!("strconv.{function}: parsing {}: {reason}", quote(text))
}

/// Parses a signed integer in base `radix`.
pub(crate) fn parse_int_radix(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| strconv_error("ParseInt", text, error_reason(error.kind())))
}

/// Parses an unsigned integer in base `radix`.
pub(crate) fn parse_uint_radix(text: &str, radix: u32) -> Result<u64, String> {
    if text.starts_with('+') {
        return Err(strconv_error("ParseUint", text, SYNTAX_ERROR));
    }
    u64::from_str_radix(text, radix).map_err(|error| strconv_error("ParseUint", text, error_reason(error.kind())))
}

fn error_reason(kind: &IntErrorKind) -> &'static str {
    match kind {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => RANGE_ERROR,
        _ => SYNTAX_ERROR,
    }
}

/// Parses a signed flag value, which may have a base prefix such as `0x`.
pub(crate) fn parse_int_literal(text: &str) -> Result<i64, String> {
    parse_int(text).map_err(|error| {
        strconv_error("ParseInt", text, if error.starts_with(RANGE_ERROR) { RANGE_ERROR } else { SYNTAX_ERROR })
    })
}

/// Like [`parse_int_literal`], for unsigned values.
pub(crate) fn parse_uint_literal(text: &str) -> Result<u64, String> {
    parse_uint(text).map_err(|error| {
        strconv_error("ParseUint", text, if error.starts_with(RANGE_ERROR) { RANGE_ERROR } else { SYNTAX_ERROR })
    })
}

/// Parses a boolean.
pub(crate) fn parse_switch(text: &str) -> Result<bool, String> {
    parse_bool(text).map_err(|_| strconv_error("ParseBool", text, SYNTAX_ERROR))
}

/// Parses a duration. A negative duration has already elapsed, so it becomes zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_duration_or_zero(text).map_err(|_| duration_error(text))
}

/// Parses a duration whose unit defaults to seconds.
pub(crate) fn parse_interval(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.map_or_else(|| parse_duration(text), Ok)
}

fn duration_error(text: &str) -> String {
    let after_number = text.trim_start_matches(['-', '+']).trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let is_number = text.len() > after_number.len() && text.contains(|c: char| c.is_ascii_digit());
    let unit =
        after_number.find(|c: char| c.is_ascii_digit() || c == '.').map_or(after_number, |end| &after_number[..end]);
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
    fn number_errors_match_go() {
        assert_eq!((parse_int_radix("-7f", 16), parse_uint_radix("ff", 16)), (Ok(-127), Ok(255)));
        for (error, expected) in [
            (parse_int_radix("x", 10), "strconv.ParseInt: parsing \"x\": invalid syntax"),
            (
                parse_int_radix("8000000000000000", 16),
                "strconv.ParseInt: parsing \"8000000000000000\": value out of range",
            ),
        ] {
            assert_eq!(error.unwrap_err(), expected);
        }
        assert_eq!(parse_uint_radix("+1", 10).unwrap_err(), "strconv.ParseUint: parsing \"+1\": invalid syntax");
        assert_eq!(parse_switch("maybe").unwrap_err(), "strconv.ParseBool: parsing \"maybe\": invalid syntax");
    }

    #[test]
    fn duration_errors_match_go() {
        assert_eq!(
            (parse_duration("1.5s"), parse_duration("-1s")),
            (Ok(Duration::from_millis(1500)), Ok(Duration::ZERO))
        );
        assert_eq!(parse_duration("x").unwrap_err(), "time: invalid duration \"x\"");
        assert_eq!(parse_duration("5").unwrap_err(), "time: missing unit in duration \"5\"");
        assert_eq!(parse_duration("5x").unwrap_err(), "time: unknown unit \"x\" in duration \"5x\"");
        assert_eq!(
            (parse_interval("0.5"), parse_interval("2m")),
            (Ok(Duration::from_millis(500)), Ok(Duration::from_secs(120)))
        );
        assert!(parse_interval("get").is_err() && parse_interval("nan").is_err());
    }
}
