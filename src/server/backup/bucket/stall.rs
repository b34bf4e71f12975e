//! Fails an HTTP request when it stops making progress. There is no limit on the total time.
//! reqwest's read timeout cannot do this, because it includes the whole upload.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use object_store::client::{HttpError, HttpResponse, HttpResponseBody};
use tokio::sync::Notify;

use super::error::{STALLED, permanent};

/// The granularity at which an upload reports progress.
const CHUNK_BYTES: usize = 16 << 10;
/// Bytes that may wait in socket buffers, where their progress is invisible: Linux's default limit.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// The timeout is extended by its own length for each multiple of this that may be buffered.
const BUFFERED_BYTES_PER_TIMEOUT: f64 = (2 << 20) as f64;

/// Calls `send` with a request body that reports its progress.
///
/// # Errors
/// If `send` fails, or nothing is sent or received for `timeout`. The response body fails likewise.
pub(crate) async fn guard<F>(
    body: Bytes,
    timeout: Duration,
    send: impl FnOnce(reqwest::Body) -> F,
) -> Result<HttpResponse, HttpError>
where
    F: Future<Output = Result<HttpResponse, HttpError>>,
{
    let (progress, length) = (Arc::new(Notify::new()), body.len());
    let body = if length > CHUNK_BYTES { in_chunks(body, progress.clone()) } else { body.into() };
    let upload_timeout = timeout.mul_f64(1.0 + length.min(BUFFERED_BYTES_MAX) as f64 / BUFFERED_BYTES_PER_TIMEOUT);
    let mut response = std::pin::pin!(send(body));
    loop {
        tokio::select! {
            biased;
            response = &mut response => return Ok(response?.map(|body| with_timeout(body, timeout))),
            () = progress.notified() => {}
            () = tokio::time::sleep(upload_timeout) => return Err(stalled(upload_timeout)),
        }
    }
}

/// The connection takes the next chunk only when its write buffer has room, which signals progress.
fn in_chunks(body: Bytes, progress: Arc<Notify>) -> reqwest::Body {
    let chunks = (0..body.len()).step_by(CHUNK_BYTES).map(move |start| {
        progress.notify_one();
        Ok::<_, HttpError>(body.slice(start..body.len().min(start + CHUNK_BYTES)))
    });
    reqwest::Body::wrap_stream(futures_util::stream::iter(chunks))
}

fn with_timeout(body: HttpResponseBody, timeout: Duration) -> HttpResponseBody {
    let frames = futures_util::stream::try_unfold(body, move |mut body| async move {
        let frame = tokio::time::timeout(timeout, body.frame()).await.map_err(|_| stalled(timeout))?;
        Ok::<_, HttpError>(frame.transpose()?.map(|frame| (frame, body)))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// `object_store` does not retry this, so that it is reported after one timeout. The callers retry.
fn stalled(timeout: Duration) -> HttpError {
    permanent(format!("{STALLED} for {} s", timeout.as_secs()))
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    const CHUNKS: usize = 30;

    async fn step(hangs: bool) {
        if hangs { std::future::pending().await } else { tokio::time::sleep(Duration::from_millis(10)).await }
    }

    /// Echoes a request chunk by chunk, and hangs at one step. It runs in the caller's task and is
    /// polled before the timer, so a busy machine cannot cause a timeout.
    async fn slow_echo(mut body: reqwest::Body, hangs_at: usize) -> Result<HttpResponse, HttpError> {
        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            step(frames.len() == hangs_at).await;
            frames.push(frame.map_err(permanent));
        }
        let frames = futures_util::stream::iter(frames).enumerate().then(move |(number, frame)| async move {
            step(CHUNKS + number == hangs_at).await;
            frame
        });
        Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames))))
    }

    #[tokio::test]
    async fn a_slow_transfer_succeeds_and_a_stalled_one_fails() {
        let body: Bytes = (0..CHUNKS * CHUNK_BYTES).map(|at| (at % 251) as u8).collect();
        let echo = async |hangs_at| {
            let response = guard(body.clone(), Duration::from_millis(100), |body| slow_echo(body, hangs_at)).await?;
            response.into_body().bytes().await
        };
        assert!(echo(usize::MAX).await.unwrap() == body);
        for hangs_at in [3, CHUNKS + 3] {
            let source = echo(hangs_at).await.unwrap_err();
            assert!(source.to_string().contains("no progress"));
            let error = object_store::Error::Generic { store: "test", source: Box::new(source) };
            assert_eq!(crate::backup::bucket::error::kind(&error), std::io::ErrorKind::ResourceBusy);
        }
    }
}
