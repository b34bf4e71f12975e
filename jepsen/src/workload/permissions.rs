//! The RBAC workload. Admin clients, logged in as root, grant and revoke the guests' read and write
//! permissions on a key prefix. Guests continuously access those prefixes through all members.

use super::script::{MILLISECOND, SECOND, Script, Step};
use crate::history::op::{Compare, Delete, Expected, Op, Outcome, Request, Rights, Txn};
use crate::rng::Rng;

/// The key prefix. Permissions cover a key up to its last slash.
pub const PREFIX: &str = "door/";
/// Clients per prefix: one admin and its guests.
const GROUP: u32 = 5;
/// Process numbers from this value up belong to the harness, which acts as root.
const CLIENT_PROCESS_LIMIT: u32 = 10_000;
/// Time after which clients move to a new prefix, so that indeterminate requests on the old one no
/// longer matter.
const PREFIX_LIFETIME: u64 = 4 * SECOND;
/// Keys per prefix.
const KEYS: u64 = 3;
/// Range of pauses between permission changes, in milliseconds. A login must complete between two
/// changes by any admin.
const PAUSE_MS: (u64, u64) = (20, 150);

/// Creates the script of one client.
pub fn script(process: u32, rng: Rng) -> Box<dyn Script> {
    match is_guest(process) {
        true => Box::new(Guest { process, rng }),
        false => Box::new(Admin::new(process, rng)),
    }
}

/// Returns true if the client is a guest. All other clients are root.
pub fn is_guest(process: u32) -> bool {
    process < CLIENT_PROCESS_LIMIT && !process.is_multiple_of(GROUP)
}

/// Returns the prefix that a request accesses and the permissions it needs. A guest's transaction
/// compares, reads and writes one key.
pub fn needs(request: &Request) -> Option<(&str, Rights)> {
    let (key, reads, writes) = match request {
        Request::Range(range) => (&range.key, true, false),
        Request::Put(put) => (&put.key, put.prev_kv, true),
        Request::Delete(delete) => (&delete.key, delete.prev_kv, true),
        Request::Txn(txn) => (&txn.compare.first()?.key, true, true),
        _ => return None,
    };
    let prefix = &key[..=key.rfind('/')?];
    prefix.starts_with(PREFIX).then_some((prefix, Rights { reads, writes }))
}

/// Returns the prefix of a client at time `now`.
fn prefix_of(process: u32, now: u64) -> String {
    format!("{PREFIX}{}/{}/", now / PREFIX_LIFETIME, process / GROUP)
}

/// An admin client that changes the permissions on its prefix, one request at a time.
struct Admin {
    process: u32,
    rng: Rng,
    prefix: String,
    /// The guests' current permissions.
    rights: Rights,
    /// True if `rights` is unknown because a change was indeterminate.
    is_lost: bool,
    should_pause: bool,
}

impl Admin {
    fn new(process: u32, rng: Rng) -> Self {
        Self { process, rng, prefix: String::new(), rights: Rights::default(), is_lost: false, should_pause: false }
    }
}

impl Script for Admin {
    fn next(&mut self, _: u64, now: u64) -> Step {
        let prefix = prefix_of(self.process, now);
        if prefix != self.prefix {
            (self.prefix, self.rights, self.is_lost) = (prefix, Rights::default(), false);
        }
        self.should_pause = !self.should_pause;
        // Every other prefix keeps its first permissions. A change rebuilds a server's caches, so
        // constant changes would hide a cache that a restart or a snapshot install left stale.
        let is_steady = now / PREFIX_LIFETIME % 2 == 1 && self.rights != Rights::default();
        if self.should_pause || self.is_lost || is_steady {
            return Step::Wait(self.rng.between(PAUSE_MS.0, PAUSE_MS.1) * MILLISECOND);
        }
        let Rights { reads, writes } = self.rights;
        // Always choose permissions that differ from the current ones.
        let rights = match self.rng.below(3) {
            0 => Rights { reads: !reads, writes },
            1 => Rights { reads, writes: !writes },
            _ => Rights { reads: !reads, writes: !writes },
        };
        Step::Send(Request::Permit(self.prefix.clone(), rights))
    }

    fn learn(&mut self, op: &Op) {
        match (&op.request, &op.outcome) {
            (Request::Permit(_, rights), Outcome::Ok { .. }) => self.rights = *rights,
            (_, Outcome::Info { .. }) => self.is_lost = true,
            _ => {}
        }
    }
}

/// A client that attempts reads and writes regardless of its permissions.
struct Guest {
    process: u32,
    rng: Rng,
}

impl Script for Guest {
    fn next(&mut self, id: u64, now: u64) -> Step {
        let prefix = prefix_of(self.process, now);
        let key = format!("{prefix}{}", self.rng.below(KEYS));
        Step::Send(match self.rng.below(100) {
            0..45 => Request::get(key),
            45..60 => Request::list(&prefix),
            60..85 => Request::put(key, id.to_string()),
            85..92 => Request::Delete(Delete { key, ..Delete::default() }),
            _ => Request::Txn(Txn {
                compare: vec![Compare::equal(key.clone(), Expected::Version(0))],
                success: vec![Request::put(key.clone(), id.to_string())],
                failure: vec![Request::get(key)],
            }),
        })
    }

    fn learn(&mut self, _: &Op) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Failure, Reply};

    /// Returns the admin's next permission change at the given second.
    fn change(admin: &mut Admin, second: u64) -> Option<(String, Rights)> {
        (0..2).find_map(|_| match admin.next(1, second * SECOND) {
            Step::Send(Request::Permit(prefix, rights)) => Some((prefix, rights)),
            _ => None,
        })
    }

    #[test]
    fn admin_abandons_prefix_after_indeterminate_change() {
        let mut admin = Admin::new(5, Rng::new(1));
        let told = |admin: &mut Admin, (prefix, rights): (String, Rights), outcome| {
            let request = Request::Permit(prefix, rights);
            admin.learn(&Op { id: 1, process: 5, node: 0, start: 0, end: 1, request, outcome });
        };
        let first = change(&mut admin, 0).unwrap();
        assert!(first.0 == "door/0/1/" && first.1 != Rights::default());
        told(&mut admin, first.clone(), Outcome::Ok { out: Reply::default() });
        let second = change(&mut admin, 1).unwrap();
        assert_ne!(second, first);
        told(&mut admin, second, Outcome::Info { err: Failure::default() });
        assert_eq!(change(&mut admin, 3), None);
        assert_eq!(change(&mut admin, 4).unwrap().0, "door/1/1/");
    }

    #[test]
    fn every_guest_request_maps_to_required_permissions() {
        let mut guest = Guest { process: 7, rng: Rng::new(1) };
        let mut met = Vec::new();
        for id in 0..200 {
            let Step::Send(request) = guest.next(id, 0) else { panic!("a guest never waits") };
            let (prefix, rights) = needs(&request).unwrap();
            assert_eq!(prefix, "door/0/1/");
            met.push((rights.reads, rights.writes));
        }
        assert!([(true, false), (false, true), (true, true)].iter().all(|rights| met.contains(rights)));
        assert!(is_guest(7) && !is_guest(10) && !is_guest(30_001));
        assert_eq!(needs(&Request::get("reg/3")), None);
    }
}
