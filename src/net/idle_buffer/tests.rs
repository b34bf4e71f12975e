//! A connection that rests, as HTTP/2 and its client see it; and when it does.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::rt::{Read, ReadBuf, Write};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::DuplexStream;

use super::*;
use crate::base::clock::Clock;
use crate::net::authority_filter::AuthorityFilter;
use crate::net::send_limit::SendMonitor;
use crate::net::write_coalesce::CoalescingSocket;

/// Notes how much of its buffer HTTP/2 has lent to the last read.
struct Watched(CoalescingSocket<AuthorityFilter<DuplexStream>>, Arc<AtomicUsize>);

impl Read for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        self.1.store(buffer.remaining(), Ordering::Relaxed);
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Write for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[tokio::test]
async fn http_2_lends_its_whole_buffer_to_a_connection_that_rests_and_goes_on_afterwards() {
    const BUFFER_BYTES: usize = 8 << 10;
    let ((client, server), lent) = (tokio::io::duplex(1 << 20), Arc::<AtomicUsize>::default());
    let socket = CoalescingSocket::new(
        AuthorityFilter::new(server, Arc::default()),
        None,
        SendMonitor::default(),
        Clock::system(),
    );
    let socket = socket.resting(Rest::new(AuthorityFilter::is_between_frames));
    let echo = hyper::service::service_fn(async |request: Request<Incoming>| {
        Ok::<_, Infallible>(Response::new(request.into_body()))
    });
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    let mut serving = Box::pin(builder.serve_connection(Watched(socket.clone(), lent.clone()), echo));
    let serving = poll_fn(|cx| {
        let turn = serving.as_mut().poll(cx);
        assert!(!matches!(socket.drain(cx), Poll::Ready(Err(_))));
        turn
    });
    let calling = async {
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut calls, connection) = handshake.await.unwrap();
        let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
        for (message, rests) in [("before", true), ("afterwards", false)] {
            let request = Request::post("http://member/").body(Full::new(Bytes::from(message))).unwrap();
            let response = calls.send_request(request).await.unwrap().into_body();
            assert_eq!(response.collect().await.unwrap().to_bytes(), message);
            while rests && lent.load(Ordering::Relaxed) < BUFFER_BYTES {
                tokio::time::sleep(QUIET_MIN / 10).await;
            }
        }
    };
    tokio::select! {
        ended = serving => panic!("{ended:?}"),
        called = tokio::time::timeout(Duration::from_secs(60), calling) => called.expect("it rests"),
    }
}

/// A look at this second; what was read into the buffer by it.
fn look(rest: &mut Rest<bool>, is_between_frames: bool, second: u64, buffer: &mut [u8]) -> usize {
    let (mut buffer, now) = (ReadBuf::new(buffer), Duration::from_secs(second));
    let is_filled = rest.look(&is_between_frames, now, &mut Context::from_waker(Waker::noop()), &mut buffer.unfilled());
    assert_eq!(is_filled, !buffer.filled().is_empty());
    buffer.filled().len()
}

fn read(rest: &mut Rest<bool>, second: u64) {
    rest.note_read(Duration::from_secs(second), &mut Context::from_waker(Waker::noop()));
}

#[tokio::test]
async fn a_rest_fills_the_buffer_between_frames_only_and_gives_back_the_whole_pages_of_the_next_one() {
    let (mut rest, page_bytes) = (Rest::new(|is_between_frames| *is_between_frames), rustix::param::page_size());
    for (is_between_frames, room) in [(false, 100), (true, HEAD_BYTES - 1)] {
        read(&mut rest, 0);
        assert_eq!(look(&mut rest, is_between_frames, 1, &mut vec![1; room]), 0);
        assert!(!rest.is_due());
    }
    read(&mut rest, 2);
    assert_eq!(look(&mut rest, true, 3, &mut [1; 100]), 100);
    assert!(rest.is_due());
    let mut bytes = vec![1_u8; 4 * page_bytes];
    let page = bytes.as_ptr().addr().next_multiple_of(page_bytes) - bytes.as_ptr().addr() + page_bytes;
    assert_eq!(look(&mut rest, true, 3, &mut bytes[page - 5..page + page_bytes + 5]), 0);
    assert!(bytes.iter().enumerate().all(|(at, byte)| (*byte == 0) == (page..page + page_bytes).contains(&at)));
    assert!(!rest.is_due());
}

#[test]
fn any_room_is_filled_with_whole_frames() {
    for room in (HEAD_BYTES..20).chain(4090..4110).chain([8191, 8192, 8193, 40_000]) {
        let mut bytes = vec![1; room];
        let mut buffer = ReadBuf::new(&mut bytes);
        assert!(fill(&mut buffer.unfilled()));
        let mut frames = buffer.filled();
        assert_eq!(frames.len(), room);
        while let [0, a, b, UNKNOWN, 0, 0, 0, 0, 0, behind @ ..] = frames {
            frames = &behind[usize::from(u16::from_be_bytes([*a, *b]))..];
        }
        assert!(frames.is_empty(), "{room}");
    }
}

#[tokio::test]
async fn who_is_busy_or_rests_for_little_is_looked_at_ever_more_seldom() {
    let mut rest = Rest::new(|_| false);
    read(&mut rest, 0);
    for doublings in 1..=3 {
        read(&mut rest, 0);
        look(&mut rest, false, 0, &mut []);
        assert!(rest.quiet.is_some() && rest.doublings == doublings);
    }
    for doublings in 4..2 * DOUBLINGS_MAX {
        look(&mut rest, false, 100, &mut []);
        assert!(rest.quiet.is_none());
        read(&mut rest, 100 + u64::from(WORTH_SECONDS) - 1);
        assert_eq!(rest.doublings, doublings.min(DOUBLINGS_MAX));
    }
    look(&mut rest, false, 200, &mut []);
    read(&mut rest, 200 + u64::from(WORTH_SECONDS));
    assert_eq!(rest.doublings, 0);
}
