//! The migration methods that include an outage. Each follows the manual, with kills in between.

use std::time::Duration;

use anyhow::Context;

use super::fixture::{FENCE, Fixture, SOURCE, TARGET, Wait};
use super::side::{MEMBERS, Member};
use crate::check::migration::{CUTOVER, FAILOVER, FENCED, all_keys};
use crate::history::op::Request;
use crate::target::Server;

/// The fault window in which `kelson migrate --finish` is killed.
pub const KILL_FINISH: &str = "kill-finish";
/// Time for which watches stay on the source after `--finish`. Several leases become due in it.
const LINGER: Duration = Duration::from_secs(2);
/// The log line of a member that has completed its import but has no quorum.
const IMPORTED: &str = "no leader yet";

/// Replaces etcd by kelson on each member. The first one is killed early and after its import.
pub async fn in_place(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.kill_member(SOURCE).await?;
    fixture.wait_for_expiry().await?;
    let window = fixture.windows.open(CUTOVER, &[]);
    let follower = (fixture.sides[SOURCE].leader().await.unwrap_or(0) + 1) % MEMBERS;
    restart_as_kelson(fixture, follower)?;
    fixture.pause(500).await?;
    restart_as_kelson(fixture, follower)?;
    let wait = Wait::until("the first import is complete");
    loop {
        let server = fixture.sides[SOURCE].members[follower].server.as_ref().context("the member is not running")?;
        if server.log_text()?.contains(IMPORTED) {
            break;
        }
        fixture.tick(&wait).await?;
    }
    for offset in 0..MEMBERS {
        restart_as_kelson(fixture, (follower + offset) % MEMBERS)?;
        fixture.pause(300).await?;
    }
    fixture.wait_for_side(SOURCE).await?;
    fixture.windows.close(window, "all members serve as kelson");
    fixture.exercise(SOURCE).await
}

fn restart_as_kelson(fixture: &mut Fixture, index: usize) -> std::io::Result<()> {
    let member = &mut fixture.sides[SOURCE].members[index];
    member.kill()?;
    member.template = fixture.kelson.clone();
    member.template.arguments.push("--migrate-from-etcd".into());
    member.start()
}

/// Disconnects the clients and restores a snapshot. The target's first start is killed.
pub async fn snapshot(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.kill_member(SOURCE).await?;
    fixture.wait_for_expiry().await?;
    let window = fixture.windows.open(CUTOVER, &[]);
    fixture.router.route(Vec::new());
    fixture.restore(false).await?;
    fixture.kill_side(SOURCE)?;
    fixture.sides[TARGET].members.iter_mut().try_for_each(Member::start)?;
    fixture.pause(500).await?;
    fixture.kill_side(TARGET)?;
    fixture.start_side(TARGET).await?;
    move_clients(fixture, window).await
}

/// Replicates into a data directory, finishes, and starts a member on the directory.
pub async fn directory(fixture: &mut Fixture) -> anyhow::Result<()> {
    replicate_to_directory(fixture, false).await?;
    fixture.wait_for_expiry().await?;
    let window = fixture.windows.open(CUTOVER, &[]);
    finish(fixture).await?;
    fixture.start_side(TARGET).await?;
    move_clients(fixture, window).await
}

/// Replicates into a running cluster and finishes.
pub async fn cluster(fixture: &mut Fixture, has_replica_mode: bool) -> anyhow::Result<()> {
    fixture.restore(has_replica_mode).await?;
    fixture.start_side(TARGET).await?;
    // Releases without the replica mode also take only one URL for each side.
    let urls = if has_replica_mode { MEMBERS } else { 1 };
    fixture.replicator_arguments = vec![
        "migrate".into(),
        format!("--from={}", fixture.sides[SOURCE].urls(urls)),
        format!("--to={}", fixture.sides[TARGET].urls(urls)),
    ];
    fixture.start_replicator()?;
    fixture.catch_up().await?;
    fixture.kill_member(SOURCE).await?;
    fixture.restart_replicator().await?;
    fixture.kill_member(TARGET).await?;
    fixture.compact().await?;
    fixture.wait_for_expiry().await?;
    let window = fixture.windows.open(CUTOVER, &[]);
    finish(fixture).await?;
    move_clients(fixture, window).await
}

