//! The steps that stop members or damage their files.

use std::os::unix::fs::FileExt;

use anyhow::Context;
use rustix::process::Signal;

use super::fixture::{Fixture, TimedOut, WAIT_MAX};
use super::mounts::Mount;
use super::{MEMORY_LIMIT_BYTES, MIB, writers};
use crate::target::ServerFailed;

async fn stop_all(fixture: &Fixture) -> anyhow::Result<()> {
    let cluster = &fixture.cluster;
    for member in 0..cluster.size() {
        cluster.may_exit(member, true);
        cluster.signal(member, Signal::TERM)?;
        let status = cluster.wait_exit(member, WAIT_MAX).await?;
        anyhow::ensure!(status.is_some(), TimedOut(format!("member {member} ignored SIGTERM for {WAIT_MAX:?}")));
        cluster.may_exit(member, false);
    }
    Ok(())
}

pub async fn restart(fixture: &Fixture) -> anyhow::Result<String> {
    stop_all(fixture).await?;
    fixture.start_members().await
}

pub async fn crash(fixture: &Fixture) -> anyhow::Result<String> {
    for member in 0..fixture.plan.members {
        fixture.cluster.kill(member)?;
    }
    fixture.start_members().await
}

/// Returns a follower, and directs the writes away from it.
async fn choose_follower(fixture: &Fixture) -> anyhow::Result<u32> {
    let (leader, _) = fixture.leader().await?;
    fixture.entry_member.set(leader);
    Ok((leader + 1) % fixture.plan.members)
}

pub async fn kill_follower(fixture: &Fixture) -> anyhow::Result<String> {
    let follower = choose_follower(fixture).await?;
    fixture.cluster.kill(follower)?;
    Ok(format!("member {follower} is down"))
}

pub async fn make_state_read_only(fixture: &Fixture) -> anyhow::Result<String> {
    let follower = choose_follower(fixture).await?;
    fixture.cluster.may_exit(follower, true);
    let _mount = Mount::read_only(&fixture.state_dir(follower))?;
    // The follower cannot keep all these updates in memory.
    let updates = writers::rewrite(fixture, MEMORY_LIMIT_BYTES).await;
    updates.with_context(|| format!("only member {follower} cannot write its files"))?;
    let status = fixture.cluster.wait_exit(follower, WAIT_MAX).await?;
    let status = status.ok_or_else(|| TimedOut(format!("member {follower} cannot write its files, but still runs")))?;
    anyhow::ensure!(!status.success(), ServerFailed(format!("member {follower} exited without an error")));
    fixture.cluster.may_exit(follower, false);
    Ok(format!("member {follower} exited ({status}), and the others took {} MiB", MEMORY_LIMIT_BYTES / MIB))
}

pub async fn flip_bits(fixture: &Fixture) -> anyhow::Result<String> {
    stop_all(fixture).await?;
    for member in 0..fixture.plan.members {
        let mut files = fixture.data_files(member)?;
        files.retain(|(_, bytes)| *bytes >= MIB);
        anyhow::ensure!(files.len() >= 2 * fixture.plan.members as usize, "member {member} has too few data files");
        // The files are far apart in the history, so every record keeps an intact copy. The last
        // member gets its newest file, which a start verifies.
        let (path, bytes) = &files[(files.len() - 1) * (member as usize + 1) / fixture.plan.members as usize];
        let offset = fixture.rng.borrow_mut().between(bytes / 4, bytes / 2);
        let file = std::fs::File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ 1], offset)?;
    }
    fixture.start_members().await
}
