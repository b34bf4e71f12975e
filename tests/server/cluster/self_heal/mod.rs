//! `--self-heal` with real processes: bootstrapping, and the return of wiped, corrupt and removed
//! members.

mod admission;
mod histories;
mod restart;
mod volumes;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::etcdserverpb::auth_client::AuthClient;
use test_support::authority::Authority;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::{Connect, assert_replicated};

const WAITING: &str = "waiting to join the cluster";
const BOOTSTRAPPING: &str = "bootstrapping a new cluster";

fn self_healing_members(root: &Path, names: &[&str]) -> Vec<Member> {
    names.iter().map(|name| Member::new(KELSON, root, name).with_flags(&["--self-heal"])).collect()
}

/// Like [`self_healing_members`], with a peer certificate named "peer" from the CA in `ca.crt`.
fn members_with_certificates(root: &Path, names: &[&str]) -> Vec<Member> {
    let (authority, ca) = (Authority::new("peers"), root.join("ca.crt"));
    std::fs::write(&ca, authority.pem()).unwrap();
    let (cert, key) = authority.issue("peer", &["127.0.0.1"]).write(root, "peer");
    let flags = [
        "--self-heal".to_owned(),
        "--bcrypt-cost=4".to_owned(),
        "--peer-client-cert-auth".to_owned(),
        format!("--peer-trusted-ca-file={}", ca.display()),
        format!("--peer-cert-file={}", cert.display()),
        format!("--peer-key-file={}", key.display()),
    ];
    names.iter().map(|name| Member::new(KELSON, root, name).with_schemes("http", "https").with_flags(&flags)).collect()
}

/// Runs the command that `kelson explain` suggests for a waiting member.
async fn run_suggested_command(member: &Member) {
    until("the suggested command succeeds", async || {
        let explained = Command::new(KELSON).args(["explain", &member.client_url]).output().unwrap();
        let text = String::from_utf8_lossy(&explained.stdout);
        let command = text.split_once("run `").and_then(|(_, rest)| rest.split_once('`'));
        command.is_some_and(|(command, _)| Command::new("sh").args(["-c", command]).status().unwrap().success())
    })
    .await;
}

async fn write_key(member: &Member) -> BTreeMap<String, String> {
    member.client().put("key", "value").await;
    [("key".to_owned(), "value".to_owned())].into()
}

async fn id_of(member: &Member) -> u64 {
    member.client().status(0).await.unwrap().header.unwrap().member_id
}

fn wipe(member: &mut Member) {
    member.kill();
    std::fs::remove_dir_all(&member.data).unwrap();
}

/// Waits until the member's client port reports that it is waiting because of `reason`.
async fn wait_for_reason(member: &Member, reason: &str) {
    until(reason, async || {
        let status = member.client().status(0).await;
        status.is_err_and(|error| error.message().starts_with(WAITING) && error.message().contains(reason))
    })
    .await;
}

#[tokio::test]
async fn wiped_and_corrupt_members_return_under_new_ids_but_a_removed_one_does_not() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    let keys = write_key(&members[0]).await;
    let old_ids = [id_of(&members[0]).await, id_of(&members[1]).await];

    wipe(&mut members[0]);
    members[0].restart();
    members[0].ready().await;

    // This repair needs the vote of the member that has only just become ready.
    members[1].kill();
    let wal = members[1].data.join("member/log");
    let mut segments: Vec<_> = wal.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    for segment in &segments {
        std::fs::write(segment, [0xa5; 8192]).unwrap();
    }
    members[1].restart();
    members[1].ready().await;
    assert_eq!(std::fs::read(wal.join("damaged-1").join(segments[0].file_name().unwrap())).unwrap(), [0xa5; 8192]);
    let listed = members[2].client().members().await.unwrap();
    assert!(listed.len() == 3 && listed.iter().all(|member| !old_ids.contains(&member.id)), "{listed:?}");
    assert_replicated(&members, &keys).await;

    let id = id_of(&members[2]).await;
    until("the member is removed", async || {
        let removed = members[0].client().cluster().member_remove(pb::MemberRemoveRequest { id }).await;
        removed.err().is_none_or(|error| error.code() == tonic::Code::NotFound)
    })
    .await;
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(0) && log.contains("does not readmit"), "{log}");
    assert!(members[2].data.join("member/identity").exists());
}