/// Lets a standby fall behind the watches, kills the source, and finishes without it.
pub async fn standby(fixture: &mut Fixture) -> anyhow::Result<()> {
    replicate_to_directory(fixture, true).await?;
    fixture.wait_for_expiry().await?;
    let reported = fixture.catch_up().await?;
    fixture.kill_replicator()?;
    fixture.advance().await?;
    let window = fixture.windows.open(FAILOVER, &[]);
    fixture.router.route(Vec::new());
    fixture.kill_side(SOURCE)?;
    let mut arguments = vec!["migrate".into(), "--finish".into(), "--without-source".into()];
    arguments.extend(fixture.sides[TARGET].members[0].directory_flags());
    let command = fixture.spawn(&arguments)?;
    fixture.pause(150).await?;
    if !interrupt(fixture, command, "early")? {
        fixture.run(&arguments).await?;
    }
    fixture.start_side(TARGET).await?;
    // The checker derives the surviving revisions from the first state, before any lease expires.
    let client = fixture.sides[TARGET].members[0].client.clone();
    let hash = fixture.send(&client, Request::HashKv(0)).await?;
    let bumped = hash.member.map(|member| member.compact_revision).filter(|revision| *revision > reported);
    fixture.send(&client, Request::Range(all_keys(bumped.unwrap_or(hash.rev)))).await?;
    let evidence = format!("the source is dead, and the standby had reported revision {reported}");
    fixture.windows.close_with(window, evidence, reported.unsigned_abs());
    fixture.router.route(fixture.sides[TARGET].addresses());
    fixture.exercise(TARGET).await
}

async fn replicate_to_directory(fixture: &mut Fixture, is_standby: bool) -> anyhow::Result<()> {
    fixture.sides[TARGET].truncate(1);
    fixture.metrics = Some(fixture.free_address()?);
    fixture.replicator_arguments = vec!["migrate".into(), format!("--from={}", fixture.sides[SOURCE].urls(MEMBERS))];
    fixture.replicator_arguments.extend(fixture.sides[TARGET].members[0].directory_flags());
    fixture.replicator_arguments.extend(is_standby.then(|| "--standby".to_owned()));
    fixture.start_replicator()?;
    fixture.restart_replicator().await?;
    // A compaction beyond the copy forces a second snapshot.
    fixture.kill_replicator()?;
    fixture.advance().await?;
    fixture.compact().await?;
    fixture.start_replicator()?;
    fixture.catch_up().await?;
    fixture.kill_member(SOURCE).await?;
    fixture.restart_replicator().await?;
    fixture.compact().await
}

/// Runs `--finish --fence`, which is killed early and once the fence is up. Then kills the source.
async fn finish(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.kill_replicator()?;
    let mut arguments = fixture.replicator_arguments.clone();
    arguments.push("--finish".into());
    arguments.extend(FENCE.map(String::from));
    let window = fixture.windows.open(FENCED, &[]);
    let command = fixture.spawn(&arguments)?;
    fixture.pause(100).await?;
    let mut is_finished = interrupt(fixture, command, "early")?;
    if !is_finished {
        let mut command = fixture.spawn(&arguments)?;
        let wait = Wait::until("the source is fenced");
        while command.ended()?.is_none() && !fixture.is_fenced(SOURCE).await {
            fixture.tick(&wait).await?;
        }
        fixture.pause(100).await?;
        is_finished = interrupt(fixture, command, "after the fence")?;
    }
    if !is_finished {
        fixture.run(&arguments).await?;
    }
    tokio::time::sleep(LINGER).await;
    fixture.kill_side(SOURCE)?;
    fixture.windows.close(window, "--finish succeeded");
    Ok(())
}

/// Kills a `--finish` command. Returns true if it has already succeeded.
fn interrupt(fixture: &Fixture, mut command: Server, moment: &str) -> anyhow::Result<bool> {
    if let Some(status) = command.ended()? {
        return Ok(status.success());
    }
    let window = fixture.windows.open(KILL_FINISH, &[]);
    command.kill(|| ())?;
    fixture.windows.close(window, format!("killed {moment}"));
    Ok(false)
}

async fn move_clients(fixture: &mut Fixture, cutover: usize) -> anyhow::Result<()> {
    fixture.windows.close(cutover, "the source is dead, and the target serves");
    fixture.router.route(fixture.sides[TARGET].addresses());
    fixture.exercise(TARGET).await
}
