//! Process and disk nemeses: kills, rolling restarts, pauses, power cuts, clock jumps and I/O
//! faults.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::lane::{Fault, Outcome, wait};
use super::schedule::Kind;
use crate::chaosfs::{Counters, Faults};
use crate::cluster::Cluster;
use crate::history::files::DataLoss;

/// Time limit for a member to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for a process to show as stopped after SIGSTOP.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Extra time for which a disk fault is held if no I/O has hit it yet. The server may be writing to
/// preallocated files.
const EXTRA_HOLD_MAX: Duration = Duration::from_secs(15);
/// Time to wait for a member to exit after a failed fsync. It may check its WAL only periodically,
/// and the host may be busy.
const SYNC_ERROR_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Range of times for which fsyncs stall before half of the power cuts, in milliseconds.
const HOLD_SYNCS_MS: (u64, u64) = (5, 300);
/// Range of latencies of a slow fsync, in milliseconds.
const SLOW_SYNC_MS: (u64, u64) = (20, 800);
/// Share of the kills that follow a defragmentation request. Independent faults would rarely hit
/// the moment in which a member rewrites its files.
const DEFRAG_SHARE: f64 = 0.3;
/// Range of times to wait for that request, in milliseconds.
const DEFRAG_MS: (u64, u64) = (5, 100);
/// Clock offsets, in seconds.
const JUMP_SECONDS: [i64; 6] = [1, -1, 30, -30, 3600, -86_400];

