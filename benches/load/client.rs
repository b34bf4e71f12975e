//! Load clients. Clients share connections, and each has at most one operation in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kelson_base::clock::Clock;

use super::control_plane::Share;
use super::grpc::{Channel, Error, Method, Receiver, Sender};
use super::measure::{Counter, Stage, Turn};
use super::objects::SAMPLE;
use super::options::{Options, Workload};
use super::random::Random;
use super::watchers::Watchers;
use super::wire::{Fields, Message, Value, prefix_end, put};
use super::{pod, scans};

/// TTL for the lease workloads. It exceeds any run, so leases never expire.
const LEASE_TTL_SECONDS: i64 = 3_600;
/// Length of the send timestamp (in nanoseconds) at the end of each put's value.
pub const TIMESTAMP_BYTES: usize = 8;
/// Multiplier of `--scattered`. It is a prime above any key count, so it permutes the keys.
const SCATTER_PRIME: u64 = 2_654_435_761;

/// The mod revision of each key.
pub type ModRevisions = BTreeMap<Vec<u8>, i64>;

/// A client that runs the workload's operations sequentially.
pub struct Client {
    options: Arc<Options>,
    clock: Clock,
    channel: Channel,
    random: Random,
    /// Index of this client.
    id: u64,
    value: Vec<u8>,
    /// For `txn-cas` and `kubernetes`: the last known mod revision of each key this client owns.
    mod_revisions: Vec<i64>,
    /// For `keep-alive` and `lease-life`: the client's lease and its keep-alive stream.
    lease: Option<(i64, Sender, Receiver)>,
    watchers: Option<Watchers>,
    /// For `control-plane`: the objects that this client updates.
    share: Option<Share>,
    /// For `control-plane`: the time of the get that followed the last update, if there was one.
    get_time: Option<Duration>,
}

impl Client {
    /// Creates client `id` on `channel` and performs the workload's one-time setup.
    ///
    /// # Errors
    /// Fails if the server rejects a setup request.
    pub async fn prepare(
        options: &Arc<Options>,
        clock: &Clock,
        channel: Channel,
        id: u64,
        watchers: Option<Watchers>,
        known: &ModRevisions,
    ) -> Result<Self, Error> {
        let mut random = Random::new(options.seed.wrapping_mul(0x1_0000).wrapping_add(id));
        let value = (0..options.value_bytes.max(TIMESTAMP_BYTES)).map(|_| random.next() as u8).collect();
        // Count and page requests expect exactly the keys that `fill` wrote.
        let own_keys = match options.workload {
            Workload::TxnCas => options.keys.div_ceil(options.clients as u64),
            Workload::Kubernetes => (options.keys / options.clients as u64).max(1),
            _ => 0,
        };
        let mod_revisions = (0..own_keys)
            .map(|own| known.get(&key(options, own * options.clients as u64 + id)).copied().unwrap_or(0))
            .collect();
        let mut client = Self {
            options: Arc::clone(options),
            clock: clock.clone(),
            channel,
            random,
            id,
            value,
            mod_revisions,
            lease: None,
            watchers,
            share: (options.workload == Workload::ControlPlane).then(|| Share::new(options, id, known)).transpose()?,
            get_time: None,
        };
        if matches!(options.workload, Workload::KeepAlive | Workload::LeaseLife) {
            let lease = client.grant().await?;
            let (sender, receiver) = client.channel.stream(Method::LeaseKeepAlive).await?;
            client.lease = Some((lease, sender, receiver));
        }
        Ok(client)
    }

    /// Runs operations until the stage ends. A gRPC error status is counted and the client
    /// continues; any other error stops the client.
    pub async fn run(mut self, stage: Arc<Stage>, counter: Counter) -> Self {
        while let Some(turn) = stage.turn().await {
            match self.operate(turn).await {
                Ok(operations) => {
                    let latency = self.clock.now().saturating_sub(turn.due);
                    let mut totals = counter.lock();
                    totals.operations += operations;
                    totals.latency.record(latency.saturating_sub(self.get_time.unwrap_or_default()));
                    if let Some(time) = self.get_time {
                        totals.gets.record(time);
                    }
                }
                Err(error) => {
                    counter.failed(&error);
                    if !error.is_status() {
                        break;
                    }
                }
            }
        }
        self
    }

