//! `check perf` and `check datascale`: whether a cluster takes a load, and what memory keys cost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kelson::client::prefix_end;
use kelson::internal::base::clock::Clock;
use kelson::proto::etcdserverpb::{CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use tokio::time::{sleep, timeout};

use super::client::{Client, Error, Settings};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Flag, Given, exit, print, switch, text};
use crate::process::signals;

/// `check`.
pub const CHECK: Command = Command {
    name: "check",
    usage: "<subcommand>",
    short: "commands for checking properties of the etcd cluster. Use `etcdctl check --help` to see subcommands",
    long: "commands for checking properties of the etcd cluster",
    group: super::UTILITY,
    commands: &[
        &Command {
            name: "perf",
            usage: "[options]",
            short: "Check the performance of the etcd cluster",
            flags: &[
                text(
                    "load",
                    "s",
                    "The performance check's workload model. Accepted workloads: s(small), m(medium), l(large), \
                     xl(xLarge). Different workload models use different configurations in terms of number of clients \
                     and expected throughput.",
                ),
                text("prefix", "/etcdctl-check-perf/", "The prefix for writing the performance check's keys."),
                AUTO_COMPACT,
                AUTO_DEFRAG,
            ],
            run: Some(|given| Box::pin(perf(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "datascale",
            usage: "[options]",
            short: "Check the memory usage of holding data for different workloads on a given server endpoint.",
            long: "If no endpoint is provided, localhost will be used. If multiple endpoints are provided, first endpoint \
                   will be used.",
            flags: &[
                text(
                    "load",
                    "s",
                    "The datascale check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge)",
                ),
                text("prefix", "/etcdctl-check-datascale/", "The prefix for writing the datascale check's keys."),
                AUTO_COMPACT,
                AUTO_DEFRAG,
            ],
            run: Some(|given| Box::pin(data_scale(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const AUTO_COMPACT: Flag = switch("auto-compact", "Compact storage with last revision after test is finished.");
const AUTO_DEFRAG: Flag = switch("auto-defrag", "Defragment storage after test is finished.");

/// The names of the loads, smallest first, and how many clients make each.
const LOADS: [([&str; 2], usize); 4] =
    [(["s", "small"], 50), (["m", "medium"], 200), (["l", "large"], 500), (["xl", "xLarge"], 1000)];
/// Puts a second that a cluster takes under each.
const PUTS_PER_SECOND: [u32; 4] = [150, 1000, 8000, 15000];
/// Keys that are written under each to see what they cost.
const KEYS: [u64; 4] = [10_000, 100_000, 1_000_000, 3_000_000];
const PERF_TIME: Duration = Duration::from_secs(60);
/// How long deleting the keys may take then, and a compaction or a defragmentation.
const CLEANUP_TIME: Duration = Duration::from_secs(30);
/// Less than this part of the puts that were tried for is too little.
const THROUGHPUT_MIN: f64 = 0.9;
const SLOWEST_SECONDS_MAX: f64 = 0.5;
const DEVIATION_SECONDS_MAX: f64 = 0.1;
/// How often a terminal is told how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const MEMORY: &str = "process_resident_memory_bytes";
const MEBIBYTE: f64 = (1_u64 << 20) as f64;

/// Puts by many clients at once, and what became of them.
struct Load {
    clients: Vec<Client>,
    prefix: Bytes,
    key_bytes: usize,
    value: Bytes,
    begun: Cell<u64>,
    seconds: RefCell<Vec<f64>>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl Load {
    /// With as many clients as the load `model` has; refuses a prefix that has keys. `mark` stands around the command that is advised
    /// then, which etcd's texts have differently.
    async fn new(given: &Given, bytes: [usize; 2], mark: &str) -> Result<(Self, usize), ExitError> {
        let name = given.text("load");
        let model = LOADS.iter().position(|(names, _)| names.contains(&name));
        let unknown = || ExitError::new(exit::FEATURE, format!("unknown load option {name}"));
        let model = model.ok_or_else(unknown)?;
        let settings = Settings::new(given).await?;
        let clients = join_all((0..LOADS[model].1).map(|_| settings.client(&settings.endpoints))).await;
        let mut clients = clients.into_iter().collect::<Result<Vec<_>, _>>()?;
        for (place, client) in clients.iter_mut().enumerate() {
            // How long requests take is what is asked; and deleting a million keys takes its time.
            (client.is_patient, client.is_quiet) = (true, place > 0);
        }
        let load = Self {
            clients,
            prefix: given.text("prefix").to_owned().into(),
            key_bytes: bytes[0],
            value: vec![0; bytes[1]].into(),
            begun: Cell::new(0),
            seconds: RefCell::default(),
            errors: RefCell::default(),
        };
        let (key, range_end) = (load.prefix.clone(), prefix_end(&load.prefix));
        let found = load.clients[0].range(RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() }).await?;
        if found.kvs.is_empty() {
            return Ok((load, model));
        }
        let prefix = given.text("prefix");
        let way_out = format!("{mark}etcdctl del --prefix {prefix}{mark}");
        let reason = format!("prefix {} has keys. Delete with {way_out} first", quote(prefix));
        Err(ExitError::new(exit::INPUT, reason))
    }

    /// Has every client put one key after the other while `next` says when: at once, later, or never.
    async fn run(&self, clock: &Clock, next: impl Fn(u64) -> Option<Duration>) {
        join_all(self.clients.iter().map(async |client| {
            loop {
                let number = self.begun.get();
                let Some(wait) = next(number) else { break };
                self.begun.set(number + 1);
                if !wait.is_zero() {
                    sleep(wait).await;
                }
                let begin = clock.now();
                let put = PutRequest { key: self.key(number), value: self.value.clone(), ..PutRequest::default() };
                if let Err(error) = client.put(put).await {
                    *self.errors.borrow_mut().entry(error.to_string()).or_default() += 1;
                }
                self.seconds.borrow_mut().push((clock.now() - begin).as_secs_f64());
            }
        }))
        .await;
    }

    /// All as long as each other, and none beside the one before it.
    fn key(&self, number: u64) -> Bytes {
        let mut key = self.prefix.to_vec();
        key.extend(number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        key.resize(self.prefix.len() + self.key_bytes, 0);
        key.into()
    }

    /// Tells a terminal how much is done, until it is dropped.
    async fn report(&self, all: u64) {
        while io::stderr().is_terminal() {
            sleep(PROGRESS_INTERVAL).await;
            crate::args::tell(&format!("\r{} of {all} keys ", self.seconds.borrow().len()));
        }
        std::future::pending().await
    }

    /// Deletes what was put, and does what the flags ask for then. With a limit to the deletion, as etcd's `attemptCleanup` has it, it is
    /// only told that keys stay.
    async fn clean(&self, given: &Given, limit: Option<Duration>) -> Result<(), ExitError> {
        let client = &self.clients[0];
        let (key, range_end) = (self.prefix.clone(), prefix_end(&self.prefix));
        let deletion = client.delete(DeleteRangeRequest { key, range_end, prev_kv: false });
        let deleted = match limit {
            Some(limit) => timeout(limit, deletion).await.unwrap_or(Err(Error::Deadline)),
            None => Ok(deletion.await?),
        };
        match deleted {
            Err(error) => print(format!("FAIL: Cleanup failed during key deletion: ERROR({error})\n"))?,
            Ok(deleted) if given.is_on("auto-compact") => {
                let revision = deleted.header.unwrap_or_default().revision;
                print(format!("Compacting with revision {revision}\n"))?;
                let request = CompactionRequest { revision, physical: true };
                let compaction = client.once(async |session| session.kv().compact(session.ask(request)).await);
                timeout(CLEANUP_TIME, compaction).await.unwrap_or(Err(Error::Deadline))?;
                print(format!("Compacted with revision {revision}\n"))?;
            }
            Ok(_) => {}
        }
        if given.is_on("auto-defrag") {
            let settings = Settings::new(given).await?;
            for endpoint in &settings.endpoints {
                print(format!("Defragmenting {}\n", quote(endpoint)))?;
                let mut member = settings.client(std::slice::from_ref(endpoint)).await?;
                member.is_patient = true;
                let defragment = async |session: crate::client::session::Session| {
                    session.maintenance().defragment(session.ask(DefragmentRequest {})).await
                };
                timeout(CLEANUP_TIME, member.once(defragment)).await.unwrap_or(Err(Error::Deadline))?;
                print(format!("Defragmented {}\n", quote(endpoint)))?;
            }
        }
        Ok(())
    }

    /// Whether every put succeeded; tells which did not.
    fn is_flawless(&self) -> Result<bool, ExitError> {
        let errors = self.errors.borrow();
        if errors.is_empty() {
            return Ok(true);
        }
        let errors = errors.iter().map(|(error, count)| format!("FAIL: ERROR({error}) -> {count}\n"));
        print(format!("FAIL: too many errors\n{}", errors.collect::<String>()))?;
        Ok(false)
    }
}

async fn perf(given: Given) -> Result<(), ExitError> {
    let (load, model) = Load::new(&given, [256, 1024], "'").await?;
    let (rate, clock) = (PUTS_PER_SECOND[model], Clock::system());
    let begin = clock.now();
    let due = |number: u64| {
        let due = Duration::from_secs(number) / rate;
        (due < PERF_TIME).then(|| (begin + due).saturating_sub(clock.now()))
    };
    let all = u64::from(rate) * PERF_TIME.as_secs();
    let is_done = tokio::select! {
        () = load.run(&clock, due) => true,
        () = load.report(all) => false,
        _ = signals::asked() => false,
    };
    let took = (clock.now() - begin).as_secs_f64();
    load.clean(&given, Some(CLEANUP_TIME)).await?;
    if !is_done {
        return Err(ExitError::error("context canceled"));
    }
    let is_flawless = load.is_flawless()?;
    let (text, is_fast) = judge(&load.seconds.borrow(), took, f64::from(rate));
    print(text)?;
    match is_flawless && is_fast {
        true => print("PASS\n"),
        false => print("FAIL\n").and(Err(ExitError::silent(exit::ERROR))),
    }
}

/// What is said of so many seconds that puts took, and whether it is good.
fn judge(seconds: &[f64], took: f64, rate: f64) -> (String, bool) {
    let count = seconds.len().max(1) as f64;
    let mean = seconds.iter().sum::<f64>() / count;
    let deviation = (seconds.iter().map(|one| (one - mean).powi(2)).sum::<f64>() / count).sqrt();
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    let throughput = seconds.len() as f64 / took;
    let (is_enough, shown) = (throughput / rate > THROUGHPUT_MIN, throughput as u64 + 1);
    let (is_quick, is_even) = (slowest <= SLOWEST_SECONDS_MAX, deviation <= DEVIATION_SECONDS_MAX);
    let text = [
        match is_enough {
            true => format!("PASS: Throughput is {shown} writes/s\n"),
            false => format!("FAIL: Throughput too low: {shown} writes/s\n"),
        },
        match is_quick {
            true => format!("PASS: Slowest request took {slowest:.6}s\n"),
            false => format!("Slowest request took too long: {slowest:.6}s\n"),
        },
        match is_even {
            true => format!("PASS: Stddev is {deviation:.6}s\n"),
            false => format!("Stddev too high: {deviation:.6}s\n"),
        },
    ];
    (text.concat(), is_enough && is_quick && is_even)
}

async fn data_scale(given: Given) -> Result<(), ExitError> {
    let (load, model) = Load::new(&given, [512, 512], "").await?;
    let (all, clients) = (KEYS[model], load.clients.len());
    let before = memory(&load.clients[0], "before").await?;
    print(format!(
        "Start data scale check for work load [{all} key-value pairs, {} bytes per key-value, {clients} concurrent \
         clients].\n",
        load.key_bytes + load.value.len()
    ))?;
    let clock = Clock::system();
    let is_done = tokio::select! {
        () = load.run(&clock, |number| (number < all).then_some(Duration::ZERO)) => true,
        () = load.report(all) => false,
        _ = signals::asked() => false,
    };
    let after = memory(&load.clients[0], "after").await;
    load.clean(&given, None).await?;
    if !is_done {
        return Err(ExitError::error("context canceled"));
    }
    if !load.is_flawless()? {
        return Err(ExitError::silent(exit::ERROR));
    }
    print(format!("PASS: Approximate system memory used : {:.2} MB.\n", (after? - before) / MEBIBYTE))
}

/// The bytes that the member's process has, as its metrics say.
async fn memory(client: &Client, when: &str) -> Result<f64, ExitError> {
    let page = client.page("/metrics").await.map(|page| String::from_utf8_lossy(page.body()).into_owned());
    let read = page.and_then(|page| {
        let value = page.lines().find_map(|line| line.strip_prefix(MEMORY)?.trim().parse().ok());
        value.ok_or_else(|| format!("could not find: {MEMORY}"))
    });
    match read {
        Ok(bytes) => Ok(bytes),
        Err(reason) => {
            print(format!("fetch error: {reason}\nFAIL: Could not read {MEMORY} {when} the put operations.\n"))?;
            Err(ExitError::silent(exit::ERROR))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_passes_that_is_as_fast_as_asked_and_even() {
        let (text, is_good) = judge(&[0.01; 100], 1.0, 100.0);
        let expected =
            "PASS: Throughput is 101 writes/s\nPASS: Slowest request took 0.010000s\nPASS: Stddev is 0.000000s\n";
        assert_eq!((text.as_str(), is_good), (expected, true));
        let (text, is_good) = judge(&[0.0, 1.0], 1.0, 100.0);
        let expected = "FAIL: Throughput too low: 3 writes/s\nSlowest request took too long: 1.000000s\nStddev too high: 0.500000s\n";
        assert_eq!((text.as_str(), is_good), (expected, false));
    }
}
