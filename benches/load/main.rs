//! Load generator for any etcd v3 server: `cargo bench --bench load -- --help`.
//!
//! The goal is to measure the server's cost per operation, so the client is kept as cheap as
//! possible. It runs on one thread, speaks HTTP/2 without a gRPC library, encodes requests
//! directly, and decodes only enough of each response to validate it. `benches/run` runs it
//! against kelson and etcd side by side.

mod client;
mod control_plane;
mod grpc;
mod histogram;
mod measure;
mod objects;
mod options;
mod pod;
mod process;
mod random;
mod report;
mod scans;
mod tls;
mod watchers;
mod wire;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kelson_base::clock::Clock;

use client::Client;
use grpc::Channel;
use measure::{Bounds, Counter, Stage};
use options::{Options, Workload};
use process::CpuTime;
use report::{Measured, Report};
use watchers::Watchers;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time limit for a run that is otherwise bounded only by `--requests` or `--keys`.
const TIME_MAX: Duration = Duration::from_secs(1_700);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

type Error = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let Some(options) = Options::from_args() else {
        return ExitCode::SUCCESS;
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Error::from).and_then(|runtime| runtime.block_on(run_member(Arc::new(options)))) {
        Ok(false) => ExitCode::SUCCESS,
        Ok(true) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("load: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Connects, prepares the clients, warms up, measures and reports. Returns true if anything failed.
async fn run_member(options: Arc<Options>) -> Result<bool, Error> {
    let clock = Clock::system();
    let counter = Counter::new();
    if options.objects.is_some() || options.workload == Workload::ControlPlane {
        // Parsing the sample must not delay the first operation.
        LazyLock::force(&objects::SAMPLE);
    }
    let mut channels = Vec::new();
    for endpoint in options.endpoints.iter().cycle().take(options.conns) {
        let mut channel = Channel::connect(*endpoint, options.tls.clone()).await?;
        if options.user.is_some() {
            let token = client::log_in(&mut channel, &options).await?;
            channel.show(&token);
        }
        channels.push(channel);
    }
    let watched = matches!(
        options.workload,
        Workload::WatchFanOut
            | Workload::WatchPrefixes
            | Workload::PutWatched
            | Workload::Churn
            | Workload::ControlPlane
    );
    let (watchers, readers) = if watched {
        let (watchers, readers) = watch(&options, &clock, &counter).await?;
        (Some(watchers), Some(readers))
    } else {
        (None, None)
    };
    let known = client::mod_revisions(&mut channels[0], &options).await?;
    let mut clients = Vec::new();
    for id in 0..options.clients {
        let channel = channels[id % channels.len()].clone();
        clients.push(Client::prepare(&options, &clock, channel, id as u64, watchers.clone(), &known).await?);
    }

    let (warm_up, bounds) = bounds(&options);
    if let Some(warm_up) = warm_up {
        clients = stage(clients, &watchers, Stage::start(&clock, warm_up), &counter).await?;
        let warmed = counter.take();
        if warmed.errors > 0 {
            return Err(format!("in the warm-up: {}", warmed.first_error.unwrap_or_default()).into());
        }
    }

    let progress =
        std::io::stderr().is_terminal().then(|| tokio::spawn(progress(options.name.clone(), counter.clone())));
    let this_process = [std::process::id()];
    let (server_before, client_before) = (CpuTime::of(&options.pids)?, CpuTime::of(&this_process)?);
    let started = clock.now();
    clients = stage(clients, &watchers, Stage::start(&clock, bounds), &counter).await?;
    let measured = Measured {
        time: clock.now() - started,
        server: if options.pids.is_empty() {
            None
        } else {
            Some((CpuTime::of(&options.pids)?.since(server_before), process::memory_bytes(&options.pids)?))
        },
        client: CpuTime::of(&this_process)?.since(client_before),
    };
    if let Some(progress) = progress {
        progress.abort();
        eprint!("\r\x1b[K");
    }

    let report = Report::new(&options, counter.take(), &measured);
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{report}");
    }
    if let Some(readers) = readers {
        readers.stop();
    }
    for client in clients {
        client.close().await?;
    }
    Ok(report.is_failed())
}

/// Creates the watchers on dedicated connections.
async fn watch(
    options: &Arc<Options>,
    clock: &Clock,
    counter: &Counter,
) -> Result<(Watchers, watchers::Readers), Error> {
    let mut channels = Vec::new();
    for endpoint in options.endpoints.iter().cycle().take(options.watch_conns) {
        channels.push(Channel::connect(*endpoint, options.tls.clone()).await?);
    }
    Ok(Watchers::create(options, clock, &channels, counter).await?)
}

/// Returns the bounds of the warm-up stage (if the workload is repeatable) and of the measured
/// stage.
fn bounds(options: &Options) -> (Option<Bounds>, Bounds) {
    if options.workload == Workload::Fill {
        let operations = options.keys.div_ceil(options.batch);
        return (None, Bounds { time: TIME_MAX, operations, rate: options.rate, poisson: options.poisson });
    }
    let time = if options.requests.is_some() { TIME_MAX } else { options.time };
    let measured =
        Bounds { time, operations: options.requests.unwrap_or(u64::MAX), rate: options.rate, poisson: options.poisson };
    let warm_up = Bounds { time: options.warm_up, operations: u64::MAX, rate: options.rate, poisson: options.poisson };
    ((!options.warm_up.is_zero()).then_some(warm_up), measured)
}

/// Runs all clients through one stage and waits until its last event has been delivered.
async fn stage(
    clients: Vec<Client>,
    watchers: &Option<Watchers>,
    stage: Arc<Stage>,
    counter: &Counter,
) -> Result<Vec<Client>, Error> {
    let running: Vec<_> =
        clients.into_iter().map(|client| tokio::spawn(client.run(Arc::clone(&stage), counter.clone()))).collect();
    let mut done = Vec::with_capacity(running.len());
    for client in running {
        done.push(client.await?);
    }
    if let Some(watchers) = watchers {
        watchers.all_delivered().await;
    }
    Ok(done)
}

/// Prints running totals to the terminal until the task is aborted.
async fn progress(name: String, counter: Counter) {
    let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        interval.tick().await;
        let (operations, p50) = {
            let totals = counter.lock();
            (totals.operations, totals.latency.quantile_micros(0.5))
        };
        let line = format!("\r\x1b[K{name}: {operations} operations, p50 {p50:.0} µs");
        if std::io::stderr().write_all(line.as_bytes()).is_err() {
            return;
        }
    }
}
