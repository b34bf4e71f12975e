//! Snapshot scenarios: unread downloads, corrupt files, leftover temporary files and an interrupted
//! restore.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tonic::transport::Endpoint;

use super::Finding;
use super::fixture::{Fixture, POLL_INTERVAL, START_MAX, lines_about, paths_below};
use crate::chaosfs::SECTOR;
use crate::client::Client;
use crate::proto::etcdserverpb::SnapshotRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::target::{NotReady, Template};

/// Number and size of the puts. The total exceeds the socket buffers and flow-control windows.
const PUTS: usize = 24;
const PUT_BYTES: u32 = 1_000_000;
/// Number of clients that request a snapshot, one after another.
const STALLED_DOWNLOADS: usize = 30;
const DOWNLOAD_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of temporary snapshot copies that those clients may cause.
const COPIES_MAX: usize = 3;
/// Number of restores to kill, each slightly later than the last.
const KILLS: u32 = 25;
/// Enough writes to trigger a snapshot and a log purge when snapshots are frequent.
const SMALL_PUTS: usize = 200;
/// If the snapshot files are unchanged for this long, no further snapshot is pending.
const SETTLED: Duration = Duration::from_secs(4);
/// Fragment of the line that kelson logs when it rejects a received snapshot.
const REFUSED: &str = "rejecting a peer's snapshot";
/// The prefix of the fixture's keys.
const KEY_PREFIX: &[u8] = b"fault/";

pub async fn stalled_downloads(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, PUTS, PUT_BYTES).await?;
    let pid = fixture.server()?.pid();
    let (before, mut most, mut hogs) = (unlinked_files(pid)?, 0, Vec::new());
    for _ in 0..STALLED_DOWNLOADS {
        let mut hog = MaintenanceClient::new(Endpoint::from_shared(template.url())?.connect().await?);
        let unread = tokio::time::timeout(DOWNLOAD_INTERVAL, hog.snapshot(SnapshotRequest {})).await;
        hogs.push((hog, unread));
        tokio::time::sleep(DOWNLOAD_INTERVAL).await;
        most = most.max(unlinked_files(pid)?.saturating_sub(before));
    }
    let is_served = fixture.put(&client, 200).await;
    let how =
        format!("temporary files held by {STALLED_DOWNLOADS} unread snapshots: {most}; put acknowledged: {is_served}");
    Ok(if most <= COPIES_MAX && is_served { Finding::valid(how) } else { Finding::invalid(how) })
}

/// Counts the deleted files that a process holds open. They use disk space but appear in no
/// directory.
fn unlinked_files(pid: u32) -> anyhow::Result<usize> {
    let open = std::fs::read_dir(format!("/proc/{pid}/fd"))?.filter_map(|entry| entry.ok()?.path().read_link().ok());
    Ok(open.filter(|file| file.to_string_lossy().ends_with("(deleted)")).count())
}

pub async fn corrupt_at_startup(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (mut fixture, _, file) = with_snapshot(template, log).await?;
    fixture.kill()?;
    let damage = corrupt_file(&file.with_file_name("MANIFEST"))?;
    if let Some(wrong) = fixture.restart_and_judge().await? {
        return Ok(Finding::invalid(format!("{damage}; {wrong}")));
    }
    fixture.kill()?;
    // The WAL has been purged, so these records have no other copy.
    let damage = corrupt_file(&file)?;
    let has_exited = matches!(fixture.start().await?, Err(NotReady::Ended(_)));
    let is_named = !lines_about(&fixture.server()?.log_text()?, &file.to_string_lossy()).is_empty();
    let how = format!("survived a corrupt manifest; {damage}; exited: {has_exited}, named the file: {is_named}");
    Ok(if has_exited && is_named { Finding::valid(how) } else { Finding::invalid(how) })
}

pub async fn corrupt_for_learner(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (fixture, client, file) = with_snapshot(template, log).await?;
    let (revision, damage) = (client.head().await?, corrupt_entries(&file)?);
    let learner = fixture.join(&client).await?;
    let has_all = learner.reaches(revision).await?;
    Ok(match learner.server.log_text()?.matches(REFUSED).count() {
        0 if has_all => Finding::valid(format!("{damage}; the learner reached revision {revision}")),
        0 => Finding::invalid(format!("{damage}; the learner did not catch up: {}", learner.server.log_tail())),
        refused => Finding::invalid(format!("{damage}; corrupt snapshots sent to the learner: {refused}")),
    })
}

