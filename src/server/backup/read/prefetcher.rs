//! Downloads small objects in parallel, ahead of the one thread that reads them in order.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};

use parking_lot::Mutex;

use crate::backup::store::ObjectInfo;

/// The most requests in flight.
const THREADS_MAX: usize = 32;
/// No more objects are requested while the unread ones take this many bytes.
const WINDOW_BYTES: u64 = 16 << 20;
/// The most unread objects, which bounds the waste if the reader stops early.
const WINDOW_OBJECTS: usize = 1024;

/// Downloads one object.
pub(super) type Get = Arc<dyn Fn(&str) -> io::Result<Vec<u8>> + Send + Sync>;

struct Request {
    name: String,
    response: SyncSender<io::Result<Vec<u8>>>,
}

struct Requested {
    bytes: u64,
    response: Receiver<io::Result<Vec<u8>>>,
}

/// Prefetches one list of objects. After a drop, each thread exits once its request has finished.
pub(super) struct Prefetcher {
    /// The position of each object in the list.
    positions: BTreeMap<String, usize>,
    /// The position of the first object in `requested`.
    position: usize,
    requested: VecDeque<Requested>,
    waiting: VecDeque<ObjectInfo>,
    sender: SyncSender<Request>,
    /// The threads hold weak references.
    _receiver: Arc<Mutex<Receiver<Request>>>,
}

impl Prefetcher {
    /// Starts to download `objects`. Returns `None` if there are none, or if no thread can start.
    pub(crate) fn start(objects: Vec<ObjectInfo>, get: &Get) -> Option<Self> {
        let (sender, receiver) = mpsc::sync_channel::<Request>(WINDOW_OBJECTS);
        let receiver = Arc::new(Mutex::new(receiver));
        let spawn = |_| {
            let receiver = Arc::downgrade(&receiver);
            let get = get.clone();
            let work = move || {
                while let Some(request) = receiver.upgrade().and_then(|receiver| receiver.lock().recv().ok()) {
                    // The reader may have skipped the object.
                    drop(request.response.send(get(&request.name)));
                }
            };
            std::thread::Builder::new().name("prefetch".to_owned()).spawn(work).ok()
        };
        if (0..objects.len().min(THREADS_MAX)).filter_map(spawn).count() == 0 {
            return None;
        }
        let mut prefetcher = Self {
            positions: objects.iter().map(|object| object.name.clone()).zip(0..).collect(),
            position: 0,
            requested: VecDeque::new(),
            waiting: objects.into(),
            sender,
            _receiver: receiver,
        };
        prefetcher.fill_window();
        Some(prefetcher)
    }

    /// Waits for an object, and discards those before it. Returns `None` if the caller has to
    /// download it.
    pub(crate) fn take(&mut self, name: &str) -> Option<io::Result<Vec<u8>>> {
        let skipped = self.positions.get(name)?.checked_sub(self.position)?;
        let skipped_requests = skipped.min(self.requested.len());
        self.requested.drain(..skipped_requests);
        self.waiting.drain(..skipped - skipped_requests);
        self.position += skipped + 1;
        self.fill_window();
        self.requested.pop_front()?.response.recv().ok()
    }

    fn fill_window(&mut self) {
        let mut unread_bytes: u64 = self.requested.iter().map(|requested| requested.bytes).sum();
        while unread_bytes < WINDOW_BYTES
            && self.requested.len() < WINDOW_OBJECTS
            && let Some(ObjectInfo { name, bytes }) = self.waiting.pop_front()
        {
            let (sender, response) = mpsc::sync_channel(1);
            // If skipped objects fill the queue, `take` finds the response channel closed.
            drop(self.sender.try_send(Request { name, response: sender }));
            self.requested.push_back(Requested { bytes, response });
            unread_bytes += bytes;
        }
    }
}
