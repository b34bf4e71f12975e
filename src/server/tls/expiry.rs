//! The expiry date of a certificate, and the warning that the log, `check-config` and `explain`
//! give about it.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Seconds in a day.
pub(crate) const DAY_SECONDS: i64 = 86_400;
/// Warnings begin this long before the expiry. The status page and the alert rules repeat it.
const NOTICE_SECONDS: i64 = 30 * DAY_SECONDS;

/// A certificate in use: a leaf, an intermediate or a CA.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// The end of the validity, in Unix seconds. It is the primary sort key.
    pub not_after: i64,
    /// The flag, with its dashes, or the environment variable that configures the certificate.
    pub source: String,
    /// The subject's common name, or "".
    pub(crate) common_name: String,
    /// The serial number, in hexadecimal.
    pub serial: String,
}

impl Expiry {
    /// Describes the certificate if it has expired or will within 30 days.
    pub fn warning(&self, now_seconds: i64) -> Option<String> {
        let Self { not_after, source, common_name, serial } = self;
        let left_seconds = not_after.saturating_sub(now_seconds);
        let state = match left_seconds / DAY_SECONDS {
            _ if left_seconds > NOTICE_SECONDS => return None,
            _ if left_seconds <= 0 => "has expired".to_owned(),
            0 => "expires in less than a day".to_owned(),
            1 => "expires in 1 day".to_owned(),
            days => format!("expires in {days} days"),
        };
        let time = OffsetDateTime::from_unix_timestamp(*not_after).ok().and_then(|time| time.format(&Rfc3339).ok());
        let time = time.unwrap_or_else(|| not_after.to_string());
        Some(format!("a certificate of {source} {state} (valid until {time}, CN {common_name:?}, serial {serial})"))
    }

    /// Returns the next step for the operator.
    pub fn advice(&self) -> &'static str {
        if self.source.ends_with("auto-tls") {
            "To renew it, delete fixtures/ in the data directory and restart"
        } else if self.source.starts_with("--") {
            "New connections fail without a valid one. Renew it, or remove it if it is unused; the file is reloaded"
        } else {
            "Backups fail without a valid one. Renew it, or remove it if it is unused, and restart"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_begins_30_days_ahead_and_changes_at_the_expiry() {
        let expiry =
            Expiry { not_after: 0, source: "--cert-file".into(), common_name: "a".into(), serial: "01".into() };
        assert_eq!(expiry.warning(-30 * DAY_SECONDS - 1), None);
        assert!(expiry.warning(-30 * DAY_SECONDS).unwrap().contains("expires in 30 days"));
        assert!(expiry.warning(-1).unwrap().contains("expires in less than a day"));
        assert!(expiry.warning(0).unwrap().contains("has expired (valid until 1970-01-01T00:00:00Z"));
    }
}
