//! Uses each service through `etcd-client`, on a member without listeners.

use std::time::Duration;

use etcd_client::{
    Channel, Client, ConnectOptions, EventType, GetOptions, LockOptions, Permission, PutOptions, ResignOptions,
};
use kelson::{Config, Server};

use crate::Result;

const TTL_SECONDS: i64 = 600;

async fn start() -> Result<(Server, Client)> {
    let server = Server::start(Config { listen_client_urls: Vec::new(), bcrypt_cost: 4, ..Config::for_test() }).await?;
    let client = Client::from_channel(Channel::Tonic(server.channel()), None).await?;
    Ok((server, client))
}

/// Waits until a second client has queued for the lock or election `name`.
async fn wait_for_contender(client: &mut Client, name: &str) -> Result {
    for _ in 0..6000 {
        if client.get(name, Some(GetOptions::new().with_prefix())).await?.count() == 2 {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err("the contender did not queue".into())
}

#[tokio::test]
async fn watch_sees_a_leased_key_come_and_go() -> Result {
    let (_server, mut client) = start().await?;
    let mut watch = client.watch("k", None).await?;
    assert!(watch.message().await?.unwrap().created());
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    client.put("k", "v", Some(PutOptions::new().with_lease(lease))).await?;
    assert_eq!(client.get("k", None).await?.kvs()[0].value_str()?, "v");
    assert_eq!(watch.message().await?.unwrap().events()[0].event_type(), EventType::Put);
    let (mut requests, mut responses) = client.lease_keep_alive(lease).await?;
    requests.keep_alive().await?;
    assert_eq!(responses.message().await?.unwrap().ttl(), TTL_SECONDS);
    client.lease_revoke(lease).await?;
    assert_eq!(watch.message().await?.unwrap().events()[0].event_type(), EventType::Delete);
    Ok(())
}

#[tokio::test]
async fn permissions_are_enforced() -> Result {
    let (server, mut anonymous) = start().await?;
    for name in ["root", "app"] {
        anonymous.user_add(name, "secret", None).await?;
        anonymous.role_add(name).await?;
        anonymous.user_grant_role(name, name).await?;
    }
    anonymous.role_grant_permission("app", Permission::read_write("own")).await?;
    anonymous.auth_enable().await?;
    assert!(anonymous.get("own", None).await.unwrap_err().to_string().contains("user name is empty"));

    let log_in = |password: &'static str| {
        Client::from_channel(Channel::Tonic(server.channel()), Some(ConnectOptions::new().with_user("app", password)))
    };
    assert!(log_in("wrong").await.err().unwrap().to_string().contains("authentication failed"));
    let mut app = log_in("secret").await?;
    app.put("own", "v", None).await?;
    assert!(app.put("other", "v", None).await.unwrap_err().to_string().contains("permission denied"));
    Ok(())
}

#[tokio::test]
async fn lock_has_one_holder_at_a_time() -> Result {
    let (_server, mut client) = start().await?;
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    let held = client.lock("lock", Some(LockOptions::new().with_lease(lease))).await?;
    let (lease, mut other) = (client.lease_grant(TTL_SECONDS, None).await?.id(), client.clone());
    let contender = tokio::spawn(async move { other.lock("lock", Some(LockOptions::new().with_lease(lease))).await });
    wait_for_contender(&mut client, "lock").await?;
    assert!(!contender.is_finished());
    client.unlock(held.key()).await?;
    assert_ne!(contender.await??.key(), held.key());
    Ok(())
}

#[tokio::test]
async fn resigning_elects_the_next_candidate() -> Result {
    let (_server, mut client) = start().await?;
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    let leader = client.campaign("election", "first", lease).await?.take_leader().unwrap();
    let mut leaders = client.observe("election").await?;
    assert_eq!(leaders.message().await?.unwrap().kv().unwrap().value_str()?, "first");
    let (lease, mut other) = (client.lease_grant(TTL_SECONDS, None).await?.id(), client.clone());
    let contender = tokio::spawn(async move { other.campaign("election", "second", lease).await });
    wait_for_contender(&mut client, "election").await?;
    assert!(!contender.is_finished());
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    contender.await??;
    assert_eq!(leaders.message().await?.unwrap().kv().unwrap().value_str()?, "second");
    Ok(())
}

#[tokio::test]
async fn cluster_and_maintenance_services_respond() -> Result {
    let (server, mut client) = start().await?;
    let id = server.status().member_id;
    assert_eq!(client.member_list().await?.members()[0].id(), id);
    assert_eq!(client.status().await?.leader(), id);
    assert!(!client.snapshot().await?.message().await?.unwrap().blob().is_empty());
    Ok(())
}
