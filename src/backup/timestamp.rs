//! Formats and parses the timestamps in backup names, flags and command output. Times are UTC
//! unless they carry an offset.

use time::{Date, Month, OffsetDateTime, Time, UtcOffset};

/// Formats a time as in RFC 3339: `2026-12-19T01:07:33.123Z`.
pub fn format(unix_millis: u64) -> String {
    let nanos = i128::from(unix_millis) * 1_000_000;
    let Ok(at) = OffsetDateTime::from_unix_timestamp_nanos(nanos) else { return format!("{unix_millis} ms") };
    let (date, time) = (at.date(), at.time());
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        time.hour(),
        time.minute(),
        time.second(),
        time.millisecond()
    )
}

/// Formats a time for file names: `20261219T010733.123Z`.
pub fn format_compact(unix_millis: u64) -> String {
    format(unix_millis).replace(['-', ':'], "")
}

/// Parses the output of [`format_compact`].
pub fn parse_compact(text: &str) -> Option<u64> {
    let part = |from, to| text.get(from..to);
    let (date, hour, minute) = (part(0, 8)?, part(8, 11)?, part(11, 13)?);
    let date = format!("{}-{}-{}", date.get(..4)?, date.get(4..6)?, date.get(6..)?);
    parse(&format!("{date}{hour}:{minute}:{}", text.get(13..)?)).filter(|millis| format_compact(*millis) == text)
}

/// Parses a timestamp into milliseconds since the Unix epoch.
///
/// Accepts a date (`2026-12-19`), optionally followed by `T` or a space and a time (`01:07`,
/// `01:07:33` or `01:07:33.123`). The time may end in `Z` or an offset such as `+01:00`.
pub fn parse(text: &str) -> Option<u64> {
    let (date, rest) = text.trim().split_once(['T', 't', ' ']).unwrap_or((text.trim(), "00:00"));
    let mut parts = date.split('-').map(parse_digits);
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
    let date = Date::from_calendar_date(i32::try_from(year).ok()?, month, u8::try_from(day).ok()?).ok()?;
    let (clock, offset) = match rest.find(['Z', 'z', '+', '-']) {
        Some(at) => (&rest[..at], parse_offset(&rest[at..])?),
        None => (rest, UtcOffset::UTC),
    };
    let (clock, fraction) = clock.trim().split_once('.').unwrap_or((clock.trim(), "0"));
    let mut fields = clock.split(':').map(parse_digits);
    let (hour, minute, second) = (fields.next()??, fields.next()??, fields.next().unwrap_or(Some(0))?);
    if parts.next().is_some() || fields.next().is_some() || fraction.len() > 9 {
        return None;
    }
    let millis = parse_digits(&format!("{fraction:0<3}")[..3])?;
    let narrow = |field: u32| u8::try_from(field).ok();
    let time = Time::from_hms_milli(narrow(hour)?, narrow(minute)?, narrow(second)?, millis as u16).ok()?;
    let nanos = date.with_time(time).assume_offset(offset).unix_timestamp_nanos();
    u64::try_from(nanos / 1_000_000).ok()
}

fn parse_offset(text: &str) -> Option<UtcOffset> {
    if matches!(text, "Z" | "z") {
        return Some(UtcOffset::UTC);
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let (hours, minutes) = text[1..].split_once(':')?;
    let field = |text| i8::try_from(parse_digits(text)?).ok();
    UtcOffset::from_hms(sign * field(hours)?, sign * field(minutes)?, 0).ok()
}

/// Parses a number that consists only of ASCII digits.
fn parse_digits(text: &str) -> Option<u32> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip_and_common_forms_parse() {
        let millis = 1_797_642_453_123;
        assert_eq!(format(millis), "2026-12-19T01:07:33.123Z");
        for text in [
            "2026-12-19T01:07:33.123Z",
            "2026-12-19 01:07:33.123",
            "2026-12-19T02:07:33.123456+01:00",
            "2026-12-18T23:37:33.123-01:30",
        ] {
            assert_eq!(parse(text), Some(millis), "{text}");
        }
        assert_eq!(format_compact(millis), "20261219T010733.123Z");
        assert_eq!(parse_compact(&format_compact(millis)), Some(millis));
        assert_eq!(parse_compact("20261219T010733Z"), None);
        assert_eq!(parse("2026-12-19T01:07").map(format).as_deref(), Some("2026-12-19T01:07:00.000Z"));
        assert_eq!(parse("2026-12-19").map(format).as_deref(), Some("2026-12-19T00:00:00.000Z"));
        for text in ["", "yesterday", "2026-13-01", "2026-12-19T25:00", "2026-12-19T01", "1-2", "2026-12-19T01:07:33+1"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
