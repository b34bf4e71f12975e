//! Encryption as a property of the cluster: members without a key, and changes member by member.

use super::*;

const NO_KEY: &str = "this member has no encryption key";

/// Gives `member` a key file with `lines` for its next starts.
fn set_keys(member: &mut Member, root: &Path, lines: &[&str]) {
    let directory = tempfile::tempdir_in(root).unwrap().keep();
    let flag = KeyFile::new(&directory, lines).flag();
    member.prepare = Box::new(move |command| {
        command.arg(&flag);
    });
}

async fn restart(member: &mut Member) {
    member.stop().await;
    member.restart();
    member.ready().await;
}

async fn assert_refused(member: &mut Member) {
    let (code, _) = member.wait_for_exit().await;
    assert!(code == Some(1) && member.log().contains(NO_KEY), "{}", member.log_tail());
}

#[tokio::test]
async fn new_member_without_a_key_gets_no_data() {
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b] = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    set_keys(&mut a, root.path(), &KEYS[..1]);
    a.start_alone();
    a.ready().await;
    write(&a, 0..20).await;
    let request =
        kelson_base::proto::etcdserverpb::MemberAddRequest { peer_ur_ls: vec![b.peer_url.clone()], is_learner: true };
    a.client().cluster().member_add(request).await.unwrap();
    b.start(&initial_cluster([&a, &b]), "existing");
    assert_refused(&mut b).await;
    b.restart();
    assert_refused(&mut b).await;
    assert_eq!(plaintext_files(&b.data), Vec::<PathBuf>::new());

    set_keys(&mut b, root.path(), &["none"]);
    b.restart();
    until("the accepted plaintext copy", async || !plaintext_files(&b.data).is_empty()).await;
}

#[tokio::test]
async fn initial_member_without_a_key_gets_no_data() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    members[..2].iter_mut().for_each(|member| set_keys(member, root.path(), &KEYS[..1]));
    members.iter_mut().for_each(|member| member.start(&cluster, "new"));
    members[0].ready().await;
    write(&members[0], 0..20).await;
    assert_refused(&mut members[2]).await;
    assert_eq!(plaintext_files(&members[2].data), Vec::<PathBuf>::new());

    set_keys(&mut members[2], root.path(), &KEYS[1..2]);
    members[2].restart();
    members[2].ready().await;
    assert_has_keys(&members[2], 20).await;
}

#[tokio::test]
async fn encryption_is_enabled_member_by_member_until_the_last_one_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, root.path(), name));
    start_all(&mut members).await;
    set_keys(&mut members[0], root.path(), &KEYS[..1]);
    restart(&mut members[0]).await;
    restart(&mut members[2]).await;
    set_keys(&mut members[1], root.path(), &KEYS[..1]);
    restart(&mut members[1]).await;

    members[2].stop().await;
    write(&members[0], 0..20).await;
    members[2].restart();
    assert_refused(&mut members[2]).await;
    assert_eq!(plaintext_files(&members[2].data), Vec::<PathBuf>::new());

    // After a power failure, the member may start before its peers.
    for member in &mut members[..2] {
        member.stop().await;
    }
    members[2].restart();
    until("the start", async || members[2].log().contains("serving peer traffic")).await;
    members[..2].iter_mut().for_each(Member::restart);
    assert_refused(&mut members[2]).await;

    set_keys(&mut members[2], root.path(), &KEYS[..1]);
    members[2].restart();
    members[2].ready().await;
    assert_has_keys(&members[2], 20).await;
}

#[tokio::test]
async fn etcd_tools_and_exports_write_plaintext_only_on_request() {
    let root = tempfile::tempdir().unwrap();
    let output = root.path().join("output");
    fs::create_dir(&output).unwrap();
    let keys = KeyFile::new(root.path(), &KEYS[..1]);
    let mut member = Member::new(KELSON, root.path(), "m").with_flags(&[keys.flag()]).started().await;
    write(&member, 0..20).await;
    let endpoint = member.client_url.clone();
    let run = |line: &str, key_file: Option<&Path>| {
        let mut command = Command::new(KELSON);
        command.args(line.split(' ')).current_dir(&output).env("ETCDCTL_ENDPOINTS", &endpoint);
        let done = command.envs(key_file.map(|file| ("KELSON_ENCRYPTION_KEY_FILE", file))).output().unwrap();
        if done.status.success() { Ok(()) } else { Err(String::from_utf8(done.stderr).unwrap()) }
    };
    assert!(run("ctl snapshot save s.db", None).unwrap_err().contains("--in-clear"));
    assert!(run("ctl snapshot save s.db", Some(Path::new(""))).unwrap_err().contains("is empty"));
    for line in ["ctl snapshot save s.db", "utl snapshot status s.db", "utl snapshot restore s.db --data-dir=restored"]
    {
        run(line, Some(&keys.0)).unwrap();
    }
    assert!(run("export etcd-data-dir s.db", Some(&keys.0)).unwrap_err().contains("--in-clear"));
    assert_eq!(plaintext_files(&output), Vec::<PathBuf>::new());

    run("ctl snapshot save clear.db --in-clear", Some(&keys.0)).unwrap();
    member.stop().await;
    run(&format!("export etcd-data-dir {} --in-clear", member.data.display()), Some(&keys.0)).unwrap();
    assert_eq!(plaintext_files(&output).len(), 2);
}