#[tokio::test]
async fn two_empty_members_bootstrap_a_cluster_only_with_an_empty_third() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    let cluster = initial_cluster(&members);
    members[0].start(&cluster, "new");
    members[1].start(&cluster, "new");
    wait_for_reason(&members[0], "b has no data; c is unreachable").await;
    for (path, expected) in [("livez", 200), ("readyz", 503)] {
        assert_eq!(members[0].route.http(&format!("{}/{path}", members[0].client_url), &[], "").await.0, expected);
    }
    members[1].kill();
    members[1].restart();
    members[2].start(&cluster, "new");
    for member in &mut members {
        member.ready().await;
    }

    members[2].kill();
    members[..2].iter_mut().for_each(wipe);
    members[..2].iter_mut().for_each(Member::restart);
    wait_for_reason(&members[0], "b has no data; c is unreachable").await;
    // The third member's bootstrap record names the directories that were wiped.
    members[2].restart();
    wait_for_reason(&members[0], "b has no usable data").await;
    wait_for_reason(&members[1], "a has no usable data").await;
    for member in &members[..2] {
        let log = member.log();
        assert!(log.contains(WAITING) && !log.contains(BOOTSTRAPPING), "{log}");
        assert!(!member.data.join("member/identity").exists());
    }
}

#[tokio::test]
async fn wiped_bootstrap_member_rejoins_the_cluster_that_has_grown() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members[..1]).await;
    let keys = write_key(&members[0]).await;
    let cluster = initial_cluster(&members[..1]);
    for added in 1..3 {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![members[added].peer_url.clone()], is_learner: false };
        until("the member is added", async || {
            let client = members[0].client();
            client.cluster().member_add(request.clone()).await.is_ok()
                || client.members().await.is_ok_and(|listed| listed.len() > added)
        })
        .await;
        let voters = async |member: &Member| {
            member.client().members().await.unwrap().iter().filter(|listed| !listed.is_learner).count()
        };
        assert_eq!(voters(&members[0]).await, added, "a joining member is listed as a learner");
        members[added].start(&cluster, "new");
        members[added].ready().await;
        assert_eq!(voters(&members[added]).await, added + 1, "a ready member votes");
    }

    wipe(&mut members[0]);
    members[1].client().put("key", "value").await;
    members[0].restart();
    members[0].ready().await;
    assert!(!members[0].log().contains(BOOTSTRAPPING), "{}", members[0].log());
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn certificates_admit_new_and_wiped_members_with_authentication_on_but_no_impostor() {
    let root = tempfile::tempdir().unwrap();
    let mut members = members_with_certificates(root.path(), &["a", "b", "c", "impostor"]);
    let mut impostor = members.pop().unwrap();
    start_all(&mut members[..1]).await;
    let auth = |member: &Member| AuthClient::new(member.route.channel(&member.client_url));
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth(&members[0]).user_add(user).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth(&members[0]).user_grant_role(grant).await.unwrap();
    auth(&members[0]).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let id_after_login = async |member: &Member| {
        until("the member serves", async || member.log().contains("ready to serve client requests")).await;
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        auth(member).authenticate(login).await.unwrap().into_inner().header.unwrap().member_id
    };

    let cluster = initial_cluster(&members[..1]);
    members[1].start(&cluster, "new");
    id_after_login(&members[1]).await;
    members[2].start(&cluster, "new");
    let old_id = id_after_login(&members[2]).await;

    wipe(&mut members[2]);
    impostor.name.clone_from(&members[2].name);
    impostor.start(&cluster, "new");
    wait_for_reason(&impostor, &format!("member c ({old_id:x}) has the same name")).await;
    impostor.kill();

    members[2].restart();
    assert_ne!(id_after_login(&members[2]).await, old_id);
}
