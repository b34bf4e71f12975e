//! Watch stream client for the differential tests. It records each watcher's events and checks the
//! guarantees that any server must provide:
//!
//! - Events arrive in revision order.
//! - A revision is never split across responses, except into fragments.
//! - A watcher receives nothing before its creation is confirmed.
//! - No event follows a progress notification that covers its revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, Duplex};
use super::session::STREAM_TIMEOUT;

/// Retry interval for progress requests, which etcd drops while a watcher is unsynced.
const PROGRESS_RETRY: Duration = Duration::from_millis(5);
/// The watch ID of responses that apply to the entire stream.
const NO_WATCHER: i64 = -1;

/// A watch stream and the state of its watchers.
pub struct WatchStream {
    duplex: Duplex,
    active: BTreeSet<i64>,
    /// The watchers that asked for progress notifications, which may come at any time.
    notified: BTreeSet<i64>,
    /// Events and cancellations that each watcher has received since the last sync.
    received: BTreeMap<i64, Vec<Value>>,
    /// The revision up to which each watcher is complete, according to events and progress
    /// responses.
    newest: BTreeMap<i64, i64>,
    /// Revision of the latest progress response. Reset when a watcher is created.
    progress: i64,
    /// Watchers whose last response was a fragment, so the next may continue the same revision.
    in_fragments: BTreeSet<i64>,
    violations: Vec<String>,
    /// Set when the stream has ended.
    ended: Option<Value>,
}

enum Response {
    Created(Value),
    Canceled(i64),
    Progress(i64),
    Events,
    Ended,
}

impl WatchStream {
    /// Opens the stream. The server sends nothing until the first request.
    pub fn open(client: &Client) -> Self {
        Self {
            duplex: client.duplex("Watch/Watch"),
            active: BTreeSet::new(),
            notified: BTreeSet::new(),
            received: BTreeMap::new(),
            newest: BTreeMap::new(),
            progress: 0,
            in_fragments: BTreeSet::new(),
            violations: Vec::new(),
            ended: None,
        }
    }

    /// Sends a `WatchCreateRequest` and waits for its response.
    pub async fn create(&mut self, message: &Value) -> Value {
        self.duplex.send(&json!({"create_request": message})).await;
        let created = async {
            loop {
                match self.next().await {
                    Response::Created(created) => {
                        if message["progress_notify"] == true && created["canceled"] != true {
                            self.notified.insert(created["watch_id"].as_i64().unwrap_or(0));
                        }
                        return created;
                    }
                    Response::Ended => return json!({"ended": self.ended}),
                    _ => {}
                }
            }
        };
        let timeout = json!({"timeout": "the watcher's creation was not answered"});
        tokio::time::timeout(STREAM_TIMEOUT, created).await.unwrap_or(timeout)
    }

    /// Cancels a watcher and, if it exists, waits for the response.
    pub async fn cancel(&mut self, watch_id: i64) -> Value {
        let message = if watch_id == 0 { json!({}) } else { json!({"watch_id": watch_id}) };
        self.duplex.send(&json!({"cancel_request": message})).await;
        if !self.active.contains(&watch_id) {
            return json!("no answer expected");
        }
        let canceled = async {
            loop {
                match self.next().await {
                    Response::Canceled(id) if id == watch_id => return json!("canceled"),
                    Response::Ended => return json!({"ended": self.ended}),
                    _ => {}
                }
            }
        };
        let timeout = json!({"timeout": "the cancellation was not answered"});
        tokio::time::timeout(STREAM_TIMEOUT, canceled).await.unwrap_or(timeout)
    }

    /// Requests progress until it reaches `revision`, then returns everything received since the
    /// last sync.
    pub async fn sync(&mut self, revision: i64) -> Value {
        let synced = tokio::time::timeout(STREAM_TIMEOUT, self.wait_progress(revision)).await.is_ok();
        let received = std::mem::take(&mut self.received);
        let received: BTreeMap<String, Vec<Value>> =
            received.into_iter().map(|(id, list)| (id.to_string(), list)).collect();
        let mut answer = json!({"received": received});
        if !synced {
            answer["timeout"] = json!(format!("no progress up to {revision}"));
        }
        if !self.violations.is_empty() {
            answer["violations"] = json!(std::mem::take(&mut self.violations));
        }
        if let Some(ended) = &self.ended {
            answer["ended"] = ended.clone();
        }
        answer
    }

    async fn wait_progress(&mut self, revision: i64) {
        while self.ended.is_none() && !self.active.is_empty() && self.progress < revision {
            self.duplex.send(&json!({"progress_request": {}})).await;
            let answered = async {
                while !self.active.is_empty() {
                    if matches!(self.next().await, Response::Progress(at) if at >= revision) {
                        break;
                    }
                    if self.ended.is_some() {
                        break;
                    }
                }
            };
            // On timeout, assume that the request was dropped and send another.
            tokio::time::timeout(PROGRESS_RETRY, answered).await.unwrap_or(());
        }
    }

    async fn next(&mut self) -> Response {
        if self.ended.is_some() {
            return Response::Ended;
        }
        match self.duplex.next().await {
            Ok(message) => self.take(message),
            Err(error) => {
                self.ended = Some(error);
                Response::Ended
            }
        }
    }

    fn take(&mut self, message: Value) -> Response {
        let flag = |name: &str| message[name] == true;
        let watch_id = message["watch_id"].as_i64().unwrap_or(0);
        let header = message["header"]["revision"].as_i64().unwrap_or(0);
        if flag("created") {
            if !flag("canceled") {
                self.active.insert(watch_id);
                self.newest.remove(&watch_id);
                self.progress = 0;
            }
            return Response::Created(message);
        }
        if flag("canceled") {
            if !self.active.remove(&watch_id) {
                self.violations.push(format!("a watcher that does not exist was canceled: {message}"));
            }
            self.notified.remove(&watch_id);
            self.received.entry(watch_id).or_default().push(message);
            return Response::Canceled(watch_id);
        }
        if message.get("events").is_none() {
            if self.notified.contains(&watch_id) {
                let newest = self.newest.entry(watch_id).or_default();
                *newest = (*newest).max(header);
                return Response::Events;
            }
            if watch_id != NO_WATCHER {
                self.violations.push(format!("neither events nor an answer: {message}"));
            }
            self.progress = self.progress.max(header);
            for watcher in &self.active {
                let newest = self.newest.entry(*watcher).or_default();
                *newest = (*newest).max(header);
            }
            return Response::Progress(header);
        }
        self.events(watch_id, header, message);
        Response::Events
    }

    fn events(&mut self, watch_id: i64, header: i64, message: Value) {
        if !self.active.contains(&watch_id) {
            self.violations.push(format!("events for a watcher that does not exist: {message}"));
        }
        let mut newest = self.newest.get(&watch_id).copied().unwrap_or(0);
        let goes_on = self.in_fragments.remove(&watch_id);
        if message["fragment"] == true {
            self.in_fragments.insert(watch_id);
        }
        for (index, event) in message["events"].as_array().into_iter().flatten().enumerate() {
            let revision = event["kv"]["mod_revision"].as_i64().unwrap_or(0);
            if revision < newest || (index == 0 && !goes_on && revision == newest) {
                self.violations
                    .push(format!("revision {revision} comes after {newest} or its progress, or is split: {message}"));
            }
            newest = newest.max(revision);
            self.received.entry(watch_id).or_default().push(event.clone());
        }
        if header < newest {
            self.violations.push(format!("the header is older than the events: {message}"));
        }
        self.newest.insert(watch_id, newest);
    }
}
