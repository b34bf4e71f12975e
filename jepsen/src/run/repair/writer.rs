//! The load of `jepsen repair`: puts of unique keys at a fixed rate, and the check that none of the
//! acknowledged ones is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::{Action, Outcome, Value};

const PUT_TIMEOUT: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// No further put starts while this many are in flight.
const IN_FLIGHT_MAX: usize = 1000;
const VALUE_BYTES: u32 = 100;

#[derive(Default)]
struct Results {
    acknowledged: Vec<u64>,
    /// For each machine, the time at which its latest failed put was sent.
    failed: BTreeMap<u32, Instant>,
}

/// Writes in the background until it is stopped or dropped.
pub struct Writer {
    results: Arc<Mutex<Results>>,
    task: AbortHandle,
}

impl Writer {
    /// Starts `rate` puts per second, spread over all machines.
    pub fn start(cluster: &Cluster, rate: u32) -> anyhow::Result<Self> {
        let clients = (0..cluster.machines()).map(|member| cluster.client(member, PUT_TIMEOUT));
        let clients = clients.collect::<anyhow::Result<Arc<[Client]>>>()?;
        let results = Arc::new(Mutex::new(Results::default()));
        let (shared, size) = (results.clone(), u64::from(cluster.size()));
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
            let mut puts = JoinSet::new();
            for number in 1..u64::MAX {
                ticks.tick().await;
                while puts.try_join_next().is_some() {}
                if puts.len() < IN_FLIGHT_MAX {
                    puts.spawn(put(number, (number % size) as usize, clients.clone(), shared.clone()));
                }
            }
        });
        Ok(Self { results, task: task.abort_handle() })
    }

    /// Returns the number of acknowledged puts.
    pub fn acknowledged(&self) -> usize {
        self.results.lock().acknowledged.len()
    }

    /// Returns the machines that failed a put sent after `since`. Waits for the puts in flight.
    pub async fn failures_since(&self, since: Instant) -> Vec<u32> {
        tokio::time::sleep(PUT_TIMEOUT).await;
        self.results.lock().failed.iter().filter(|(_, sent)| **sent > since).map(|(member, _)| *member).collect()
    }

    /// Stops the load.
    pub fn stop(&self) {
        self.task.abort();
    }

    /// Returns the number of acknowledged puts that a voter lacks.
    pub async fn count_lost(&self, cluster: &Cluster, member: u32) -> anyhow::Result<usize> {
        let acknowledged = self.results.lock().acknowledged.clone();
        let client = cluster.client(member, READ_TIMEOUT)?;
        let pairs = client.all_keys_at(client.head().await?).await?;
        let stored: BTreeSet<(String, Value)> = pairs.into_iter().filter_map(|kv| Some((kv.key, kv.value?))).collect();
        Ok(acknowledged.into_iter().filter(|number| !stored.contains(&pair(*number))).count())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

fn pair(number: u64) -> (String, Value) {
    (format!("repair/{number:09}"), Value { operation: number, part: 0, length: VALUE_BYTES })
}

/// Tries each machine once, beginning with `first`, so that the rate holds while one is down.
async fn put(number: u64, first: usize, clients: Arc<[Client]>, results: Arc<Mutex<Results>>) {
    let (key, value) = pair(number);
    let action = Action::Put { key, value, lease: 0 };
    for member in (first..clients.len()).chain(0..first) {
        let sent = Instant::now();
        let outcome = clients[member].perform(&action).await;
        let mut results = results.lock();
        if matches!(outcome, Outcome::Acknowledged(_)) {
            results.acknowledged.push(number);
            return;
        }
        let latest = results.failed.entry(member as u32).or_insert(sent);
        *latest = sent.max(*latest);
    }
}
