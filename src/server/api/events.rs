//! The body of `/debug/events`: the changes of the leader, the members and the alarms that this
//! member has seen since its start. With `--enable-ui`, a task compares these once per second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::escape;
use kelson_store::state::freeze;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use crate::autopilot::{self, MemberStatus};
use crate::raft::Node;

const INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 200;

/// The recent events of one member.
#[derive(Default)]
pub(crate) struct EventLog(Mutex<State>);

#[derive(Default)]
struct State {
    /// Newest first.
    events: VecDeque<Event>,
    /// The Unix time of the last response of each unreachable member, by its hexadecimal ID. It is
    /// `None` if the member has not responded since this one started.
    down_since: BTreeMap<String, Option<u64>>,
}

#[derive(Serialize)]
struct Event {
    unix_seconds: u64,
    revision: i64,
    text: String,
}

impl EventLog {
    /// Records events until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, node: Arc<Node>) -> ! {
        let mut previous = Observation {
            leader: None,
            alarms: BTreeSet::new(),
            is_frozen: false,
            is_replica: false,
            ..Observation::of(&node)
        };
        self.record(&node, &previous, vec!["This member started".to_owned()]);
        loop {
            let current = Observation::of(&node);
            self.record(&node, &current, current.changes_since(&previous));
            previous = current;
            tokio::time::sleep(node.meter().clock.until_next(INTERVAL)).await;
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let state = self.0.lock();
        json!({ "events": state.events, "down_since_unix_seconds": state.down_since })
    }

    fn record(&self, node: &Node, current: &Observation, texts: Vec<String>) {
        let now = node.meter().clock.unix_time();
        let revision = node.store().revision();
        let down_since = current.members.values().filter(|member| !member.is_reachable).map(|member| {
            let silence = node.peers().get(member.id).and_then(|peer| peer.time_since_response());
            (format!("{:x}", member.id), silence.map(|silence| now.saturating_sub(silence).as_secs()))
        });
        let down_since = down_since.collect();
        let mut state = self.0.lock();
        state.down_since = down_since;
        for text in texts {
            state.events.push_front(Event { unix_seconds: now.as_secs(), revision, text });
        }
        state.events.truncate(EVENTS_MAX);
    }
}

/// The facts whose changes are events.
struct Observation {
    /// The leader's ID and term.
    leader: Option<(u64, u64)>,
    members: BTreeMap<u64, MemberStatus>,
    /// The member ID and the name of each alarm other than a freeze.
    alarms: BTreeSet<(u64, &'static str)>,
    is_frozen: bool,
    is_replica: bool,
}

impl Observation {
    fn of(node: &Node) -> Self {
        let status = node.status();
        let (freezes, alarms): (Vec<_>, Vec<_>) =
            node.store().alarms().into_iter().partition(|alarm| freeze::owner(alarm).is_some());
        Self {
            leader: status.leader.map(|id| (id, status.term)),
            members: autopilot::status(node).members.into_iter().map(|member| (member.id, member)).collect(),
            alarms: alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm().as_str_name())).collect(),
            is_frozen: !freezes.is_empty(),
            is_replica: node.store().is_replica(),
        }
    }

    fn name(&self, id: u64) -> String {
        let named = self.members.get(&id).filter(|member| !member.name.is_empty());
        named.map_or_else(|| format!("{id:x}"), |member| escape::name(&member.name))
    }

    fn changes_since(&self, previous: &Self) -> Vec<String> {
        let mut texts = Vec::new();
        for id in previous.members.keys().filter(|id| !self.members.contains_key(id)) {
            texts.push(format!("Member {} was removed", previous.name(*id)));
        }
        for (id, member) in &self.members {
            let name = self.name(*id);
            let role = member.role.as_str();
            let Some(earlier) = previous.members.get(id) else {
                texts.push(format!("Member {name} was added with the role {role}"));
                continue;
            };
            if earlier.role != member.role {
                texts.push(format!("Member {name} changed from {} to {role}", earlier.role.as_str()));
            }
            if earlier.is_reachable != member.is_reachable {
                let state = if member.is_reachable { "reachable" } else { "unreachable" };
                texts.push(format!("Member {name} became {state}"));
            }
        }
        if self.leader != previous.leader {
            texts.push(match self.leader {
                Some((id, term)) => format!("Member {} is the leader in term {term}", self.name(id)),
                None => "This member lost its leader".to_owned(),
            });
        }
        for (id, alarm) in self.alarms.difference(&previous.alarms) {
            texts.push(format!("Alarm {alarm} is active on {}", self.name(*id)));
        }
        for (id, alarm) in previous.alarms.difference(&self.alarms) {
            texts.push(format!("Alarm {alarm} was cleared on {}", previous.name(*id)));
        }
        let migration = [
            (self.is_frozen && !previous.is_frozen, "A migration froze this cluster; its data is intact"),
            (self.is_replica && !previous.is_replica, "This cluster became the read-only replica of a migration"),
            (!self.is_replica && previous.is_replica, "This cluster is no longer a replica"),
            (!self.is_frozen && previous.is_frozen, "The freeze of a migration was lifted"),
        ];
        texts.extend(migration.into_iter().filter(|(has_happened, _)| *has_happened).map(|(_, text)| text.to_owned()));
        texts
    }
}
