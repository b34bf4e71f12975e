//! Sorts the messages of a watch stream by watch, for the transport.

use std::collections::BTreeMap;

use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::Event;

#[derive(Default)]
pub struct Inbox {
    /// The merged messages of each open watch.
    open: BTreeMap<i64, pb::WatchResponse>,
    /// The revision of each watch's last periodic progress notification.
    notified: BTreeMap<i64, i64>,
}

impl Inbox {
    /// Moves a message's events to their watch. Fails if the message breaks the watch protocol.
    pub fn receive(&mut self, message: &mut pb::WatchResponse) -> Result<(), String> {
        let watch_id = message.watch_id;
        if message.created && !message.canceled {
            self.open.insert(watch_id, pb::WatchResponse { watch_id, ..Default::default() });
        } else if !message.created && (message.canceled || !message.events.is_empty()) {
            let merged = self
                .open
                .get_mut(&watch_id)
                .ok_or_else(|| format!("a message for watch {watch_id}, which is not open"))?;
            let revision = |event: Option<&Event>| Some(event?.kv.as_ref()?.mod_revision);
            let last = revision(merged.events.last());
            if !merged.fragment && last.is_some() && last == revision(message.events.first()) {
                return Err(format!("one revision in two responses for watch {watch_id}"));
            }
            if revision(message.events.first()).is_some_and(|first| Some(&first) <= self.notified.get(&watch_id)) {
                return Err(format!("an event for watch {watch_id} after the progress notification for its revision"));
            }
            let mut events = std::mem::take(&mut merged.events);
            events.append(&mut message.events);
            *merged = pb::WatchResponse { events, ..message.clone() };
        } else if !message.created {
            self.notified.insert(watch_id, message.header.unwrap_or_default().revision);
        }
        Ok(())
    }

    pub fn is_canceled(&self, watch_id: i64) -> bool {
        self.open.get(&watch_id).is_some_and(|merged| merged.canceled)
    }

    /// Returns a watch's last message, with all events since the previous call.
    pub fn take(&mut self, watch_id: i64) -> pb::WatchResponse {
        self.open.insert(watch_id, pb::WatchResponse { watch_id, ..Default::default() }).unwrap_or_default()
    }

    /// Returns a watch's last message without events. Any later one is an error.
    pub fn close(&mut self, watch_id: i64) -> pb::WatchResponse {
        pb::WatchResponse { events: Vec::new(), ..self.open.remove(&watch_id).unwrap_or_default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_split_revisions_and_events_of_closed_watches() {
        let events = vec![Event { kv: Some(Default::default()), ..Default::default() }];
        let part = |fragment| pb::WatchResponse { events: events.clone(), fragment, ..Default::default() };
        let mut inbox = Inbox::default();
        inbox.receive(&mut pb::WatchResponse { created: true, ..Default::default() }).unwrap();
        assert_eq!([true, false, false].map(|flag| inbox.receive(&mut part(flag)).is_ok()), [true, true, false]);
        assert_eq!(inbox.take(0).events.len(), 2);
        inbox.close(0);
        assert!(inbox.receive(&mut part(false)).is_err());
    }
}
