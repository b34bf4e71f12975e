//! `kelson migrate`: keeps a copy of a running cluster, and moves the clients to it.
//!
//! ```text
//! clients --> switch::proxy --> source --watch--> follower --> directory  (--data-dir)
//!                                                          \-> replay     (--to)
//! ```
//!
//! A migration ends with `finish` or with a `switch`. Both rest on one rule: a revision never has
//! two meanings. The source is frozen (`fence`) before the copy issues a revision of its own.

mod cluster;
mod connection;
mod directory;
mod error;
mod fence;
mod finish;
mod flags;
mod follower;
mod metrics;
mod passwords;
mod progress;
mod replay;
mod switch;
mod tally;
mod target;
mod users;
mod verify;

use std::io;
use std::path::Path;
use std::sync::Arc;

use kelson_base::config::Config;
use kelson_base::config::Encryption;
use kelson_base::task;
use kelson_server::offline::standby::GivenFlags;
use kelson_store::state::auth::ROOT;

use crate::args::{Command, CommandError, Matches};
use crate::common::{encryption, member_config};
use crate::connect::flags::FLAGS_WITHOUT_ENDPOINTS;
use crate::connect::source::Source;
use crate::process::startup;
use crate::proxy::listener;
use cluster::Cluster;
use directory::Directory;
use error::Error;
use follower::{Follower, RETRY_DELAY};
use progress::SharedProgress;
use replay::Replayer;
use switch::census::Connector;
use switch::control::{self, Order};
use switch::side::{Side, Sides};
use target::Target;
use users::Fencing;

/// The `migrate` command.
pub(crate) const COMMAND: Command = Command {
    name: "migrate",
    usage: flags::USAGE,
    long: flags::LONG,
    example: flags::EXAMPLE,
    flags: flags::FLAGS,
    persistent_flags: FLAGS_WITHOUT_ENDPOINTS,
    run_blocking: Some(run),
    ..Command::EMPTY
};

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::failed(error)
    }
}

fn run(matches: &Matches) -> Result<String, CommandError> {
    let matches = &flags::read(matches)?;
    let is_source_lost = matches.is_on("without-source");
    if is_source_lost && matches.value("to").is_none() {
        return Ok(open_directory(matches)?.finish_without_source()?);
    }
    let runtime = spawn_io_runtime().map_err(|error| format!("cannot start the runtime: {error}"))?;
    if matches.is_on("status") || matches.value("switch-to").is_some() {
        return runtime.block_on(send_order(matches));
    }
    if let Some(to) = matches.value("to").filter(|_| is_source_lost) {
        let target = Cluster::new(Source::connector(matches)?(to)?);
        return Ok(runtime.block_on(fence::finish_without_source(&target))?);
    }
    let from = matches.value("from").ok_or_else(|| CommandError::usage("missing required flag --from"))?;
    let connector = Source::connector(matches)?;
    let source = Cluster::new(connector(from)?);
    if matches.is_on("unfreeze") {
        return Ok(runtime.block_on(fence::unfreeze(&source))?);
    }
    let progress = SharedProgress::default();
    if let Some(url) = matches.value("listen-metrics-urls") {
        let listener = runtime.block_on(metrics::listen(url))?;
        drop(task::spawn_on(&runtime, metrics::serve(listener, progress.clone())));
    }
    let Some(to) = matches.value("to") else { return runtime.block_on(copy_to_directory(matches, source, progress)) };
    let clusters = Sides { source, target: Cluster::new(connector(to)?) };
    match matches.value("listen-addr") {
        None => runtime.block_on(copy_to_cluster(matches, clusters, progress)),
        Some(_) => runtime.block_on(serve_clients(matches, clusters, Arc::new(connector), progress)),
    }
}

/// Starts a runtime on its own thread, so that connections are served while the calling thread
/// writes to the disk.
fn spawn_io_runtime() -> io::Result<tokio::runtime::Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("connections".to_owned()).spawn(run)?;
    Ok(handle)
}

async fn copy_to_directory(
    matches: &Matches,
    source: Cluster,
    progress: SharedProgress,
) -> Result<String, CommandError> {
    let verify_interval = flags::verify_interval(matches)?;
    let directory = open_directory(matches)?;
    *progress.lock() = directory.saved_progress();
    let mut follower = Follower::new(source, directory, verify_interval, progress);
    let finished = follow(matches, &mut follower).await?;
    Ok(follower.target.finish(&finished)?)
}