    /// Revokes the lease that `prepare` granted, if any.
    ///
    /// # Errors
    /// Fails if the server rejects the revocation.
    pub async fn close(mut self) -> Result<(), Error> {
        if let Some((lease, _, _)) = self.lease.take() {
            self.revoke(lease).await?;
        }
        Ok(())
    }

    /// Runs one step of the workload and returns the number of operations it counts as.
    async fn operate(&mut self, turn: Turn) -> Result<u64, Error> {
        match self.options.workload {
            Workload::Put
            | Workload::PutWatched
            | Workload::WatchPrefixes
            | Workload::WatchFanOut
            | Workload::Churn => {
                self.put(turn).await?;
            }
            Workload::Get => self.get().await?,
            Workload::TxnCas => self.compare_and_swap().await?,
            Workload::Kubernetes => match self.random.below(100) {
                ..75 => self.compare_and_swap().await?,
                75..90 => self.get().await?,
                90..95 => self.range(Workload::Page).await?,
                _ => self.range(Workload::Count).await?,
            },
            range @ (Workload::Page | Workload::PageNext | Workload::Count | Workload::RangeFull) => {
                self.range(range).await?;
            }
            Workload::RangeStream => scans::range_stream(&mut self.channel, &self.options).await?,
            Workload::FirstByValue => scans::first_by_value(&mut self.channel, &self.options).await?,
            Workload::Replay => scans::replay(&mut self.channel, &self.options).await?,
            Workload::ControlPlane => {
                let share = self.share.as_mut().expect("prepare selected the objects");
                self.get_time = share.update(&mut self.channel, &self.clock, &mut self.random, turn).await?;
                self.watchers.as_ref().expect("the workload is watched").expect_event();
            }
            Workload::LeaseCycle => {
                let lease = self.grant().await?;
                self.revoke(lease).await?;
            }
            Workload::LeaseLife => self.lease_life().await?,
            Workload::KeepAlive => self.keep_alive(None).await?,
            Workload::List => return self.list().await,
            Workload::LogIn => drop(log_in(&mut self.channel, &self.options).await?),
            Workload::Fill => return self.fill(turn).await,
        }
        Ok(1)
    }

    async fn put(&mut self, turn: Turn) -> Result<(), Error> {
        let index = match &self.watchers {
            Some(watchers) => self.random.below(watchers.keys()),
            None => self.random.below(self.options.keys),
        };
        self.renew_value(index);
        stamp(&mut self.value, turn);
        let mut key = self.key(index);
        if self.options.workload == Workload::WatchPrefixes {
            key.extend_from_slice(b"/object");
        }
        let wait = self.watchers.as_ref().map(Watchers::expect_event);
        let sent = self.channel.unary(Method::Put, put(&key, &self.value).frame()).await;
        match (sent, &self.watchers) {
            (Ok(_), Some(watchers)) if self.options.workload == Workload::WatchFanOut => {
                watchers.delivered(wait.unwrap_or_default()).await;
                Ok(())
            }
            (Ok(_), _) => Ok(()),
            (Err(error), watchers) => {
                if let Some(watchers) = watchers {
                    watchers.expect_no_event();
                }
                Err(error)
            }
        }
    }

    async fn get(&mut self) -> Result<(), Error> {
        let index = self.random.below(self.options.keys);
        let request =
            Message::with_capacity(64).bytes(1, &self.key(index)).int(7, i64::from(self.options.serializable));
        let answer = self.channel.unary(Method::Range, request.frame()).await?;
        if Fields::count(&answer, 2) == 1 {
            Ok(())
        } else {
            Err(Error::Malformed("the key is missing; run fill first"))
        }
    }

    async fn compare_and_swap(&mut self) -> Result<(), Error> {
        let own = self.random.below(self.mod_revisions.len() as u64);
        let index = own * self.options.clients as u64 + self.id;
        self.renew_value(index);
        let key = self.key(index);
        let known = &mut self.mod_revisions[own as usize];
        *known = guarded_put(&mut self.channel, &key, &self.value, *known).await?;
        Ok(())
    }

