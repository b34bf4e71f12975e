//! Locks, elections and watches that outlast their token or their user's password.

use kelson::testing::Cluster;
use kelson_base::proto::v3electionpb::election_client::ElectionClient;
use kelson_base::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use test_support::route::Route;
use tokio::task::JoinHandle;

use super::*;

const TOKEN_TTL: std::time::Duration = std::time::Duration::from_secs(600);

/// A member with a lock `l` that root holds, and a user `u` who may take it.
struct Fixture {
    cluster: Cluster,
    channel: Channel,
    admin: Admin,
    token: String,
}

impl Fixture {
    async fn start(is_jwt: bool) -> Self {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, "known to every member").unwrap();
        let private_key = Some(secret.path().to_owned());
        let jwt = JwtOptions { sign_method: "HS256".into(), public_key: None, private_key, ttl: TOKEN_TTL };
        let builder = Cluster::builder().members(1).config(|config| {
            config.auth_token = if is_jwt { AuthToken::Jwt(jwt) } else { AuthToken::Simple };
            config.auth_token_ttl = TOKEN_TTL;
            config.bcrypt_cost = 4;
        });
        let cluster = builder.start().await.unwrap();
        let channel = Route::default().channel(&cluster.endpoints()[0]);
        KvClient::new(channel.clone()).put(put("l/0", "first")).await.unwrap();
        let mut admin = Admin::new(channel.clone());
        admin.set_up_auth().await;
        admin.grant_permission("r", READWRITE, "l/", "l0").await.unwrap();
        let token = admin.log_in("u", "u's").await.unwrap();
        Self { cluster, channel, admin, token }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    async fn as_root(&mut self, operations: Vec<pb::RequestOp>) {
        self.admin.token = self.admin.log_in("root", "secret").await.unwrap();
        self.kv().txn(with_token(&self.admin.token, unconditional_txn(operations))).await.unwrap();
    }

    /// A simple token expires by the skewed clock. A JWT follows the wall clock, so a new auth
    /// revision invalidates it instead.
    async fn expire_token(&mut self) {
        self.admin.role("unrelated").await.unwrap();
        self.cluster.skew(0, 2 * TOKEN_TTL);
        assert!(self.kv().range(with_token(&self.token, range("a", ""))).await.is_err());
        self.admin.token = self.admin.log_in("root", "secret").await.unwrap();
    }

    /// Queues `u` for the lock, by Campaign or by Lock.
    async fn enqueue(&self, is_campaign: bool) -> JoinHandle<Result<(), Status>> {
        let (channel, token) = (self.channel.clone(), self.token.clone());
        let grant = pb::LeaseGrantRequest { ttl: 100_000, id: 1 };
        LeaseClient::new(channel.clone()).lease_grant(with_token(&token, grant)).await.unwrap();
        let waiter = tokio::spawn(async move {
            if is_campaign {
                let request = CampaignRequest { name: "l".into(), lease: 1, value: "u".into() };
                ElectionClient::new(channel).campaign(with_token(&token, request)).await.map(drop)
            } else {
                LockClient::new(channel)
                    .lock(with_token(&token, LockRequest { name: "l".into(), lease: 1 }))
                    .await
                    .map(drop)
            }
        });
        let is_queued =
            async || self.kv().range(with_token(&self.token, range("l/1", ""))).await.unwrap().get_ref().count == 1;
        until("the waiter is queued", is_queued).await;
        waiter
    }
}

#[tokio::test]
async fn a_waiter_with_an_expired_token_gets_the_lock_only_with_the_permission() {
    for (is_jwt, is_campaign) in [(false, false), (false, true), (true, false), (true, true)] {
        for permission in [READWRITE, READ] {
            let mut fixture = Fixture::start(is_jwt).await;
            let waiter = fixture.enqueue(is_campaign).await;
            fixture.expire_token().await;
            fixture.admin.grant_permission("r", permission, "l/", "l0").await.unwrap();
            fixture.as_root(vec![delete_op("l/0", "")]).await;
            let error = waiter.await.unwrap().err();
            let expected = (permission == READ).then_some("etcdserver: permission denied");
            assert_eq!(error.as_ref().map(Status::message), expected, "JWT: {is_jwt}, Campaign: {is_campaign}");
        }
    }
}

#[tokio::test]
async fn an_observer_outlasts_its_token_and_password_but_not_its_permission() {
    for is_jwt in [false, true] {
        let mut fixture = Fixture::start(is_jwt).await;
        let request = with_token(&fixture.token, LeaderRequest { name: "l".into() });
        let mut leaders = ElectionClient::new(fixture.channel.clone()).observe(request).await.unwrap().into_inner();
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value(), b"first");
        fixture.expire_token().await;
        fixture.admin.change_password("u", "new").await.unwrap();
        fixture.as_root(vec![delete_op("l/0", ""), put_op("l/2", "second")]).await;
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value(), b"second");
        fixture.admin.revoke_permission("r", "l/", "l0").await.unwrap();
        fixture.as_root(vec![put_op("l/2", "secret")]).await;
        assert_eq!(error_of(leaders.message().await).1, "etcdserver: permission denied");
    }
}

#[tokio::test]
async fn a_password_change_keeps_watches_but_admits_no_new_ones() {
    for is_jwt in [false, true] {
        let mut fixture = Fixture::start(is_jwt).await;
        let (mut client, token) = (WatchClient::new(fixture.channel.clone()), fixture.token.clone());
        let mut stream = Duplex::open(|requests| async move { client.watch(with_token(&token, requests)).await });
        stream.send(watch("a", "")).await;
        assert!(!stream.next().await.unwrap().unwrap().canceled);
        for password in ["u's", "new"] {
            fixture.admin.change_password("u", password).await.unwrap();
            fixture.as_root(vec![put_op("a", password)]).await;
            assert_eq!(stream.next().await.unwrap().unwrap().events.len(), 1);
            stream.send(watch("b", "")).await;
            let rejected = stream.next().await.unwrap().unwrap();
            assert!(rejected.created && rejected.canceled, "{rejected:?}");
        }
        let admin = &mut fixture.admin;
        admin
            .client
            .user_delete(with_token(&admin.token, pb::AuthUserDeleteRequest { name: "u".into() }))
            .await
            .unwrap();
        admin.user("u", "u's").await.unwrap();
        admin.grant_role("u", "r").await.unwrap();
        fixture.as_root(vec![put_op("a", "secret")]).await;
        let ended = stream.next().await.unwrap().unwrap();
        assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    }
}
