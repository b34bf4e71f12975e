//! Parses the revisions and times that users pass to `--at` and its relatives.

use kelson_base::clock::Clock;
use kelson_base::config::go_parse::parse_duration_with_days;

use super::catalog::RestorePoint;
use super::timestamp;

/// Parses a revision, a time with a zone, or a relative time such as `10m ago`.
///
/// # Errors
/// Fails on any other text, and on a time in the future.
pub fn parse_at(text: &str) -> Result<RestorePoint, String> {
    parse(text.trim(), Clock::system().unix_millis())
}

fn parse(text: &str, now_millis: u64) -> Result<RestorePoint, String> {
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(RestorePoint::Revision(revision));
    }
    let relative = || {
        let age = parse_duration_with_days(text.strip_suffix("ago")?.trim_end()).ok()?;
        now_millis.checked_sub(age.as_millis().try_into().ok()?)
    };
    match timestamp::parse(text).or_else(relative) {
        Some(millis) if millis > now_millis => {
            let (time, now) = (timestamp::format(millis), timestamp::format(now_millis));
            Err(format!("{time} is in the future: it is now {now}"))
        }
        Some(millis) => Ok(RestorePoint::Time(millis)),
        None => Err(match timestamp::readings(text) {
            Some([utc, local]) => format!("{text:?} has no time zone: write {utc} for UTC, or {local} for local time"),
            None => format!(
                "{text:?} is not a revision such as 1234, or a time such as 2026-12-19T01:07:33Z or \"10m ago\""
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_and_unambiguous_past_times_are_accepted() {
        let now = 2 * 86_400_000;
        assert_eq!(parse("17", now), Ok(RestorePoint::Revision(17)));
        for (text, millis) in [("1970-01-01T00:00:02Z", 2000), ("1m30s ago", now - 90_000), ("1d ago", now / 2)] {
            assert_eq!(parse(text, now), Ok(RestorePoint::Time(millis)), "{text}");
        }
        for text in ["0", "-1", "soon", "", "ago", "10m", "-10m ago", "3d ago"] {
            assert!(parse(text, now).unwrap_err().contains("is not a revision"), "{text}");
        }
        for text in ["1970-01-02", "1970-01-02 00:00", "1970-01-02T00:00:00"] {
            assert!(parse(text, now).unwrap_err().contains("write 1970-01-02T00:00:00.000Z for UTC"), "{text}");
        }
        assert!(parse("1970-01-03T00:00:01Z", now).unwrap_err().contains("in the future"));
    }
}