pub async fn leftovers(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (mut fixture, _, file) = with_snapshot(template, log).await?;
    fixture.kill()?;
    let leftovers = ["sending-9998", "0000009999.data", "MANIFEST.new"].map(|name| file.with_file_name(name));
    for path in &leftovers {
        std::fs::copy(&file, path)?;
    }
    if let Some(wrong) = fixture.restart_and_judge().await? {
        return Ok(Finding::invalid(wrong));
    }
    Ok(match leftovers.iter().find(|path| path.exists()) {
        None => Finding::valid(format!(
            "the temporary files were deleted; all {} acknowledged writes survived",
            fixture.answered()
        )),
        Some(left) => Finding::invalid(format!("{} was not deleted", left.display())),
    })
}

/// Starts a member and waits until it has written a snapshot and has no other pending. Also returns
/// the path of its newest data file.
async fn with_snapshot(template: &Template, log: PathBuf) -> anyhow::Result<(Fixture, Client, PathBuf)> {
    let mut fixture = Fixture::new(&template.clone().with_installs(), log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, SMALL_PUTS, 1000).await?;
    let (started, mut newest, mut since) = (Instant::now(), None, Instant::now());
    while started.elapsed() < START_MAX {
        let paths = paths_below(&fixture.data_dir().join("member/state/data"));
        let now = paths.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "data")).max();
        if now != newest {
            (newest, since) = (now, Instant::now());
        } else if let Some(file) = now.filter(|_| since.elapsed() > SETTLED) {
            return Ok((fixture, client, file));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!("timed out waiting for a stable snapshot in member/state/data")
}

/// Flips a bit in every sector of a file, so that any read hits corruption.
fn corrupt_file(path: &Path) -> anyhow::Result<String> {
    let mut bytes = std::fs::read(path)?;
    bytes.iter_mut().rev().step_by(SECTOR).for_each(|byte| *byte ^= 1);
    std::fs::File::options().write(true).open(path)?.write_all_at(&bytes, 0)?;
    Ok(format!("{} with a bit flipped in each sector", path.display()))
}

/// Flips a bit in the index entries at the end of a data file, which its records can replace.
fn corrupt_entries(path: &Path) -> anyhow::Result<String> {
    let bytes = std::fs::read(path)?;
    let at = bytes.windows(KEY_PREFIX.len()).rposition(|window| window == KEY_PREFIX);
    let at = at.ok_or_else(|| anyhow::anyhow!("{} has no unencrypted key", path.display()))?;
    std::fs::File::options().write(true).open(path)?.write_all_at(&[bytes[at] ^ 1], at as u64)?;
    Ok(format!("{} with a bit flipped at byte {at}", path.display()))
}

pub async fn restore_killed(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, PUTS, PUT_BYTES).await?;
    let revision = client.head().await?;
    let (file, data_dir) = (fixture.data_dir().with_file_name("snapshot.db"), fixture.data_dir());
    std::fs::write(&file, client.snapshot().await?)?;
    fixture.kill()?;
    std::fs::remove_dir_all(&data_dir)?;

    let started = Instant::now();
    anyhow::ensure!(restore(template, &file, &data_dir).status()?.success(), "restoring an intact snapshot failed");
    let takes = started.elapsed();
    let (mut refused, mut whole) = (0, 0);
    for kill in 0..KILLS {
        if data_dir.exists() {
            std::fs::remove_dir_all(&data_dir)?;
        }
        let mut restoring = restore(template, &file, &data_dir).spawn()?;
        tokio::time::sleep(takes * kill / KILLS).await;
        restoring.kill()?;
        restoring.wait()?;
        if !data_dir.exists() {
            continue;
        }
        match fixture.start().await? {
            Err(_) => refused += 1,
            Ok(client) => match client.head().await? {
                found if found == revision => whole += 1,
                found => {
                    return Ok(Finding::invalid(format!(
                        "kill {kill}: the server started at revision {found}, expected {revision}"
                    )));
                }
            },
        }
        fixture.kill()?;
    }
    let how = format!(
        "{KILLS} killed restores: {refused} left a directory that fails to start, {whole} completed, the rest \
         left nothing"
    );
    Ok(if refused > 0 { Finding::valid(how) } else { Finding::inconclusive(how) })
}

/// Builds the target's `etcdutl snapshot restore` command for a single member.
fn restore(template: &Template, file: &Path, data_dir: &Path) -> Command {
    let is_kelson = template.is_kelson();
    let sibling = Some(template.binary.with_file_name("etcdutl")).filter(|path| path.exists());
    let mut command =
        Command::new(if is_kelson { template.binary.clone() } else { sibling.unwrap_or("etcdutl".into()) });
    let member = template.single_member();
    command.args(is_kelson.then_some("utl")).args(["snapshot", "restore"]).arg(file);
    command.arg("--data-dir").arg(data_dir).args([
        "--name",
        &member.name,
        "--initial-cluster",
        &member.initial_cluster,
    ]);
    command.args(["--initial-advertise-peer-urls", &member.peer_url]).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
