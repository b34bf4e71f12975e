//! Generates auth steps for the differential test. Users and roles change at random, and auth is
//! occasionally enabled for a series of random requests by random users.
//!
//! Each user's password equals the user name, so the test can always log in as root and disable
//! auth again.

use bytes::Bytes;
use kelson::proto::{authpb, etcdserverpb as pb};
use prost::Message;

use crate::random::Random;
use crate::requests::{LEASES, Requests};
use crate::schema::Schema;
use crate::step::Step;

const ROOT: &str = "root";
const USERS: [&str; 6] = [ROOT, "u1", "u2", "bare", "u3", ""];
const ROLES: [&str; 6] = [ROOT, "r1", "r2", "r3", "r4", ""];
/// Key ranges that roles are granted. Each start key appears once: etcd adds a second range with
/// the same start key as a new permission on every grant, so it cannot be downgraded from
/// read-write to read-only.
const PERMITTED: [(&[u8], &[u8]); 10] = [
    (b"a", b""),
    (b"a/", b"a0"),
    (b"b", b"d"),
    (b"d", b"e"),
    (b"k/", b"k/050"),
    (b"k/050", b"k0"),
    (b"\0", b"\0"),
    (b"x", b"w"),
    (b"", b"b"),
    (b"\xff", b"\0"),
];
/// Number of requests sent while auth is enabled.
const GUARDED_STEPS: usize = 60;
/// ID of a temporary watch stream that holds a single watcher.
const STREAM: u64 = 10;

/// Generator of auth steps.
pub struct Accounts<'a> {
    /// The API's protobuf schema.
    pub schema: &'a Schema,
    /// Generator of non-auth requests.
    pub requests: &'a mut Requests,
}

impl Accounts<'_> {
    fn call(&self, method: &str, message: &impl Message) -> Step {
        Step::Call { method: method.to_owned(), message: self.schema.request_json(method, &message.encode_to_vec()) }
    }

    fn random(&mut self) -> &mut Random {
        &mut self.requests.random
    }

    fn log_in(&self, name: &str, password: &str) -> Step {
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        self.call("Auth/Authenticate", &request)
    }

    /// Returns steps that enable auth, send random requests as various users and disable auth
    /// again. No watch may be open.
    pub fn guarded(&mut self) -> Vec<Step> {
        let root = || ROOT.to_owned();
        let mut steps = vec![
            self.call("Auth/UserAdd", &pb::AuthUserAddRequest { name: root(), ..Default::default() }),
            self.call(
                "Auth/UserChangePassword",
                &pb::AuthUserChangePasswordRequest { name: root(), password: root(), ..Default::default() },
            ),
            self.call("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user: root(), role: root() }),
        ];
        for user in ["u1", "u2"] {
            let (name, password) = (user.to_owned(), user.to_owned());
            steps.push(self.call("Auth/UserAdd", &pb::AuthUserAddRequest { name, password, ..Default::default() }));
        }
        steps.push(self.call("Auth/AuthEnable", &pb::AuthEnableRequest {}));
        for _ in 0..GUARDED_STEPS {
            match self.random().below(10) {
                0 | 1 => {
                    let user = self.random().pick(&USERS);
                    let password = if self.random().percent(90) { user } else { "wrong" };
                    steps.push(self.log_in(user, password));
                }
                2 => steps.push(self.change()),
                3 => {
                    // Start at the current revision, so that the response depends only on the user.
                    let create = pb::WatchCreateRequest { start_revision: 0, watch_id: 0, ..self.requests.watch() };
                    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
                    let message = pb::WatchRequest { request_union }.encode_to_vec();
                    let message = self.schema.request_json("Watch/Watch", &message)["create_request"].clone();
                    steps.push(Step::WatchOpen(STREAM));
                    steps.push(Step::WatchCreate { stream: STREAM, message });
                    steps.push(Step::WatchClose(STREAM));
                }
                _ => steps.push(self.request()),
            }
        }
        steps.push(self.log_in(ROOT, ROOT));
        steps.push(self.call("Auth/AuthDisable", &pb::AuthDisableRequest {}));
        steps.push(Step::LogOut);
        steps
    }

    /// Returns a request that is subject to a permission check.
    fn request(&mut self) -> Step {
        let id = self.random().pick(&LEASES);
        match self.random().below(12) {
            0..=2 => {
                let range = self.requests.range();
                self.call("KV/Range", &range)
            }
            3 | 4 => {
                let put = self.requests.put();
                self.call("KV/Put", &put)
            }
            5 => {
                let delete = self.requests.delete();
                self.call("KV/DeleteRange", &delete)
            }
            6 | 7 => {
                let txn = self.requests.txn();
                self.call("KV/Txn", &txn)
            }
            8 => self.call("Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys: id > 2 }),
            9 => self.call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }),
            10 => self.call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}),
            _ => match self.random().below(4) {
                0 => self.call("Cluster/MemberList", &pb::MemberListRequest::default()),
                1 => self.call("Maintenance/HashKV", &pb::HashKvRequest::default()),
                2 => self.call("Maintenance/Status", &pb::StatusRequest {}),
                _ => self.call("Maintenance/Alarm", &pb::AlarmRequest::default()),
            },
        }
    }

    /// Returns a request that modifies or reads users and roles.
    pub fn change(&mut self) -> Step {
        let random = &mut self.requests.random;
        let (name, role) = (random.pick(&USERS).to_owned(), random.pick(&ROLES).to_owned());
        let (key, range_end) = random.pick(&PERMITTED);
        let (key, range_end) = (Bytes::from_static(key), Bytes::from_static(range_end));
        match random.below(24) {
            0 | 1 => {
                let no_password = name == "bare";
                let options = random.percent(50).then_some(authpb::UserAddOptions { no_password });
                let password = name.clone();
                self.call("Auth/UserAdd", &pb::AuthUserAddRequest { name, password, options, ..Default::default() })
            }
            2 => self.call("Auth/UserDelete", &pb::AuthUserDeleteRequest { name }),
            3 => {
                let password = name.clone();
                let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                self.call("Auth/UserChangePassword", &request)
            }
            4..=8 => self.call("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user: name, role }),
            9 => self.call("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name, role }),
            10 | 11 => self.call("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: role }),
            12 => self.call("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role }),
            13..=17 => {
                let perm_type = random.pick(&[0, 0, 1, 1, 2, 2, 7]);
                let perm = random.percent(98).then_some(authpb::Permission { perm_type, key, range_end });
                let request = pb::AuthRoleGrantPermissionRequest { name: role, perm };
                self.call("Auth/RoleGrantPermission", &request)
            }
            18 => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                self.call("Auth/RoleRevokePermission", &request)
            }
            19 => self.call("Auth/UserGet", &pb::AuthUserGetRequest { name }),
            20 => self.call("Auth/RoleGet", &pb::AuthRoleGetRequest { role }),
            21 => self.call("Auth/UserList", &pb::AuthUserListRequest {}),
            22 => self.call("Auth/RoleList", &pb::AuthRoleListRequest {}),
            _ => self.call("Auth/AuthStatus", &pb::AuthStatusRequest {}),
        }
    }
}
