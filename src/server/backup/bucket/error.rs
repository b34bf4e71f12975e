//! Errors of object-store requests.

use std::error::Error;
use std::io::ErrorKind;

use object_store::client::{HttpError, HttpErrorKind};

/// Characters kept of one message, which may quote a whole error page.
const MESSAGE_CHARS_MAX: usize = 1500;

/// Parts of the messages of outages whose status or kind suggests a permanent error. S3 sends
/// `RequestTimeout` with status 400.
const OUTAGE_TEXTS: [&str; 2] = [STALLED, "<Code>RequestTimeout<"];
/// The start of the message for a request that has stopped making progress.
pub(crate) const STALLED: &str = "timed out: no progress";

/// An error that `object_store` does not retry.
pub(crate) fn permanent(cause: impl Into<Box<dyn Error + Send + Sync>>) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Unknown, cause.into())
}

/// An error that `object_store` retries if the request was not sent or is idempotent.
pub(crate) fn transient(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
    // The URL may hold a SAS token.
    HttpError::new(kind, error.without_url())
}

/// Returns `NotFound` for a missing object, `ResourceBusy` for an outage, and otherwise `Other`.
pub(crate) fn kind(error: &object_store::Error) -> ErrorKind {
    if matches!(error, object_store::Error::NotFound { .. }) {
        return ErrorKind::NotFound;
    }
    // `object_store` exposes neither the status nor the TLS error, except in the message.
    let text = describe(error);
    let is_outage = match text.split_once("status code: ") {
        _ if OUTAGE_TEXTS.iter().any(|part| text.contains(part)) => true,
        Some((_, status)) => ["5", "408", "429"].iter().any(|start| status.starts_with(start)),
        None if text.contains("invalid peer certificate") => false,
        None => std::iter::successors(error.source(), |&cause| cause.source())
            .filter_map(|cause| cause.downcast_ref::<HttpError>())
            .any(|cause| cause.kind() != HttpErrorKind::Unknown),
    };
    if is_outage { ErrorKind::ResourceBusy } else { ErrorKind::Other }
}

/// Formats an error and its chain of causes as one line of printable text.
pub(crate) fn describe(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        // Some errors already quote their source.
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    let escape = |c: char| if c.is_ascii_graphic() { c.to_string() } else { c.escape_debug().to_string() };
    text.chars().take(MESSAGE_CHARS_MAX).map(escape).collect()
}
