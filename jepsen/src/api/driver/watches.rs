//! The driver's watch streams: it creates several watches on one stream, with writes in between,
//! and then reads and cancels them.

use super::{Driver, Outcome, ROOT, Record, Request, Response, Stream, pb};

/// The numbers of further watches on a stream.
const ADDED: [usize; 12] = [0, 0, 0, 0, 1, 1, 1, 2, 2, 3, 5, 16];

impl Driver {
    /// Runs one stream, which stays open for about `watched` other requests.
    pub(super) async fn watch(&mut self, user: &str, first: pb::WatchCreateRequest, watched: usize) -> Option<()> {
        if self.skips_watches() {
            return Some(());
        }
        let user = self.log_in(user).await?;
        let (record, mut stream) = self.call(user, Request::WatchCreate(first.clone()), self.timeout()).await;
        let mut open = Vec::from_iter(created(first.clone(), &record.outcome));
        self.commit(vec![record])?;
        // A late compaction or permission change would race with the delivery of events.
        let is_certain = self.unrevisioned_writes() == 0;
        if is_certain && watched > 0 && !self.skips_watches() && !open.is_empty() {
            for _ in 0..self.generator.random().pick(&ADDED) {
                self.watched_requests(1).await?;
                let create = self.generator.added_watch(&first);
                let outcome = self.continue_stream(user, &mut stream, Request::WatchAdd(create.clone())).await?;
                open.extend(created(create, &outcome));
            }
            if open.len() > 1 && self.generator.random().percent(50) {
                // The other watches must not be affected.
                let create = open.remove(self.generator.random().below(open.len()));
                if create.start_revision < self.checker.model().store.compacted {
                    self.continue_stream(user, &mut stream, Request::WatchEvents(create.clone())).await?;
                }
                self.continue_stream(user, &mut stream, cancel(&create)).await?;
            }
            self.watched_requests(watched).await?;
        }
        // Compacted and future watches go first, because they block progress notifications.
        let (compacted, revision) = (self.checker.model().store.compacted, self.checker.model().store.revision());
        open.sort_by_key(|create| (compacted..=revision).contains(&create.start_revision));
        for create in open {
            if create.start_revision <= revision && !self.skips_watches() {
                self.continue_stream(user, &mut stream, Request::WatchEvents(create.clone())).await?;
            }
            if is_certain && !self.skips_watches() {
                self.continue_stream(user, &mut stream, cancel(&create)).await?;
            }
        }
        Some(())
    }

    /// Opens the watches on one stream, sends the requests, and reads each watch. Auth must be off.
    pub(super) async fn watch_all(&mut self, watches: &[pb::WatchCreateRequest], requests: Vec<Request>) -> Option<()> {
        let (record, mut stream) = self.call("", Request::WatchCreate(watches[0].clone()), self.timeout()).await;
        let twin = created(watches[0].clone(), &record.outcome);
        self.commit(vec![record])?;
        let mut open = Vec::new();
        if let Some(twin) = twin.filter(|_| !self.skips_watches()) {
            for create in watches {
                let outcome = self.continue_stream("", &mut stream, Request::WatchAdd(create.clone())).await?;
                open.extend(created(create.clone(), &outcome));
            }
            // The other watches of the same range must continue.
            self.continue_stream("", &mut stream, cancel(&twin)).await?;
        }
        self.send_all(requests).await?;
        for create in open {
            if create.start_revision <= self.checker.model().store.revision() && !self.skips_watches() {
                self.continue_stream("", &mut stream, Request::WatchEvents(create)).await?;
            }
        }
        Some(())
    }

    async fn watched_requests(&mut self, count: usize) -> Option<()> {
        for _ in 0..count {
            let request = self.generator.watched(self.checker.model());
            self.send(ROOT, request).await?;
        }
        Some(())
    }

    /// Records the next outcome of an open stream.
    pub(super) async fn continue_stream(
        &mut self,
        user: &str,
        stream: &mut Stream,
        request: Request,
    ) -> Option<Outcome> {
        let start = self.now();
        let outcome = stream.outcome(&request, self.checker.model().store.revision(), self.timeout()).await;
        self.commit(vec![Record { start, ..self.record(user, request, outcome.clone()) }])?;
        Some(outcome)
    }
}

/// Completes an accepted request with the ID and the start revision that the server chose.
fn created(create: pb::WatchCreateRequest, outcome: &Outcome) -> Option<pb::WatchCreateRequest> {
    let Outcome::Ok(response @ (Response::WatchCreate(watch) | Response::WatchAdd(watch))) = outcome else {
        return None;
    };
    let start_revision = if create.start_revision == 0 { response.revision() + 1 } else { create.start_revision };
    Some(pb::WatchCreateRequest { start_revision, watch_id: watch.watch_id, ..create })
}

fn cancel(create: &pb::WatchCreateRequest) -> Request {
    Request::WatchCancel(pb::WatchCancelRequest { watch_id: create.watch_id })
}
