//! Generates auth steps for the differential test. Users and roles change at random, and auth is
//! occasionally enabled for a series of random requests by random users.
//!
//! Each user's password equals the user name, so the test can always log in as root and disable
//! auth again.

use kelson_base::proto::etcdserverpb as pb;
use prost::Message;
use test_support::random::Random;

use crate::auth_requests::{ROOT, USERS, auth_request};
use crate::requests::{LEASES, Requests};
use crate::schema::Schema;
use crate::step::Step;

/// Number of requests sent while auth is enabled.
const AUTHENTICATED_STEPS: usize = 60;
/// ID of a temporary watch stream that holds a single watcher.
const STREAM: u64 = 10;

/// Generator of auth steps.
pub struct AuthSteps<'a> {
    /// The API's protobuf schema.
    pub schema: &'a Schema,
    /// Generator of non-auth requests.
    pub requests: &'a mut Requests,
}

impl AuthSteps<'_> {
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
    pub fn with_auth_enabled(&mut self) -> Vec<Step> {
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
        for _ in 0..AUTHENTICATED_STEPS {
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
        let (method, request) = auth_request(self.random());
        Step::Call { method: method.to_owned(), message: self.schema.request_json(method, &request) }
    }
}
