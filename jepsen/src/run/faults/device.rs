//! Device scenarios on chaosfs: full, failing, slow and read-only disks.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::Finding;
use super::fixture::{Fixture, POLL_INTERVAL, evict_from_page_cache};
use crate::target::Template;

/// Free space at the start of the full-disk scenario, in bytes.
const FREE_BYTES: u64 = 4 << 20;
/// Maximum number and size of the puts that fill the disk. The total exceeds any WAL preallocation.
const FULL_PUTS: usize = 6_000;
const FULL_BYTES: u32 = 40_000;
/// Time limit for the process to exit after a failed fsync.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Latency of a slow fsync.
const SLOW: Duration = Duration::from_millis(300);

pub async fn full_disk(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    // kelson's reserve can stop the puts before any write gets ENOSPC. `space_freed` covers that.
    let mut template = template.clone();
    template.environment.push(("KELSON_DISK_RESERVE_BYTES".into(), "-1".into()));
    let mut fixture = Fixture::new(&template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    let used = fixture.fs()?.bytes_used();
    fixture.fs()?.faults(|faults| faults.capacity_bytes = Some(used + FREE_BYTES));
    let mut puts = 0;
    while puts < FULL_PUTS && fixture.put(&client, FULL_BYTES).await {
        puts += 1;
    }
    let hit = fixture.fs()?.counters().faults_hit;
    if hit == 0 {
        return Ok(Finding::inconclusive(format!("the disk is not full after {puts} puts")));
    }
    // Writes that are acknowledged on the full disk must also survive.
    for _ in 0..20 {
        fixture.put(&client, 200).await;
    }
    let ended = fixture.server()?.wait_exit(Duration::from_secs(2)).await?;
    let last = format!("{:?}", fixture.operations[fixture.operations.len() - 21].outcome);
    fixture.fs()?.faults(|faults| faults.capacity_bytes = None);
    fixture.power_cut()?;
    let how = match ended {
        Some(status) => format!("the server exited ({status}) after {puts} large puts; {}", fixture.last_log_lines()),
        None => format!("the server stayed up; put {puts} returned {last}"),
    };
    Ok(match fixture.restart_and_judge().await? {
        None => Finding::valid(format!("{how}; all {} acknowledged writes survived", fixture.answered())),
        Some(wrong) => Finding::invalid(format!("{how}; after the restart: {wrong}")),
    })
}

/// Time for which the disk stays full, long enough for writers other than the WAL to hit it.
const FULL: Duration = Duration::from_secs(8);
/// Time limit for the member to recover after space is freed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn space_freed(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(&template.clone().with_small_cache(), log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    let used = fixture.fs()?.bytes_used();
    fixture.fs()?.faults(|faults| faults.capacity_bytes = Some(used));
    // Write until the server rejects a put or runs out of preallocated space.
    let mut puts = 0;
    while puts < FULL_PUTS && fixture.put(&client, FULL_BYTES).await {
        puts += 1;
    }
    let full = Instant::now();
    let mut refused = 0;
    while full.elapsed() < FULL {
        refused += u32::from(!fixture.put(&client, 200).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Take any space that kelson has freed, so that the flush of a defragmentation fails.
    fixture.fs()?.faults(|faults| faults.capacity_bytes = Some(0));
    if template.is_kelson()
        && fixture.server()?.ended()?.is_none()
        && let Err(error) = client.defragment().await
    {
        println!("    the defragmentation on the full disk returned: {error}");
    }
    let said = fixture.health().await.unwrap_or_else(|error| error.to_string());
    fixture.fs()?.faults(|faults| faults.capacity_bytes = None);
    if let Some(status) = fixture.server()?.ended()? {
        let how = format!("the server exited ({status}): {}", fixture.last_log_lines());
        return Ok(if template.is_kelson() { Finding::invalid(how) } else { Finding::valid(how) });
    }
    if refused == 0 {
        return Ok(Finding::inconclusive("the disk was not full"));
    }
    let says_why = |line: &str| line.contains("NOSPACE") && line.contains("disk full: the file system of");
    if template.is_kelson() && !fixture.server()?.log_text()?.lines().any(says_why) {
        return Ok(Finding::invalid(format!(
            "the NOSPACE alarm does not name the full disk: {}",
            fixture.last_log_lines()
        )));
    }
    let free = Instant::now();
    loop {
        let is_written = fixture.put(&client, 200).await;
        let says = fixture.health().await.unwrap_or_else(|error| error.to_string());
        if is_written && says.is_empty() {
            break;
        }
        if free.elapsed() > RECOVERY_TIMEOUT {
            let wrong = format!(
                "not recovered {RECOVERY_TIMEOUT:?} after space was freed; put acknowledged: {is_written}, health: \
                 {says}"
            );
            return Ok(Finding::invalid(wrong));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let how = format!(
        "{refused} puts rejected, health: {said}; recovered {:.1} s after space was freed",
        free.elapsed().as_secs_f64()
    );
    Ok(match fixture.judge(&client).await? {
        None => Finding::valid(format!("{how}; all {} acknowledged writes survived", fixture.answered())),
        Some(wrong) => Finding::invalid(format!("{how}; {wrong}")),
    })
}

pub async fn failed_sync(template: &Template, log: PathBuf, every: bool) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    fixture.fs()?.faults(|faults| {
        faults.fail_all_syncs = every;
        faults.fail_sync_in = Some(1);
    });
    let started = Instant::now();
    let mut after = 0;
    let mut ended = None;
    while ended.is_none() && started.elapsed() < EXIT_TIMEOUT {
        let hit = fixture.fs()?.counters().faults_hit > 0;
        let answered = fixture.put(&client, 200).await;
        // Count writes that were sent after the failure and still acknowledged.
        after += u32::from(hit && answered);
        ended = fixture.server()?.ended()?;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    if fixture.fs()?.counters().faults_hit == 0 {
        return Ok(Finding::inconclusive("the server never called fsync"));
    }
    fixture.fs()?.faults(|faults| faults.fail_all_syncs = false);
    fixture.power_cut()?;
    let words = fixture.last_log_lines();
    let wrong = fixture.restart_and_judge().await?;
    let how = match ended {
        Some(status) => format!("the server exited ({status}): {words}"),
        None => format!("the server kept running for {EXIT_TIMEOUT:?} and acknowledged {after} writes"),
    };
    Ok(match wrong {
        None if ended.is_some() && after == 0 => {
            Finding::valid(format!("{how}; all {} acknowledged writes survived", fixture.answered()))
        }
        None => Finding::invalid(format!("{how}; {after} acknowledged after the failure; no data was lost")),
        Some(wrong) => {
            Finding::invalid(format!("{how}; {after} acknowledged after the failure; after a power cut: {wrong}"))
        }
    })
}

pub async fn failed_write(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    fixture.fs()?.faults(|faults| faults.fail_write_in = Some(1));
    let mut ended = None;
    for _ in 0..200 {
        fixture.put(&client, 200).await;
        ended = fixture.server()?.ended()?;
        if ended.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    if fixture.fs()?.counters().faults_hit == 0 {
        return Ok(Finding::inconclusive("the server never wrote to the disk"));
    }
    fixture.power_cut()?;
    let how = match ended {
        Some(status) => format!("the server exited ({status}): {}", fixture.last_log_lines()),
        None => "the server kept running".to_owned(),
    };
    Ok(match fixture.restart_and_judge().await? {
        None => Finding::valid(format!("{how}; all {} acknowledged writes survived", fixture.answered())),
        Some(wrong) => Finding::invalid(format!("{how}; after a power cut: {wrong}")),
    })
}

pub async fn slow_sync(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 20, 200).await?;
    fixture.fs()?.faults(|faults| faults.slow_sync = Some(SLOW));
    // The first put may share an fsync that is already in flight.
    fixture.put(&client, 200).await;
    let mut latencies = Vec::new();
    for _ in 0..5 {
        let started = Instant::now();
        if fixture.put(&client, 200).await {
            latencies.push(started.elapsed());
        }
    }
    fixture.fs()?.faults(|faults| faults.slow_sync = None);
    fixture.power_cut()?;
    let wrong = fixture.restart_and_judge().await?;
    Ok(judge_slow_sync(&latencies, wrong.as_deref()))
}

/// Judges the latencies of the acknowledged puts, and any violation found after the power cut.
fn judge_slow_sync(latencies: &[Duration], violation: Option<&str>) -> Finding {
    let fastest = latencies.iter().min();
    let observed = match fastest {
        Some(latency) => format!("the fastest put took {} ms", latency.as_millis()),
        None => "no timed put was acknowledged while fsyncs were slow".to_owned(),
    };
    match (violation, fastest) {
        (Some(violation), _) => Finding::invalid(format!("{observed}; after a power cut: {violation}")),
        (None, None) => Finding::inconclusive(observed),
        (None, Some(latency)) if *latency < SLOW => Finding::invalid(format!("{observed}, less than one fsync")),
        (None, Some(_)) => Finding::valid(format!("{observed}; all acknowledged writes survived")),
    }
}

/// Number of 1 MB puts: more than a member caches of its WAL, but too few to trigger a snapshot.
const COLD_PUTS: usize = 24;
/// Latency of each read from the slow disk. `COLD` is the duration of the fault.
const COLD_READ: Duration = Duration::from_millis(2500);
const COLD: Duration = Duration::from_secs(8);

pub async fn cold_log(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, COLD_PUTS, 1_000_000).await?;
    evict_from_page_cache(&fixture.data_dir().join("member/log"))?;
    let revision = client.head().await?;
    fixture.fs()?.faults(|faults| faults.slow_read = Some(COLD_READ));
    let (started, mut longest) = (Instant::now(), Duration::ZERO);
    let learner = fixture.join(&client).await?;
    while started.elapsed() < COLD {
        let asked = Instant::now();
        longest = longest.max(client.head().await.map_or(COLD, |_| asked.elapsed()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    fixture.fs()?.faults(|faults| faults.slow_read = None);
    let (reads, has_all) = (fixture.fs()?.counters().faults_hit, learner.reaches(revision).await?);
    let how =
        format!("{reads} disk reads took {COLD_READ:?} each; slowest get: {longest:.1?}; learner caught up: {has_all}");
    Ok(match (reads, has_all && longest < COLD_READ / 2) {
        (0, _) => Finding::inconclusive(how),
        (_, true) => Finding::valid(how),
        (_, false) => Finding::invalid(how),
    })
}

pub async fn read_only(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, true)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    fixture.kill()?;
    fixture.fs()?.faults(|faults| faults.read_only = true);
    let started = fixture.start().await?;
    let ended = fixture.server()?.ended()?;
    let words = fixture.last_log_lines();
    fixture.fs()?.faults(|faults| faults.read_only = false);
    let how = match (started, ended) {
        (Ok(_), _) => return Ok(Finding::invalid("the server started and serves requests on a read-only file system")),
        (Err(_), Some(status)) if !status.success() => format!("the server exited ({status}): {words}"),
        (Err(error), _) => {
            return Ok(Finding::invalid(format!("the server did not exit with an error: {error}; {words}")));
        }
    };
    Ok(match fixture.restart_and_judge().await? {
        None => Finding::valid(how),
        Some(wrong) => Finding::invalid(format!("{how}; after the disk became writable again: {wrong}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Verdict;

    #[test]
    fn slow_sync_passes_only_if_acknowledged_puts_waited() {
        assert_eq!(judge_slow_sync(&[SLOW], None).verdict, Verdict::Valid);
        assert_eq!(judge_slow_sync(&[SLOW, SLOW / 2], None).verdict, Verdict::Invalid);
        assert_eq!(judge_slow_sync(&[], None).verdict, Verdict::Inconclusive);
        assert_eq!(judge_slow_sync(&[], Some("lost write")).verdict, Verdict::Invalid);
    }
}
