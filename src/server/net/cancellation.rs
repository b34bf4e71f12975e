//! Detects connections and calls that the client has given up, so that `listener` can drop them
//! before they cost any work.

use std::os::fd::AsFd;
use std::task::Poll;

use kelson_base::os;
use rustix::net::{RecvFlags, recv};

use super::authority_filter::PREFACE;
use super::socket::AcceptedSocket;

/// Returns true for a plaintext HTTP/2 connection that the client closed while it was in the listen
/// backlog. `h2` would parse all its requests, only to cancel them at the end of the input.
///
/// An HTTP/1 client may shut down its write side and still expect a response. A TLS client cannot
/// send requests before it is accepted.
pub(crate) fn is_abandoned(socket: &AcceptedSocket) -> bool {
    let socket = match socket {
        AcceptedSocket::Tcp(stream, _) => stream.as_fd(),
        AcceptedSocket::Unix(stream) => stream.as_fd(),
    };
    let mut start = [0; PREFACE.len()];
    // After an error the connection is served as usual, which reports it.
    os::net::is_closed_by_peer(socket)
        && recv(socket, &mut start, RecvFlags::PEEK | RecvFlags::DONTWAIT).is_ok()
        && start == *PREFACE
}

/// Yields once if `may_be_reset`. `hyper` checks a stream for a reset only when its call is
/// pending, and by then a put has been proposed. Yielding first lets it drop the call unstarted.
pub(crate) fn check_reset(mut may_be_reset: bool) -> impl Future<Output = ()> {
    std::future::poll_fn(move |cx| {
        if !std::mem::take(&mut may_be_reset) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}
