//! Runs a member's start or shutdown on a temporary thread, so that neither the work nor its
//! cancellation blocks the executor of a host program. Called by [`Server`](super::Server).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kelson_base::member_scope::{self, Host, MemberScope};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::Dispatch;

/// The longest wait for cancelled work, which may hold the same directory or ports.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// For each cancelled request, a token that fires when its thread has cleaned up.
static CANCELLED: Mutex<Vec<CancellationToken>> = Mutex::new(Vec::new());

/// The kind of work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waits for cancelled work first.
    Start,
    /// Has no I/O driver, so that it needs no file descriptor.
    Shutdown,
}

/// The host's side of the thread. Dropping it before it has taken the output cancels the work.
struct Request<T> {
    host: Arc<Host>,

    /// An output that the host does not take is dropped by the thread, because that may block.
    output: Arc<Mutex<Option<T>>>,
    is_complete: bool,
    dropped: CancellationToken,
    cleaned_up: CancellationToken,
}

impl<T> Drop for Request<T> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.host.has_cancelled.store(true, Ordering::Relaxed);
            let mut cancelled = CANCELLED.lock();
            cancelled.retain(|cleaned_up| !cleaned_up.is_cancelled());
            cancelled.push(self.cleaned_up.clone());
        }
        self.dropped.cancel();
    }
}

/// Runs `work`, which logs to `log`. The binary runs it in place.
///
/// # Errors
/// Fails if the thread or its runtime cannot be created, or if `work` panics.
pub(super) async fn run<T: Send + 'static>(
    phase: Phase,
    log: Option<Dispatch>,
    work: BoxFuture<'static, T>,
) -> io::Result<T> {
    if member_scope::is_process_claimed() {
        return Ok(work.await);
    }
    let earlier = if phase == Phase::Start { CANCELLED.lock().clone() } else { Vec::new() };
    let host = Arc::new(Host { log, has_cancelled: false.into() });
    let (output, dropped, cleaned_up) = Default::default();
    let mut request = Request { host: host.clone(), output, is_complete: false, dropped, cleaned_up };
    let (output, dropped, cleaned_up) =
        (request.output.clone(), request.dropped.clone(), request.cleaned_up.clone().drop_guard());
    let (sender, finished) = oneshot::channel();
    let thread = move || {
        let _cleaned_up = cleaned_up;
        let mut builder = tokio::runtime::Builder::new_current_thread();
        if phase == Phase::Start {
            builder.enable_io();
        }
        let runtime = match builder.enable_time().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(error))),
        };
        runtime.block_on(dropped.run_until_cancelled(async {
            let earlier = join_all(earlier.iter().map(CancellationToken::cancelled));
            if tokio::time::timeout(CLEANUP_TIMEOUT, earlier).await.is_err() {
                tracing::warn!("a cancelled start or shutdown has not finished; starting anyway");
            }
            let result = work.await;
            *output.lock() = Some(result);
            drop(sender.send(Ok(())));
            dropped.cancelled().await;
        }));
        drop(output.lock().take());
        // Dropping the runtime waits for blocking jobs, such as a cancelled recovery.
    };
    MemberScope::for_host(host).enter(|| member_scope::spawn_thread("lifecycle", thread))?;
    finished.await.map_err(|_| io::Error::other("the member's lifecycle thread panicked"))??;
    request.is_complete = true;
    Ok(request.output.lock().take().expect("the thread has stored the output"))
}