    async fn range(&mut self, which: Workload) -> Result<(), Error> {
        let options = Arc::clone(&self.options);
        let end = prefix_end(options.prefix.as_bytes());
        let (start, limit, count_only) = match which {
            Workload::PageNext => (self.random.below(options.keys), options.limit, false),
            Workload::Page => (0, options.limit, false),
            Workload::Count => (0, 0, true),
            _ => (0, 0, false),
        };
        let key = if start == 0 { options.prefix.clone().into_bytes() } else { self.key(start) };
        let request = Message::with_capacity(128)
            .bytes(1, &key)
            .bytes(2, &end)
            .int(3, limit)
            .int(7, i64::from(options.serializable))
            .int(8, i64::from(options.keys_only))
            .int(9, i64::from(count_only));
        let answer = self.channel.unary(Method::Range, request.frame()).await?;
        let in_range = (options.keys - start) as i64;
        let expected = match limit {
            _ if count_only => 0,
            0 => in_range,
            limit => limit.min(in_range),
        };
        if Fields::int(&answer, 4) == in_range && Fields::count(&answer, 2) as i64 == expected {
            Ok(())
        } else {
            Err(Error::Malformed("the range has not --keys keys; run fill first"))
        }
    }

    /// Lists the prefix page by page at a single revision. Returns the number of pages.
    async fn list(&mut self) -> Result<u64, Error> {
        let options = Arc::clone(&self.options);
        let end = prefix_end(options.prefix.as_bytes());
        let limit = options.limit.max(1);
        let (mut revision, mut pages) = (0, 0);
        for first in (0..options.keys).step_by(limit as usize) {
            let start = self.key(first);
            let request = Message::with_capacity(128)
                .bytes(1, &start)
                .bytes(2, &end)
                .int(3, limit)
                .int(4, revision)
                .int(8, i64::from(options.keys_only));
            let answer = self.channel.unary(Method::Range, request.frame()).await?;
            if Fields::count(&answer, 2) as i64 != limit.min((options.keys - first) as i64) {
                return Err(Error::Malformed("the range has not --keys keys; run fill first"));
            }
            if pages == 0 {
                revision = Fields::bytes(&answer, 1).map_or(0, |header| Fields::int(header, 3));
            }
            pages += 1;
        }
        Ok(pages)
    }

    async fn lease_life(&mut self) -> Result<(), Error> {
        self.renew_value(self.id);
        let lease = self.grant().await?;
        let mut key = self.key(self.id);
        key.extend_from_slice(b"/leased");
        let request = put(&key, &self.value).int(3, lease);
        self.channel.unary(Method::Put, request.frame()).await?;
        self.keep_alive(Some(lease)).await?;
        self.revoke(lease).await
    }

    async fn grant(&mut self) -> Result<i64, Error> {
        let request = Message::with_capacity(16).int(1, LEASE_TTL_SECONDS);
        let answer = self.channel.unary(Method::LeaseGrant, request.frame()).await?;
        Ok(Fields::int(&answer, 2))
    }

    async fn revoke(&mut self, lease: i64) -> Result<(), Error> {
        let request = Message::with_capacity(16).int(1, lease);
        self.channel.unary(Method::LeaseRevoke, request.frame()).await?;
        Ok(())
    }

    /// Renews `lease`, or the client's own lease if it is `None`.
    async fn keep_alive(&mut self, lease: Option<i64>) -> Result<(), Error> {
        let (own, sender, receiver) = self.lease.as_mut().expect("prepare opened the stream");
        sender.send(Message::with_capacity(16).int(1, lease.unwrap_or(*own)).frame())?;
        let answer = receiver.next().await?;
        if Fields::int(&answer, 3) > 0 { Ok(()) } else { Err(Error::Malformed("the lease is gone")) }
    }

    /// Writes one batch of keys, starting at `turn.index * batch` and stopping at `--keys`.
    async fn fill(&mut self, turn: Turn) -> Result<u64, Error> {
        let first = turn.index * self.options.batch;
        let last = self.options.keys.min(first + self.options.batch);
        let mut request = Message::with_capacity((self.value.len() + 64) * self.options.batch as usize);
        for index in first..last {
            let index = if self.options.scattered { index * SCATTER_PRIME % self.options.keys } else { index };
            self.renew_value(index);
            if self.options.objects.is_none() {
                self.value[..TIMESTAMP_BYTES].copy_from_slice(&index.to_le_bytes());
            }
            let common_bytes = self.options.common_bytes.min(self.value.len());
            self.value[..common_bytes].fill(b'=');
            let operation =
                Message::with_capacity(self.value.len() + 64).message(2, &put(&self.key(index), &self.value));
            request = request.message(2, &operation);
            if self.options.filler_bytes > 0 {
                let mut filler = vec![0; self.options.filler_bytes];
                pod::write(&mut filler, index, &mut self.random);
                let key = [prefix_end(self.options.prefix.as_bytes()), self.key(index)].concat();
                request = request.message(2, &Message::with_capacity(0).message(2, &put(&key, &filler)));
            }
        }
        let frame: Bytes = request.frame();
        self.channel.unary(Method::Txn, frame).await?;
        Ok(last.saturating_sub(first))
    }