impl Fault<'_> {
    pub(super) async fn inject_process_fault(&mut self) -> anyhow::Result<Outcome> {
        match self.step.kind {
            Kind::Rolling => self.rolling().await,
            Kind::Pause => self.freeze().await,
            Kind::Clock => self.clock().await,
            Kind::PowerCut => self.power_cut().await,
            _ => self.kill().await,
        }
    }

    async fn kill(&mut self) -> anyhow::Result<Outcome> {
        let members = self.resolve_targets().await;
        let mut when = "";
        if let Some(member) = members.first().filter(|_| self.rng.chance(DEFRAG_SHARE)) {
            let timeout = Duration::from_millis(self.rng.between(DEFRAG_MS.0, DEFRAG_MS.1));
            let is_done = self.cluster.client(*member, timeout)?.defragment().await.is_ok();
            when = if is_done { " just after a defrag" } else { " with a defrag requested" };
        }
        let mut gone = Vec::new();
        for member in &members {
            gone.extend(self.cluster.kill(*member)?);
        }
        self.hold().await;
        for member in &members {
            self.cluster.start(*member)?;
        }
        let evidence = format!("{:?}: {} killed{when}, down for {} ms", self.step.whom, gone.len(), self.step.hold_ms);
        Ok(Outcome { evidence, effect: gone.len() as u64 })
    }

    async fn power_cut(&mut self) -> anyhow::Result<Outcome> {
        let members = self.resolve_targets().await;
        if self.rng.chance(0.5) {
            for member in &members {
                self.cluster.disk(*member, |fs| fs.hold_syncs());
            }
            let hold = self.rng.between(HOLD_SYNCS_MS.0, HOLD_SYNCS_MS.1);
            tokio::time::sleep(Duration::from_millis(hold)).await;
        }
        let keep = *self.rng.pick(&[0.0, 0.5, 0.9]);
        let mut sum = DataLoss::default();
        // Kill all targets before cutting any disk, so that the cut is simultaneous.
        for member in &members {
            self.cluster.kill(*member)?;
        }
        for member in &members {
            let cut = self.cluster.power_cut(*member, keep, self.rng.bits()).inspect_err(|error| {
                // The disk is unavailable, so the member cannot restart on its data.
                self.windows.fail(format!("simulating a power cut on member {member}: {error}"));
            })?;
            sum.add(&DataLoss {
                members: 1,
                pages_unsynced: cut.pages_dirty,
                pages_lost: cut.pages_lost,
                pages_torn: cut.pages_torn,
                entries_lost: cut.entries_lost,
            });
        }
        self.windows.record_loss(self.number, sum);
        self.hold().await;
        for member in &members {
            self.cluster.start(*member)?;
        }
        let evidence = format!(
            "{:?}: {} powered off, {} of {} unsynced pages lost, {} torn",
            self.step.whom,
            members.len(),
            sum.pages_lost,
            sum.pages_unsynced,
            sum.pages_torn
        );
        Ok(Outcome { evidence, effect: members.len() as u64 })
    }

    async fn rolling(&mut self) -> anyhow::Result<Outcome> {
        let mut ended = Vec::new();
        for member in 0..self.cluster.size() {
            if *self.stop.borrow() && !ended.is_empty() {
                break;
            }
            self.windows.set_targets(self.number, &(0..=member).collect::<Vec<_>>());
            let started = Instant::now();
            // Tell the guard that this exit is expected.
            self.cluster.may_exit(member, true);
            let told = self.cluster.signal(member, Signal::TERM)?;
            let status = self.cluster.wait_exit(member, EXIT_TIMEOUT).await?;
            self.cluster.may_exit(member, false);
            match (told, status) {
                (Some(_), Some(status)) => ended.push(format!("{status} after {} ms", started.elapsed().as_millis())),
                (Some(pid), None) => {
                    let text = format!(
                        "process {pid} is still running {EXIT_TIMEOUT:?} after SIGTERM: {}",
                        self.cluster.tail(member)
                    );
                    self.windows.broken("does not end", member, text);
                    self.cluster.kill(member)?;
                }
                (None, _) => {}
            }
            self.hold().await;
            self.cluster.start(member)?;
            let answered = Instant::now();
            while !self.cluster.answers(member).await && answered.elapsed() < EXIT_TIMEOUT {}
        }
        Ok(Outcome { evidence: ended.join(", "), effect: ended.len() as u64 })
    }

    async fn freeze(&mut self) -> anyhow::Result<Outcome> {
        let members = self.resolve_targets().await;
        let mut stopped = 0;
        for member in &members {
            if let Some(pid) = self.cluster.signal(*member, Signal::STOP)? {
                stopped += u64::from(is_stopped(pid).await);
            }
        }
        let started = Instant::now();
        self.hold().await;
        let held = started.elapsed();
        for member in &members {
            self.cluster.signal(*member, Signal::CONT)?;
        }
        let evidence = format!("{:?}: {stopped} paused for {} ms", self.step.whom, held.as_millis());
        Ok(Outcome { evidence, effect: stopped * (held.as_millis() as u64).max(1) })
    }

    async fn clock(&mut self) -> anyhow::Result<Outcome> {
        let members = self.resolve_targets().await;
        let seconds = *self.rng.pick(&JUMP_SECONDS);
        let before = std::time::SystemTime::now();
        for member in &members {
            std::fs::write(self.cluster.clock_file(*member), format!("{seconds:+}\n"))?;
        }
        self.hold().await;
        for member in &members {
            std::fs::write(self.cluster.clock_file(*member), "+0\n")?;
        }
        let preloaded = members.iter().filter(|member| self.cluster.pid(**member).is_some_and(is_faked)).count();
        let held = before.elapsed().unwrap_or_default().as_millis();
        let evidence = format!("{:?}: {preloaded} with a clock skew of {seconds:+} s for {held} ms", self.step.whom);
        Ok(Outcome { evidence, effect: preloaded as u64 })
    }

    pub(super) async fn inject_disk_fault(&mut self) -> anyhow::Result<Outcome> {
        let members = self.resolve_targets().await;
        let kind = self.step.kind;
        let delay = Duration::from_millis(self.rng.between(SLOW_SYNC_MS.0, SLOW_SYNC_MS.1));
        let all_syncs = self.rng.chance(0.5);
        let hits = |member: u32| self.cluster.disk(member, |fs| fs.counters());
        let before: Vec<_> = members.iter().map(|member| hits(*member).unwrap_or_default()).collect();
        let may_exit = match kind {
            Kind::SlowSync => false,
            Kind::DiskFull => self.cluster.exits_when_full(),
            _ => true,
        };
        for member in &members {
            self.cluster.may_exit(*member, may_exit);
            self.cluster.disk(*member, |fs| {
                let used = fs.bytes_used();
                fs.faults(|faults| match kind {
                    Kind::DiskFull => faults.capacity_bytes = Some(used),
                    Kind::SlowSync => faults.slow_sync = Some(delay),
                    _ if all_syncs => faults.fail_all_syncs = true,
                    _ => faults.fail_sync_in = Some(1),
                });
            });
        }
        self.hold().await;
        let until = Instant::now() + EXTRA_HOLD_MAX;
        let met = |(member, before): (&u32, &Counters)| {
            let hit = |after: Counters| match kind {
                Kind::SlowSync => syncs(&after) > syncs(before),
                _ => after.faults_hit > before.faults_hit,
            };
            hits(*member).is_some_and(hit)
        };
        while !members.iter().zip(&before).any(met) && Instant::now() < until {
            if !wait(Duration::from_millis(100), &mut self.stop).await {
                break;
            }
        }
        let mut story = Vec::new();
        let mut effect = 0;
        for (member, before) in members.iter().zip(before) {
            self.cluster.disk(*member, |fs| fs.faults(Faults::end));
            let after = hits(*member).unwrap_or_default();
            effect += match kind {
                Kind::SlowSync => syncs(&after) - syncs(&before),
                _ => after.faults_hit - before.faults_hit,
            };
            // A recent I/O error may still be about to terminate the process, so wait even if the
            // run has stopped.
            let limit =
                if may_exit && after.faults_hit > before.faults_hit { SYNC_ERROR_EXIT_TIMEOUT } else { Duration::ZERO };
            let ended = exit_within(self.cluster, *member, limit).await;
            story.extend(ended.map(|status| format!("member {member} exited ({status})")));
            self.cluster.may_exit(*member, false);
            self.cluster.start(*member)?;
        }
        let what = match kind {
            Kind::DiskFull => format!("{effect} ENOSPC errors"),
            Kind::SlowSync => format!("{effect} fsyncs delayed by {delay:?}"),
            _ => format!("{effect} fsyncs failed"),
        };
        Ok(Outcome { evidence: format!("{:?}: {what} {}", self.step.whom, story.join(", ")), effect })
    }
}

/// Waits up to `limit` for a member that is allowed to exit, and returns its exit status.
async fn exit_within(cluster: &Cluster, member: u32, limit: Duration) -> Option<String> {
    let started = Instant::now();
    loop {
        let ended = cluster.take_exit_status(member);
        if ended.is_some() || started.elapsed() >= limit {
            return ended;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn syncs(counters: &Counters) -> u64 {
    counters.syncs + counters.synchronous_writes
}

/// Returns true once the kernel reports the process as stopped, or false on timeout.
async fn is_stopped(pid: u32) -> bool {
    let started = Instant::now();
    while started.elapsed() < STOP_MAX {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        if stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with('T')) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}

/// Returns true if the process has loaded libfaketime.
fn is_faked(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains("libfaketime"))
}
