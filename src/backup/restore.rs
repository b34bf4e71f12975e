//! Makes the state at a point in time: the best base before it, and the entries up to there. Called by the program's
//! `backup` commands; everything blocks.

use std::io;

use super::catalog::{At, Base, Catalogue, Plan, Segment};
use super::segment::{self, Record};
use super::store::Depot;
use super::timestamp;
use crate::backup::source::{Instant, Past};

/// The state at a point in time.
pub struct Rewound {
    /// It.
    pub past: Past,
    /// In which timeline.
    pub timeline: String,
    /// From what it was made.
    pub base: Base,
    /// When the cluster was known to be so, in milliseconds since 1970.
    pub unix_millis: u64,
    /// What was damaged on the way, and made up for by something else.
    pub damage: Vec<String>,
}

/// Makes the state at `at`.
///
/// # Errors
/// What is missing or damaged, and what can be had instead.
pub fn rewind(depot: &dyn Depot, catalogue: &Catalogue, at: At) -> Result<Rewound, String> {
    let Plan { timeline, bases, segments } = catalogue.plan(at)?;
    let (mut damage, mut dead_end) = (Vec::new(), None);
    let mut reached = 0;
    for base in bases {
        // From an older state one comes no further.
        if dead_end.is_some() && base.index <= reached {
            continue;
        }
        match open(depot, &base) {
            Ok(past) => {
                let unix_millis = base.unix_millis;
                let mut rewound = Rewound { past, timeline: timeline.clone(), base, unix_millis, damage };
                match rewound.go_on(depot, &segments, at) {
                    Ok(()) => return Ok(rewound),
                    Err(reason) => {
                        reached = reached.max(rewound.past.index());
                        damage = rewound.damage;
                        dead_end.get_or_insert(reason);
                    }
                }
            }
            Err(error) => damage.push(format!("{}: {error}", base.name)),
        }
    }
    Err(dead_end.unwrap_or_else(|| format!("no state is whole from which to begin: {}", damage.join("; "))))
}

/// What [`compare`] found to be the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compared {
    /// The older state.
    pub from: Base,
    /// The newer one, that the entries between led to.
    pub to: Base,
}

/// Makes the last state of a timeline from the one before it and the entries between, and compares the two; `None` when there
/// is only one.
///
/// # Errors
/// When they differ, or something is missing or damaged.
pub fn compare(depot: &dyn Depot, catalogue: &Catalogue) -> Result<Option<Compared>, String> {
    let mut older = catalogue.clone();
    let Some(to) = older.timelines.last_mut().filter(|last| last.bases.len() > 1).and_then(|last| last.bases.pop())
    else {
        return Ok(None);
    };
    let made = rewind(depot, &older, At::Entry(to.index))?;
    let kept = open(depot, &to).map_err(|error| format!("{}: {error}", to.name))?;
    let hash = |past: &Past| past.store().hash_kv(0).map_err(|error| error.to_string());
    let (made_hash, kept_hash) = (hash(&made.past)?, hash(&kept)?);
    if made_hash != kept_hash {
        return Err(format!("{} leads to {made_hash:?}, but {} holds {kept_hash:?}", made.base.name, to.name));
    }
    if made.past.store().meta() != kept.store().meta() {
        return Err(format!("{} does not lead to the leases, alarms, users and roles in {}", made.base.name, to.name));
    }
    Ok(Some(Compared { from: made.base, to }))
}

fn open(depot: &dyn Depot, base: &Base) -> io::Result<Past> {
    let file = depot.fetch(&base.name)?;
    let past = Past::open(&*depot.disk(), &file.path)?;
    if (past.index(), past.store().revision()) != (base.index, base.revision) {
        let found = format!("it holds revision {}, entry {}", past.store().revision(), past.index());
        return Err(io::Error::new(io::ErrorKind::InvalidData, found));
    }
    Ok(past)
}

impl Rewound {
    fn go_on(&mut self, depot: &dyn Depot, segments: &[Segment], at: At) -> Result<(), String> {
        let mut is_there = self.is_at(at);
        for segment in segments {
            if is_there {
                break;
            }
            if segment.last <= self.past.index() {
                continue;
            }
            if segment.first > self.past.index() + 1 {
                let missing = format!("entries {} to {} are missing", self.past.index() + 1, segment.first - 1);
                return Err(self.ends_early(&missing));
            }
            let records = depot.get(&segment.name).map_err(|error| error.to_string()).and_then(segment::decode);
            match records {
                Ok(records) => {
                    let followed = self.follow(records, at, segment.unix_millis);
                    is_there = followed.map_err(|error| format!("{}: {error}", segment.name))?;
                }
                // Another leader may have kept the same entries.
                Err(error) => self.damage.push(format!("{}: {error}", segment.name)),
            }
        }
        let is_lost = segments.iter().any(|segment| segment.last > self.past.index());
        match at {
            _ if is_there => Ok(()),
            _ if is_lost => Err(self.ends_early("what follows is damaged")),
            At::Revision(_) | At::Entry(_) => Err(self.ends_early("nothing follows")),
            At::Newest | At::Time(_) => Ok(()),
        }
    }

    fn is_at(&self, at: At) -> bool {
        match at {
            At::Newest | At::Time(_) => false,
            At::Revision(revision) => self.past.store().revision() >= revision,
            At::Entry(index) => self.past.index() >= index,
        }
    }

    fn ends_early(&self, reason: &str) -> String {
        let revision = self.past.store().revision();
        let damage: String = self.damage.iter().map(|damage| format!(" ({damage})")).collect();
        format!(
            "{} leads only to revision {revision}, of {}: {reason}{damage}; --at {revision} gives that",
            self.base.name,
            timestamp::format(self.unix_millis)
        )
    }

    /// Applies what is new in a segment, as far as it is wanted; whether that was all. `until` is when it ends, in milliseconds since
    /// 1970.
    fn follow(&mut self, records: Vec<Record>, at: At, until: u64) -> Result<bool, String> {
        let (mut index_max, mut revision_max) = (u64::MAX, i64::MAX);
        match at {
            At::Newest => {}
            At::Revision(revision) => revision_max = revision,
            At::Entry(index) => index_max = index,
            At::Time(millis) if until <= millis => {}
            At::Time(millis) => {
                // A clock that went back was wrong.
                let known = self.unix_millis..=millis;
                let before = records.iter().filter_map(|record| match record {
                    Record::Instant(instant) if known.contains(&instant.unix_millis) => Some(instant.index),
                    Record::Instant(_) | Record::Entry(_) => None,
                });
                index_max = before.max().unwrap_or(0);
            }
        }
        for record in records {
            match record {
                Record::Entry(entry) if entry.index <= self.past.index() => {}
                Record::Entry(entry) if entry.index > index_max => return Ok(true),
                Record::Entry(entry) => {
                    if self.past.apply(entry, revision_max).map_err(|error| error.to_string())? {
                        return Ok(true);
                    }
                }
                Record::Instant(Instant { index, revision, unix_millis }) if index == self.past.index() => {
                    let found = self.past.store().revision();
                    if revision != 0 && found != revision {
                        return Err(format!(
                            "entry {index} leads to revision {found}, on the member it was {revision}"
                        ));
                    }
                    self.unix_millis = self.unix_millis.max(unix_millis.min(until));
                }
                Record::Instant(_) => {}
            }
        }
        Ok(self.is_at(at))
    }
}
