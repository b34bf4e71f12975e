//! Opens the index at a start, and streams its entry blocks to the thread that loads the keys.
//!
//! The blocks repeat a key for each of its versions, so together they can be several times as large
//! as the key index. Only a short queue of them is in memory at a time.

use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{io, mem, thread};

use bytes::Bytes;

use super::entries::{self, OpenIndex};
use crate::base::member_scope;
use crate::proto::Revision;
use crate::storage::backend::open;
use crate::storage::data_file::EntryBlocks;

const CHUNK_BYTES: usize = 128 << 10;
const QUEUED_CHUNKS_MAX: usize = 4;
const FULL_QUEUE_DELAY: Duration = Duration::from_millis(2);

/// Consecutive entry blocks. An empty chunk ends the stream.
type Chunk = Vec<(Revision, Bytes)>;

/// Opens and verifies the index while `load` consumes its blocks. If that fails, the blocks end
/// early and the index thread replaces it later. Blocks.
///
/// # Errors
/// Fails if a thread cannot be spawned.
pub fn open_while<T>(
    options: &open::Options,
    load: impl FnOnce(EntryBlocks) -> T,
) -> io::Result<(Option<OpenIndex>, T)> {
    let (sender, chunks) = sync_channel::<Chunk>(QUEUED_CHUNKS_MAX);
    let read = member_scope::inherit(move || {
        let index = open_and_send(options, sender.clone());
        // A hung backend never drops its sender.
        send(&sender, Chunk::new());
        index
    });
    thread::scope(|scope| {
        let reader = thread::Builder::new().name("index".to_owned()).spawn_scoped(scope, read)?;
        let loaded = load(EntryBlocks::from_stream(chunks.into_iter().take_while(|chunk| !chunk.is_empty()).flatten()));
        Ok((reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), loaded))
    })
}

fn open_and_send(options: &open::Options, chunks: SyncSender<Chunk>) -> Option<OpenIndex> {
    let (sender, receiver) = sync_channel(1);
    let opened = open::open(options.clone(), move |backend| {
        let mut chunk = Chunk::new();
        let mut bytes = 0;
        let checksums = entries::scan(backend, |first, block| {
            chunk.push((first, Bytes::copy_from_slice(block)));
            bytes += block.len();
            if bytes >= CHUNK_BYTES {
                send(&chunks, mem::take(&mut chunk));
                bytes = 0;
            }
        });
        send(&chunks, chunk);
        sender.send(checksums.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
    });
    let open::OpenedBackend { backend, is_replaced } = opened
        .inspect_err(|error| tracing::warn!(%error, "cannot open the index; reading the data files instead"))
        .ok()?;
    Some(OpenIndex { backend, checksums: receiver.try_recv().ok().filter(|_| !is_replaced).unwrap_or_default() })
}

/// Queues `chunk`, unless the load has ended. It polls, because a blocked thread would pass for a
/// hung backend.
fn send(chunks: &SyncSender<Chunk>, mut chunk: Chunk) {
    while let Err(TrySendError::Full(rejected)) = chunks.try_send(chunk) {
        chunk = rejected;
        thread::sleep(FULL_QUEUE_DELAY);
    }
}
