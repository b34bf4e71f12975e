//! Formats and parses the timestamps in backup names, flags and command output.

use std::sync::LazyLock;

use time::format_description::{OwnedFormatItem, parse_owned};
use time::parsing::Parsed;
use time::{Date, OffsetDateTime, PrimitiveDateTime, Time, UtcOffset};

static RFC_3339: LazyLock<OwnedFormatItem> =
    LazyLock::new(|| layout("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z"));
static COMPACT: LazyLock<OwnedFormatItem> =
    LazyLock::new(|| layout("[year][month][day]T[hour][minute][second].[subsecond digits:3]Z"));

// The parts of a timestamp that a user types. Leading zeros are optional.
const DATE: &str = "[year]-[month padding:none]-[day padding:none]";
const TIME: &str = "[hour padding:none]:[minute padding:none][optional [:[second padding:none]]]\
                    [optional [.[optional [[subsecond]]]]]";
const OFFSETS: [&str; 2] = ["[offset_hour padding:none]:[offset_minute padding:none]", "[offset_hour][offset_minute]"];

fn layout(description: &'static str) -> OwnedFormatItem {
    parse_owned::<2>(description).expect("the format descriptions are constants")
}

/// Formats a time as in RFC 3339: `2026-12-19T01:07:33.123Z`.
pub fn format(unix_millis: u64) -> String {
    format_as(unix_millis, &RFC_3339)
}

/// Formats a time for file names: `20261219T010733.123Z`.
pub(crate) fn format_compact(unix_millis: u64) -> String {
    format_as(unix_millis, &COMPACT)
}

fn format_as(unix_millis: u64, layout: &OwnedFormatItem) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_millis) * 1_000_000).ok();
    at.and_then(|at| at.format(layout).ok()).unwrap_or_else(|| format!("{unix_millis} ms"))
}

/// Parses the output of [`format_compact`].
pub(crate) fn parse_compact(text: &str) -> Option<u64> {
    let at = PrimitiveDateTime::parse(text, &*COMPACT).ok()?;
    to_unix_millis(at.assume_utc()).filter(|millis| format_compact(*millis) == text)
}

/// Parses a timestamp into milliseconds since the Unix epoch.
///
/// Accepts a date (`2026-12-19`), `T` or a space, a time (`01:07`, `01:07:33` or `01:07:33.123`),
/// and a zone (`Z`, `UTC`, `+01:00` or `+0100`).
pub fn parse(text: &str) -> Option<u64> {
    let (at, zone) = split_zone(text)?;
    let offset = match zone {
        "Z" | "z" | "UTC" => UtcOffset::UTC,
        _ => OFFSETS.iter().find_map(|form| UtcOffset::parse(zone, &layout(form)).ok())?,
    };
    to_unix_millis(at.assume_offset(offset))
}

/// For a date or time without a zone, returns how to write it as UTC and as local time.
pub(crate) fn readings(text: &str) -> Option<[String; 2]> {
    let (at, "") = split_zone(text)? else { return None };
    let utc = format(to_unix_millis(at.assume_utc())?);
    // The second look-up corrects the first near a change of daylight saving time.
    let offset_at = |guess| UtcOffset::local_offset_at(at.assume_offset(guess)).ok();
    let offset = offset_at(UtcOffset::UTC).and_then(offset_at);
    let offset = offset.and_then(|offset| offset.format(&layout("[offset_hour sign:mandatory]:[offset_minute]")).ok());
    let local = utc.replace('Z', offset.as_deref().unwrap_or("+HH:MM"));
    Some([utc, local])
}

fn split_zone(text: &str) -> Option<(PrimitiveDateTime, &str)> {
    let (date, rest) = text.trim().split_once(['T', 't', ' ']).unwrap_or((text.trim(), "00:00"));
    let (time, zone) = rest.split_at(rest.find(['Z', 'z', 'U', '+', '-']).unwrap_or(rest.len()));
    let mut fields = Parsed::new().with_second(0)?;
    if !fields.parse_item(time.trim().as_bytes(), &layout(TIME)).ok()?.is_empty() {
        return None;
    }
    Some((Date::parse(date, &layout(DATE)).ok()?.with_time(Time::try_from(fields).ok()?), zone))
}

fn to_unix_millis(at: OffsetDateTime) -> Option<u64> {
    u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_ascii_fraction_is_rejected() {
        assert_eq!(parse("2026-12-19T01:07:33.12é"), None);
    }

    #[test]
    fn timestamps_round_trip_and_common_forms_parse() {
        let millis = 1_797_642_453_123;
        assert_eq!(format(millis), "2026-12-19T01:07:33.123Z");
        for text in [
            "2026-12-19T01:07:33.123Z",
            "2026-12-19 01:07:33.123 UTC",
            "2026-12-19 02:07:33.123 +0100",
            "2026-12-19T02:07:33.123456+01:00",
            "2026-12-18T23:37:33.123-01:30",
            "2026-12-19T00:37:33.123-00:30",
            " 2026-12-19  2:7:33.1239 +1:0 ",
            "2026-12-19t01:07:33.123z",
        ] {
            assert_eq!(parse(text), Some(millis), "{text}");
        }
        assert_eq!(format_compact(millis), "20261219T010733.123Z");
        assert_eq!(parse_compact(&format_compact(millis)), Some(millis));
        assert_eq!(parse_compact("20261219T010733Z"), None);
        assert_eq!(parse("2026-12-19T01:07Z").map(format).as_deref(), Some("2026-12-19T01:07:00.000Z"));
        assert_eq!([parse("2026-12-19"), parse("2026-12-19T01:07")], [None; 2]);
        for text in ["", "yesterday", "2026-13-01", "2026-12-19T25:00", "2026-12-19T01", "1-2", "2026-12-19T01:07:33+1"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
