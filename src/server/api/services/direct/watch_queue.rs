//! The responses of a direct watch that its caller has not read. It replaces HTTP/2's flow control.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::Stream;
use kelson_base::proto::etcdserverpb as pb;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

/// The size of the queued responses, as in a client's stream window. Later events stay in the
/// member's history. A larger response is queued alone.
const QUEUED_BYTES_MAX: usize = 256 << 10;

type Item = Result<pb::WatchResponse, Status>;

/// The member's end.
pub(crate) struct WatchSender {
    queue: mpsc::UnboundedSender<(Item, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
}

/// The caller's end.
pub(crate) struct WatchReceiver(mpsc::UnboundedReceiver<(Item, OwnedSemaphorePermit)>);

/// Creates an empty queue.
pub(crate) fn new() -> (WatchSender, WatchReceiver) {
    #[expect(clippy::disallowed_methods, reason = "the semaphore bounds the queue")]
    let (queue, receiver) = mpsc::unbounded_channel();
    (WatchSender { queue, free_bytes: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)) }, WatchReceiver(receiver))
}

impl WatchSender {
    /// Waits for space and queues `item`, unless the receiver is gone.
    pub(crate) async fn send(&self, item: Item) {
        let bytes = item.as_ref().map_or(0, Message::encoded_len).min(QUEUED_BYTES_MAX);
        let permit = self.free_bytes.clone().acquire_many_owned(bytes as u32).await.expect("it is never closed");
        drop(self.queue.send((item, permit)));
    }

    /// Waits until the receiver is gone.
    pub(crate) async fn closed(&self) {
        self.queue.closed().await;
    }
}

impl Stream for WatchReceiver {
    type Item = Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        self.0.poll_recv(cx).map(|next| next.map(|(item, _)| item))
    }
}