async fn copy_to_cluster(
    matches: &Matches,
    clusters: Sides<Cluster>,
    progress: SharedProgress,
) -> Result<String, CommandError> {
    let Sides { source, target } = clusters;
    let replayer = Replayer::new(source.clone(), target.clone(), replay_options(matches), None);
    let mut follower = Follower::new(source, replayer, flags::verify_interval(matches)?, progress);
    let finish::Finished { verified, advice } = follow(matches, &mut follower).await?;
    while let Err(error) = follower.target.hand_over().await {
        follower.prepare_retry(error)?;
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let revision = verified.revision;
    Ok(format!(
        "{target} has everything up to revision {revision}, {verified}. Point the clients at the target.\n{advice}"
    ))
}

/// Follows the source. It succeeds only with `--finish`.
async fn follow<T: Target>(matches: &Matches, follower: &mut Follower<T>) -> Result<finish::Finished, Error> {
    if matches.is_on("finish") {
        let options = finish::Options {
            locks_out: matches.is_on("fence"),
            allows_auth_bypass: matches.is_on("allow-auth-bypass"),
        };
        return finish::finish(follower, options).await;
    }
    follower.keeps_retrying = matches.is_on("standby");
    follower.resumes = true;
    let forever = async |follower: &mut Follower<T>, feed: &mut _| loop {
        follower.step(feed).await?;
    };
    follower.run(forever).await
}

async fn serve_clients(
    matches: &Matches,
    clusters: Sides<Cluster>,
    connector: Connector,
    progress: SharedProgress,
) -> Result<String, CommandError> {
    if matches.is_on("fence") && !matches!(clusters.source.members()[0].credentials(), Some((ROOT, _))) {
        return Err(CommandError::usage(fence::NEEDS_ROOT));
    }
    startup::init_log(&Config::default().log).map_err(CommandError::failed)?;
    startup::raise_open_file_limit();
    let options = switch::Options {
        clusters,
        connector,
        listener: listener::config(matches).map_err(CommandError::Usage)?,
        state_dir: matches.text("state-dir").into(),
        has_certificate: matches.value("cert").is_some(),
        is_standby: matches.is_on("standby"),
        verify_interval: flags::verify_interval(matches)?,
        replay: replay_options(matches),
    };
    Ok(switch::serve(options, progress).await?)
}

async fn send_order(matches: &Matches) -> Result<String, CommandError> {
    let parse = |name: &str| {
        [Side::Source, Side::Target].into_iter().find(|side| side.to_string() == name).ok_or_else(|| {
            CommandError::Usage(format!("invalid value {name:?} for --switch-to: expected target or source"))
        })
    };
    let order = Order {
        side: matches.value("switch-to").map(parse).transpose()?,
        allows_direct_clients: matches.is_on("allow-direct-clients"),
        allows_auth_bypass: matches.is_on("allow-auth-bypass"),
        hold_timeout: flags::hold_timeout(matches)?,
    };
    match control::command(Path::new(matches.text("state-dir")), &order).await? {
        Ok(text) => Ok(text + "\n"),
        Err(report) if order.side.is_none() => Err(CommandError::Findings(report + "\n")),
        Err(reason) => Err(CommandError::Failed(reason)),
    }
}

fn open_directory(matches: &Matches) -> Result<Directory, CommandError> {
    let config = member_config(matches).map_err(CommandError::Usage)?;
    // An empty value, as from an unset shell variable, must not replace the recorded one.
    let is_set = |flag| matches.value(flag).is_some_and(|value| !value.is_empty());
    let given = GivenFlags { peer_urls: is_set("initial-advertise-peer-urls"), token: is_set("initial-cluster-token") };
    Ok(Directory::new(&config, given, fencing(matches), matches.is_on("in-clear"))?)
}

fn replay_options(matches: &Matches) -> replay::Options {
    replay::Options {
        is_finishing: matches.is_on("finish"),
        fencing: fencing(matches),
        copies_passwords: matches.is_on("copy-passwords"),
        in_clear: matches.is_on("in-clear"),
        has_keys: encryption(matches) != Encryption::default(),
        own_freezes: Vec::new(),
    }
}

fn fencing(matches: &Matches) -> Fencing {
    match (matches.is_on("fence"), matches.is_on("finish")) {
        (false, _) => Fencing::Off,
        (true, true) => Fencing::Source,
        (true, false) => Fencing::Target,
    }
}