    fn renew_value(&mut self, key_index: u64) {
        if let Some(resource) = &self.options.objects {
            self.value = SAMPLE.object(resource, key_index, self.options.encrypted, &mut self.random);
        } else if self.options.pod_like {
            pod::write(&mut self.value, key_index, &mut self.random);
        } else if self.options.incompressible {
            self.random.fill(&mut self.value);
        }
    }

    fn key(&self, index: u64) -> Vec<u8> {
        key(&self.options, index)
    }
}

/// Writes the operation's scheduled start into `value`, from which watchers compute their delay.
pub fn stamp(value: &mut [u8], turn: Turn) {
    let end = value.last_chunk_mut::<TIMESTAMP_BYTES>().expect("every value has room for a timestamp");
    *end = (turn.due.as_nanos() as u64).to_le_bytes();
}

/// Runs `If mod_revision(key) == known Then put Else get`, and returns the put's revision. If the
/// compare fails, retries with the revision that the get returned.
pub async fn guarded_put(channel: &mut Channel, key: &[u8], value: &[u8], mut known: i64) -> Result<i64, Error> {
    loop {
        // Compare {result EQUAL, target MOD, key, mod_revision}.
        let compare = Message::with_capacity(64).int(2, 2).bytes(3, key).int(6, known);
        let then = Message::with_capacity(value.len() + 64).message(2, &put(key, value));
        let otherwise = Message::with_capacity(64).message(1, &Message::with_capacity(64).bytes(1, key));
        let request =
            Message::with_capacity(value.len() + 256).message(1, &compare).message(2, &then).message(3, &otherwise);
        let answer = channel.unary(Method::Txn, request.frame()).await?;
        let malformed = Error::Malformed("a txn's answer lacks its header or its range");
        if Fields::int(&answer, 2) == 1 {
            let header = Fields::bytes(&answer, 1).ok_or(malformed)?;
            return Ok(Fields::int(header, 3));
        }
        let response = Fields::bytes(&answer, 3).ok_or(malformed)?;
        let found = Fields::bytes(response, 1).and_then(|range| Fields::bytes(range, 2));
        let now = found.map_or(0, |kv| Fields::int(kv, 3));
        if now == known {
            return Err(Error::Malformed("a compare failed although it holds"));
        }
        known = now;
    }
}

/// Fetches the initial mod revisions for compare-and-swap workloads.
///
/// Without them, the first update of each key would take two calls. That would overstate the cost
/// of a slower server, where first updates make up more of the run.
pub async fn mod_revisions(channel: &mut Channel, options: &Options) -> Result<ModRevisions, Error> {
    let mut found = ModRevisions::new();
    let range = match options.workload {
        Workload::TxnCas | Workload::Kubernetes => {
            let end = key(options, options.keys + options.clients as u64);
            Message::with_capacity(128).bytes(1, &key(options, 0)).bytes(2, &end)
        }
        Workload::ControlPlane => scans::prefix_request(&options.prefix),
        _ => return Ok(found),
    };
    let answer = channel.unary(Method::Range, range.int(8, 1).frame()).await?;
    for (field, value) in Fields::of(&answer) {
        if let (2, Value::Bytes(record)) = (field, value) {
            found.insert(Fields::bytes(record, 1).unwrap_or_default().to_vec(), Fields::int(record, 3));
        }
    }
    Ok(found)
}

/// Authenticates as `--user` and returns the token.
pub async fn log_in(channel: &mut Channel, options: &Options) -> Result<String, Error> {
    let (name, password) = options.user.as_ref().ok_or(Error::Malformed("nobody logs in without --user"))?;
    let request = Message::with_capacity(64).bytes(1, name.as_bytes()).bytes(2, password.as_bytes());
    let answer = channel.unary(Method::Authenticate, request.frame()).await?;
    let token = Fields::bytes(&answer, 2).ok_or(Error::Malformed("a login without a token"))?;
    Ok(String::from_utf8_lossy(token).into_owned())
}

/// Returns the key with the given index.
pub fn key(options: &Options, index: u64) -> Vec<u8> {
    format!("{}{index:016}", options.prefix).into_bytes()
}
