//! The cluster that a member joins, and the members that a cluster admits.

use kelson_base::proto::etcdserverpb as pb;
use test_support::member::{initial_cluster, start_all};
use test_support::port::free_url;
use test_support::wait::until;

use super::{id_of, members_with_certificates, self_healing_members, wait_for_reason, wipe, write_key};
use crate::helpers::clients::{Connect, assert_replicated};

#[tokio::test]
async fn certificate_admits_neither_another_token_nor_a_removed_member() {
    let root = tempfile::tempdir().unwrap();
    let mut members = members_with_certificates(root.path(), &["a", "b"]);
    start_all(&mut members[..1]).await;
    let cluster = initial_cluster(&members);
    members[1].environment = vec![("KELSON_SPARE", "true".into()), ("ETCD_INITIAL_CLUSTER_TOKEN", "other".into())];
    members[1].start(&cluster, "existing");
    wait_for_reason(&members[1], "only another cluster responds").await;
    members[1].kill();
    members[1].environment[1] = ("ETCD_QUOTA_BACKEND_BYTES", "1".into());
    members[1].restart();
    members[1].ready().await;

    // A spare serves clients and passes the probes of a rolling restart. Its quota stops no write.
    assert!(members[1].client().status(0).await.unwrap().is_learner);
    assert_replicated(&members, &write_key(&members[1]).await).await;
    let readyz = format!("{}/readyz", members[1].client_url);
    until("the spare is ready", async || members[1].route.http(&readyz, &[], "").await.0 == 200).await;

    until("it is no candidate", async || members[0].log().contains("cannot become a voter until")).await;
    write_key(&members[0]).await;

    let id = id_of(&members[1]).await;
    wipe(&mut members[1]);
    members[0].client().cluster().member_remove(pb::MemberRemoveRequest { id }).await.unwrap();
    members[1].restart();
    wait_for_reason(&members[1], "an operator removed").await;
    let add = pb::MemberAddRequest { peer_ur_ls: vec![members[1].peer_url.clone()], is_learner: true };
    members[0].client().cluster().member_add(add).await.unwrap();
    members[1].ready().await;
}

#[tokio::test]
async fn certificate_of_the_client_ca_admits_no_member() {
    let root = tempfile::tempdir().unwrap();
    let mut members = members_with_certificates(root.path(), &["a", "b"]);
    let file = |flag: &str, name: &str| format!("--{flag}={}", root.path().join(name).display());
    let urls = format!("--listen-client-urls={},https://127.0.0.1:0", members[0].client_url);
    let flags = [urls, file("trusted-ca-file", "ca.crt"), file("cert-file", "peer.crt"), file("key-file", "peer.key")];
    let mut members = [members.remove(0).with_flags(&flags), members.remove(0)];
    start_all(&mut members[..1]).await;
    let cluster = initial_cluster(&members);
    members[1].start(&cluster, "existing");
    wait_for_reason(&members[1], "certificates that cannot be a client's").await;
    members[0].kill();
    members[0].environment.push(("ETCD_PEER_CERT_ALLOWED_CN", "peer".to_owned()));
    members[0].restart();
    members[1].ready().await;
}

#[tokio::test]
async fn moved_member_heals_with_its_old_initial_cluster() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    let (cluster, id, keys) = (initial_cluster(&members), id_of(&members[2]).await, write_key(&members[0]).await);
    wipe(&mut members[2]);
    members[2].peer_url = free_url();
    let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec![members[2].peer_url.clone()] };
    until("it has moved", async || members[0].client().cluster().member_update(update.clone()).await.is_ok()).await;
    members[2].start(&cluster, "existing");
    members[2].ready().await;
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn replace_dead_after_of_a_stopped_member_survives_a_restart_of_the_others() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    members[2].environment.push(("KELSON_REPLACE_DEAD_AFTER", "0".to_owned()));
    start_all(&mut members).await;
    members.iter_mut().for_each(|member| member.kill());
    members[..2].iter_mut().for_each(|member| member.restart());
    until("the setting applies", async || members[0].log().contains("because --replace-dead-after is 0")).await;
}
