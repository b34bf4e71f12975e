//! The program for Rust's etcd-client. Started by ../run.sh with ENDPOINT.

use std::error::Error;
use std::time::Duration;

use etcd_client::{
    AlarmAction, AlarmType, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error as ClientError, EventType,
    GetOptions, LeaseTimeToLiveOptions, LockOptions, MemberAddOptions, Permission, ProclaimOptions, PutOptions,
    ResignOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchOptions,
};

type Checked = Result<(), Box<dyn Error>>;

/// `/clients/rust/` and the rest of a key.
fn key(rest: &str) -> String {
    format!("/clients/rust/{rest}")
}

fn equal<T: PartialEq + std::fmt::Debug>(got: T, wanted: T) -> Checked {
    if got == wanted { Ok(()) } else { Err(format!("got {got:?}, wanted {wanted:?}").into()) }
}

/// The text of a refusal.
fn refusal<T>(result: Result<T, ClientError>) -> Result<String, Box<dyn Error>> {
    match result {
        Err(ClientError::GRpcStatus(status)) => Ok(format!("{:?}: {}", status.code(), status.message())),
        Err(error) => Err(error.into()),
        Ok(_) => Err("it was not refused".into()),
    }
}

/// Runs a check for at most 30 s and prints its line.
async fn run(name: &str, check: impl Future<Output = Checked>) {
    match tokio::time::timeout(Duration::from_secs(30), check).await {
        Ok(Ok(())) => println!("ok rust {name}"),
        Ok(Err(error)) => match error.downcast_ref() {
            Some(ClientError::GRpcStatus(status)) if format!("{:?}", status.code()) == "Unimplemented" => {
                println!("skip rust {name}: {}", status.message());
            }
            _ => println!("FAIL rust {name}: {error}"),
        },
        Err(_) => println!("FAIL rust {name}: not done in 30 s"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Checked {
    let endpoint = std::env::var("ENDPOINT")?;
    let mut client = Client::connect([&endpoint], None).await?;
    client.delete(key(""), Some(DeleteOptions::new().with_prefix())).await?;
    run("put, get, delete", keys(client.clone())).await;
    run("range with order and limit", range(client.clone())).await;
    run("range stream", range_stream(client.clone())).await;
    run("transaction", transaction(client.clone())).await;
    run("watch from history to live, two watches on a stream", watch(client.clone())).await;
    run("lease: keep-alive, keys, revoke", lease(client.clone())).await;
    run("status, alarms, hash, defragment, snapshot", maintenance(client.clone())).await;
    run("cluster: a learner comes and goes", cluster(client.clone())).await;
    run("lock service", lock(client.clone())).await;
    run("election service", election(client.clone())).await;
    run("users, roles and what they permit", auth(client, &endpoint)).await;
    Ok(())
}

async fn keys(mut client: Client) -> Checked {
    client.put(key("a"), "1", None).await?;
    let put = client.put(key("a"), "2", Some(PutOptions::new().with_prev_key())).await?;
    equal(put.prev_key().map(|kv| kv.value()), Some(b"1".as_slice()))?;
    let got = client.get(key("a"), None).await?;
    equal((got.kvs()[0].value_str()?, got.kvs()[0].version()), ("2", 2))?;
    equal(client.delete(key("a"), None).await?.deleted(), 1)?;
    equal(client.get(key("a"), None).await?.kvs().len(), 0)
}

async fn range(mut client: Client) -> Checked {
    for i in 0..20 {
        client.put(key(&format!("list/{i:02}")), "v", None).await?;
    }
    let options = GetOptions::new().with_prefix().with_sort(SortTarget::Key, SortOrder::Descend).with_limit(3);
    let page = client.get(key("list/"), Some(options)).await?;
    equal((page.count(), page.more()), (20, true))?;
    equal(page.kvs()[2].key_str()?, &key("list/17"))
}

async fn range_stream(client: Client) -> Checked {
    let mut stream = client.kv_client().get_stream(key("list/"), Some(GetOptions::new().with_prefix())).await?;
    let (mut found, mut count) = (0, 0);
    while let Some(chunk) = stream.message().await? {
        found += chunk.kvs().len();
        count = chunk.count();
    }
    equal((found, count), (20, 20))
}

async fn transaction(mut client: Client) -> Checked {
    client.put(key("txn"), "1", None).await?;
    for wanted in [true, false] {
        let swap = Txn::new()
            .when([Compare::value(key("txn"), CompareOp::Equal, "1")])
            .and_then([TxnOp::put(key("txn"), "2", None)])
            .or_else([TxnOp::get(key("txn"), None)]);
        let answer = client.txn(swap).await?;
        equal(answer.succeeded(), wanted)?;
        if let TxnOpResponse::Get(got) = &answer.op_responses()[0] {
            equal(got.kvs()[0].value(), b"2")?;
        }
    }
    Ok(())
}

async fn watch(mut client: Client) -> Checked {
    let first = client.put(key("w"), "0", None).await?.header().map_or(0, |header| header.revision());
    let from_history = WatchOptions::new().with_start_revision(first).with_prev_key();
    let mut stream = client.watch(key("w"), Some(from_history)).await?;
    stream.watch(key("other"), None).await?;
    client.put(key("w"), "1", None).await?;
    client.delete(key("w"), None).await?;
    let mut seen = Vec::new();
    while seen.len() < 3 {
        let response = stream.message().await?.ok_or("the stream ended")?;
        for event in response.events() {
            let value =
                |kv: Option<&etcd_client::KeyValue>| kv.map_or(String::new(), |kv| kv.value_str().unwrap().into());
            seen.push((event.event_type(), value(event.kv()), value(event.prev_kv())));
        }
    }
    let event = |kind, value: &str, before: &str| (kind, value.to_owned(), before.to_owned());
    let (put, delete) = (EventType::Put, EventType::Delete);
    equal(seen, vec![event(put, "0", ""), event(put, "1", "0"), event(delete, "", "1")])?;
    stream.request_progress().await?;
    while !stream.message().await?.ok_or("the stream ended")?.events().is_empty() {}
    Ok(())
}

async fn lease(mut client: Client) -> Checked {
    let id = client.lease_grant(60, None).await?.id();
    client.put(key("leased"), "1", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(id).await?;
    keeper.keep_alive().await?;
    equal(answers.message().await?.ok_or("the stream ended")?.ttl(), 60)?;
    let info = client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    equal(info.keys(), &[key("leased").into_bytes()])?;
    client.lease_revoke(id).await?;
    equal(client.get(key("leased"), None).await?.kvs().len(), 0)?;
    equal(client.leases().await?.leases().iter().any(|lease| lease.id() == id), false)?;
    let gone = refusal(client.lease_revoke(id).await)?;
    equal(&*gone, "NotFound: etcdserver: requested lease not found")
}

async fn maintenance(mut client: Client) -> Checked {
    let status = client.status().await?;
    equal(&status.version()[..3], "3.7")?;
    equal(client.member_list().await?.members()[0].id(), status.leader())?;
    equal(client.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms().len(), 0)?;
    equal(client.hash_kv(0).await?.hash() != 0, true)?;
    client.hash().await?;
    client.defragment().await?;
    client.move_leader(status.leader()).await?;
    equal(&*refusal(client.move_leader(1).await)?, "FailedPrecondition: etcdserver: bad leader transferee")?;
    let (mut snapshot, mut bytes) = (client.snapshot().await?, 0);
    while let Some(part) = snapshot.message().await? {
        bytes += part.blob().len();
    }
    equal(bytes > 32, true)
}

async fn cluster(mut client: Client) -> Checked {
    let learner = MemberAddOptions::new().with_is_learner();
    let added = client.member_add(["http://127.0.0.1:1"], Some(learner)).await?;
    let id = added.member().ok_or("no member")?.id();
    equal(added.member_list().len(), 2)?;
    client.member_update(id, ["http://127.0.0.1:2".to_owned()]).await?;
    let members = client.member_list().await?;
    let member = members.members().iter().find(|member| member.id() == id).ok_or("it is not there")?;
    equal((member.peer_urls(), member.is_learner()), (&["http://127.0.0.1:2".to_owned()][..], true))?;
    let early = refusal(client.member_promote(id).await)?;
    let text = "FailedPrecondition: etcdserver: can only promote a learner member which is in sync with leader";
    equal(&*early, text)?;
    equal(client.member_remove(id).await?.members().len(), 1)?;
    equal(&*refusal(client.member_remove(id).await)?, "NotFound: etcdserver: member not found")
}

async fn lock(mut client: Client) -> Checked {
    let id = client.lease_grant(60, None).await?.id();
    let held = client.lock(key("lock"), Some(LockOptions::new().with_lease(id))).await?;
    equal(held.key(), format!("{}/{id:x}", key("lock")).as_bytes())?;
    // The next one waits, and has it when this one lets go.
    let mut other = client.clone();
    let (next, unlocked) = tokio::join!(other.lock(key("lock"), None), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.unlock(held.key()).await
    });
    unlocked?;
    client.unlock(next?.key()).await?;
    client.lease_revoke(id).await?;
    Ok(())
}

async fn election(mut client: Client) -> Checked {
    let id = client.lease_grant(60, None).await?.id();
    let name = key("election");
    let no_leader = refusal(client.leader(&*name).await)?;
    equal(&*no_leader, "Unknown: election: no leader")?;
    let won = client.campaign(&*name, "one", id).await?;
    let leader = won.leader().ok_or("no leader key")?.clone();
    equal(client.leader(&*name).await?.kv().map(|kv| kv.value()), Some(b"one".as_slice()))?;
    let mut changes = client.observe(&*name).await?;
    for (round, value) in ["one", "two"].into_iter().enumerate() {
        if round == 1 {
            client.proclaim(value, Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
        }
        let change = changes.message().await?.ok_or("the stream ended")?;
        equal(change.kv().map(|kv| kv.value()), Some(value.as_bytes()))?;
    }
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    client.lease_revoke(id).await?;
    Ok(())
}

async fn auth(mut root: Client, endpoint: &str) -> Checked {
    root.user_add("root", "secret", None).await?;
    root.user_grant_role("root", "root").await?;
    root.role_add("reader").await?;
    root.role_grant_permission("reader", Permission::read(key("")).with_prefix()).await?;
    root.user_add("ann", "old", None).await?;
    root.user_grant_role("ann", "reader").await?;
    root.user_change_password("ann", "new").await?;
    root.auth_enable().await?;
    let as_user = async |name, password| {
        Client::connect([endpoint], Some(ConnectOptions::new().with_user(name, password))).await
    };
    let checked = async {
        equal(&*refusal(root.get(key("a"), None).await)?, "InvalidArgument: etcdserver: user name is empty")?;
        let wrong = "InvalidArgument: etcdserver: authentication failed, invalid user ID or password";
        equal(&*refusal(as_user("ann", "old").await)?, wrong)?;
        let mut ann = as_user("ann", "new").await?;
        ann.get(key("a"), None).await?;
        equal(&*refusal(ann.put(key("a"), "1", None).await)?, "PermissionDenied: etcdserver: permission denied")?;
        equal(ann.user_get("ann").await?.roles(), &["reader".to_owned()])?;
        equal(ann.role_get("reader").await?.permissions().len(), 1)?;
        equal(&*refusal(ann.user_list().await)?, "PermissionDenied: etcdserver: permission denied")
    };
    let checked: Checked = checked.await;
    // Others come after this one.
    let mut root = as_user("root", "secret").await?;
    equal(root.user_list().await?.users(), &["ann".to_owned(), "root".to_owned()])?;
    root.role_revoke_permission("reader", key(""), None).await.err().ok_or("there is no such permission")?;
    root.auth_disable().await?;
    root.user_revoke_role("ann", "reader").await?;
    for user in ["ann", "root"] {
        root.user_delete(user).await?;
    }
    root.role_delete("reader").await?;
    equal(root.role_list().await?.roles().len(), 0)?;
    checked
}
