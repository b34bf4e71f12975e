//! The program: from flags to a running member, from a signal to an orderly end. Everything else is in the library.

#![deny(unsafe_code)]

mod args;
mod client;
mod cmd;
mod etcdctl;
mod etcdutl;
mod flags;
mod printable;
mod process;
mod table;
mod terminal;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use cmd::backup;
use cmd::check_config;
use cmd::dev;
use cmd::explain;
use cmd::grpc_proxy;
use cmd::inspect;
use cmd::migrate;
use cmd::recover;
use cmd::snapshot;
use cmd::tcp_proxy;
use cmd::top;
use cmd::verify;
use kelson::Config;
use kelson::config::{self, ETCD_VERSION, LogFormat, Parsed, help, suggest};
use kelson::internal::base::clock::Clock;
use kelson::internal::logging;
use kelson::internal::metrics;
use process::allocator;
use process::build_info;
use process::memory_tuning;
use process::notify;
use process::sigbus;
use process::signals;
use process::sled_workaround;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

/// What the first word may be.
const COMMANDS: [&str; 19] = [
    "server",
    "dev",
    "check-config",
    "snapshot",
    "backup",
    "restore",
    "export",
    "inspect",
    "migrate",
    "verify",
    "recover",
    "gateway",
    "grpc-proxy",
    "explain",
    "top",
    "ctl",
    "utl",
    "version",
    "help",
];

/// The commands that etcd's binary has.
const ETCD_COMMANDS: [&str; 2] = ["gateway", "grpc-proxy"];

/// What people ask of running clusters. Endpoints, TLS and users are as for `ctl`.
const DIAGNOSTICS: args::Command = args::Command {
    name: "kelson",
    footer: "\nEndpoints, TLS and credentials use the flags and ETCDCTL_ variables of kelson ctl; see kelson ctl options.",
    persistent_flags: etcdctl::FLAGS,
    commands: &[&explain::EXPLAIN, &top::TOP],
    ..args::Command::EMPTY
};

/// What the first words ask for.
#[derive(Debug, PartialEq, Eq)]
enum Command {
    /// A member with its data on disk.
    Server,
    /// Which version this is.
    Version,
    /// Members in memory for as long as the parent lives.
    Dev,
    /// A look at the flags of one.
    CheckConfig,
    /// Work on snapshot files.
    Snapshot,
    /// Work on backups.
    Backup,
    /// A data directory from backups or from a snapshot file.
    Restore,
    /// The way back to etcd.
    Export,
    /// A look into a data directory.
    Inspect,
    /// A move out of a running cluster.
    Migrate,
    /// Whether data is whole, and the same on all members.
    Verify,
    /// What can still be read of a damaged directory.
    Recover,
    /// A door in front of a cluster.
    Gateway,
    /// One for gRPC.
    GrpcProxy,
    /// A look at running clusters.
    Diagnostics,
    /// etcd's client.
    Ctl,
    /// etcd's tool for files.
    Utl,
}

fn main() -> ExitCode {
    memory_tuning::tune_for_footprint();
    metrics::set_allocated(allocator::allocated_bytes);
    help::set_commit(build_info::commit_hash());
    let mut args: Vec<_> = std::env::args_os().collect();
    let program = if args.is_empty() { OsString::new() } else { args.remove(0) };
    let is_explicit_server = args.first().is_some_and(|first| first == "server");
    match take_command(&program, &mut args) {
        Ok(Command::Server) => serve(args, if is_explicit_server { help::server } else { help::text }),
        Ok(Command::Version) => {
            print(&format!("kelson {}, compatible with etcd {ETCD_VERSION}\n", help::display_version()))
        }
        Ok(Command::Dev) => dev::run(args),
        Ok(Command::CheckConfig) => check_config::run(args),
        Ok(Command::Snapshot) => snapshot::run(args),
        Ok(Command::Backup) => backup::run(args),
        Ok(Command::Restore) => snapshot::RESTORE.execute("kelson", args),
        Ok(Command::Export) => snapshot::export::run_group(args),
        Ok(Command::Inspect) => inspect::run(args),
        Ok(Command::Migrate) => migrate::run(args),
        Ok(Command::Verify) => verify::run(args),
        Ok(Command::Recover) => recover::run(args),
        Ok(Command::Diagnostics) => args::run(&DIAGNOSTICS, args),
        Ok(Command::Ctl) => etcdctl::run(args),
        Ok(Command::Utl) => etcdutl::run(args),
        Ok(Command::Gateway) => start_proxy("gateway", args, tcp_proxy::HELP, tcp_proxy::FLAGS, tcp_proxy::run),
        Ok(Command::GrpcProxy) => start_proxy("grpc-proxy", args, grpc_proxy::HELP, grpc_proxy::FLAGS, grpc_proxy::run),
        Err(unknown) => {
            let unknown = unknown.to_string_lossy();
            report_config_error(&config::Error::Usage(match etcdctl::has_command(&unknown) {
                true => format!("{unknown} is an etcdctl command; use kelson ctl {unknown} …"),
                false => format!("unknown command: {unknown}{}", suggest::did_you_mean(&unknown, COMMANDS)),
            }))
        }
    }
}

/// Whether the program runs under etcd's name, and is taken for it.
fn is_etcd(program: &OsStr) -> bool {
    is_invoked_as(program, "etcd")
}

fn is_invoked_as(program: &OsStr, name: &str) -> bool {
    Path::new(program).file_name() == Some(OsStr::new(name))
}

/// Takes the command from the front of the arguments; without one, flags are the server's. Under the name `etcd` there
/// are only etcd's own, as scripts written for it expect.
fn take_command(program: &OsStr, args: &mut Vec<OsString>) -> Result<Command, OsString> {
    for (name, command) in [("etcdctl", Command::Ctl), ("etcdutl", Command::Utl)] {
        if is_invoked_as(program, name) {
            return Ok(command);
        }
    }
    let is_command = |first: &&OsString| {
        !first.as_encoded_bytes().starts_with(b"-")
            && (!is_etcd(program) || ETCD_COMMANDS.iter().any(|name| *first == name))
    };
    let first = args.first().filter(is_command);
    let command = match first.map(|first| first.to_str()) {
        None => return Ok(Command::Server),
        Some(Some("server")) => Command::Server,
        Some(Some("dev")) => Command::Dev,
        Some(Some("check-config")) => Command::CheckConfig,
        Some(Some("version")) => Command::Version,
        Some(Some("snapshot")) => Command::Snapshot,
        Some(Some("backup")) => Command::Backup,
        Some(Some("restore")) => Command::Restore,
        Some(Some("export")) => Command::Export,
        Some(Some("inspect")) => Command::Inspect,
        Some(Some("migrate")) => Command::Migrate,
        Some(Some("verify")) => Command::Verify,
        Some(Some("recover")) => Command::Recover,
        Some(Some("gateway")) => Command::Gateway,
        Some(Some("grpc-proxy")) => Command::GrpcProxy,
        // The word stays: which of them it is, their table says.
        Some(Some("explain" | "top")) => return Ok(Command::Diagnostics),
        Some(Some("ctl")) => Command::Ctl,
        Some(Some("utl")) => Command::Utl,
        Some(Some("help")) => {
            // `help dev` is `dev --help`.
            args.remove(0);
            args.push("--help".into());
            return take_command(program, args);
        }
        Some(_) => return Err(args.remove(0)),
    };
    args.remove(0);
    Ok(command)
}

/// `kelson NAME start [flags]`, as etcd has some commands. As there, flags may stand before `start`, and more words behind it
/// mean nothing.
fn start_proxy(
    name: &str,
    args: Vec<OsString>,
    help: &str,
    known_flags: &[flags::Flag],
    run: fn(&flags::Given) -> Result<ExitCode, String>,
) -> ExitCode {
    let print_help = || print(&format!("{help}\nFlags:\n{}", flags::describe(known_flags)));
    let has_flags = args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"-"));
    let outcome = match flags::Given::parse_with_lists(args, known_flags, &["endpoints", "listen-cipher-suites"]) {
        Ok(None) => return print_help(),
        Ok(Some(given)) if given.positional.first().is_some_and(|first| first == "start") => run(&given),
        // Whoever gives flags wants more than to read about them.
        Ok(Some(_)) if has_flags => Err(format!("missing subcommand; use kelson {name} start …")),
        Ok(Some(_)) => return print_help(),
        Err(reason) => Err(reason),
    };
    outcome.unwrap_or_else(|reason| print_error(&format!("Error: {reason}\nsee: kelson {name} start --help")))
}

/// `kelson [server] [flags]`.
fn serve(args: Vec<OsString>, help: fn() -> String) -> ExitCode {
    let redacted = config::without_passwords(&args);
    let (mut config, warnings) = match Config::from_args(args, std::env::vars_os()) {
        Ok(Parsed::Run { config, warnings, .. }) => (config, warnings),
        Ok(Parsed::Help) => return print(&help()),
        Ok(Parsed::Print(text)) => return print(&text),
        Err(error) => return report_config_error(&error),
    };
    sled_workaround::disable_path_lookup();
    config.resolve_initial_cluster();
    if let Err(error) = init_log(&config.log) {
        return print_error(&error.to_string());
    }
    tracing::info!(args = redacted.join(" "), version = env!("CARGO_PKG_VERSION"), "starting");
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = kelson::internal::base::mutants::warning() {
        tracing::error!("{warning}");
    }
    log_production_warnings(&config);
    if let Some(data_dir) = &config.data_dir {
        sigbus::install(data_dir);
    }
    block_on(async {
        let shutdown_signal = signals::shutdown_requested();
        signals::spawn_watchdog();
        run_member(*config, |_| notify_service_manager("READY=1"), shutdown_signal).await
    })
}

/// Runs a member until `asked` says why to stop, or until it fails.
async fn run_member(
    config: Config,
    on_ready: impl FnOnce(&str),
    shutdown_signal: impl Future<Output = &'static str>,
) -> Result<(), String> {
    tokio::pin!(shutdown_signal);
    let server = match signals::start_or_exit(&mut shutdown_signal, kelson::Server::start(config)).await {
        Err(kelson::Error::Removed(reason)) => {
            log_removal(&reason);
            return Ok(());
        }
        started => started.map_err(|error| error.to_string())?,
    };
    on_ready(&server.client_endpoint());
    tokio::select! {
        reason = &mut shutdown_signal => {
            tracing::info!(signal = reason, "received signal; shutting down");
            notify_service_manager("STOPPING=1");
            signals::extend_deadline(server.extra_shutdown_time());
            let persisted = server.node().checkpoint().writes_finished();
            signals::finish_or_exit(server.shutdown(), persisted).await;
            Ok(())
        }
        never = memory_tuning::tune_purge_delay(|| server.node().store().sizes().put_bytes) => match never {},
        // Nothing more is written, answered or flushed: what was acknowledged is in the log, the rest is unknown.
        reason = server.failed() => {
            if server.was_removed() {
                log_removal(&reason);
                std::process::exit(0);
            }
            tracing::error!(reason, "the member failed; exiting immediately");
            std::process::exit(1);
        }
    }
}

/// Says that the cluster has no such member any more. As with etcd that is no failure: whoever starts members again when
/// they fail should leave this one alone.
fn log_removal(reason: &str) {
    tracing::warn!(error = reason, "server error");
    tracing::warn!("data-dir used by this member must be removed");
}

fn init_log(log: &config::Log) -> Result<(), logging::Error> {
    let (clock, mut log) = (Clock::system(), log.clone());
    if std::env::args_os().next().is_some_and(|program| is_etcd(&program)) {
        // On a terminal as well: whoever reads etcd's log there reads it with tools.
        log.format.get_or_insert(LogFormat::Json);
    }
    logging::init(&log, move || clock.now())
}

/// What an operator should not be able to forget.
fn log_production_warnings(config: &Config) {
    if cfg!(debug_assertions) {
        tracing::warn!("this is an unoptimized debug build; use `cargo build --release` for production");
    }
    if config.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync: acknowledged writes can be lost if the machine crashes");
    }
}

/// Lets this process open as many files as it may: a connection is one.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, current = limit.current, maximum = limit.maximum, "cannot raise the open file limit");
    }
}

fn block_on(member: impl Future<Output = Result<(), String>>) -> ExitCode {
    raise_open_file_limit();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return print_error(&format!("cannot start the runtime: {error}")),
    };
    runtime.spawn(memory_tuning::tune_huge_pages());
    match runtime.block_on(member) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error, "the member failed");
            ExitCode::FAILURE
        }
    }
}

fn notify_service_manager(state: &str) {
    if let Err(error) = notify::send(state) {
        tracing::warn!(%error, state, "cannot notify the service manager");
    }
}

/// Ends because of flags: unreadable ones are shown in a line, forbidden ones are logged, as etcd does.
fn report_config_error(error: &config::Error) -> ExitCode {
    report_config_error_for("kelson", error)
}

/// The same for a command that has a help of its own.
fn report_config_error_for(command: &str, error: &config::Error) -> ExitCode {
    match error {
        config::Error::Usage(text) => {
            let code = print_error(&format!("{text}; see {command} --help"));
            if code == ExitCode::FAILURE { ExitCode::from(error.exit_code()) } else { code }
        }
        config::Error::Invalid(text) => match init_log(&Config::default().log) {
            Ok(()) => {
                tracing::error!(error = text, "failed to verify flags");
                ExitCode::from(error.exit_code())
            }
            Err(_) => print_error(text),
        },
    }
}

/// Writes to standard error before there is a log.
fn print_error(text: &str) -> ExitCode {
    // If even this cannot be written, the exit code has to say it.
    match writeln!(io::stderr(), "{text}") {
        Ok(()) | Err(_) => ExitCode::FAILURE,
    }
}

fn print(text: &str) -> ExitCode {
    match write_stdout(text) {
        Ok(()) => ExitCode::SUCCESS,
        // `kelson --help | head` closes early, and has what it wanted.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn write_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(program: &str, args: &[&str]) -> (Result<Command, OsString>, Vec<OsString>) {
        let mut args: Vec<_> = args.iter().map(OsString::from).collect();
        (take_command(OsStr::new(program), &mut args), args)
    }

    #[test]
    fn subcommand_is_optional_and_precedes_flags() {
        let name = || vec![OsString::from("--name=a")];
        assert_eq!(take("/bin/kelson", &["--name=a"]), (Ok(Command::Server), name()));
        assert_eq!(take("kelson", &["server", "--name=a"]), (Ok(Command::Server), name()));
        assert_eq!(take("kelson", &["dev", "--name=a"]), (Ok(Command::Dev), name()));
        assert_eq!(take("kelson", &["snapshot", "status", "f"]).0, Ok(Command::Snapshot));
        assert_eq!(take("kelson", &["help"]), (Ok(Command::Server), vec!["--help".into()]));
        assert_eq!(take("kelson", &["help", "snapshot"]), (Ok(Command::Snapshot), vec!["--help".into()]));
        assert_eq!(take("kelson", &["nope"]).0, Err("nope".into()));
    }

    #[test]
    fn proxy_accepts_flags_before_and_after_start() {
        let code = |args: &[&str]| {
            let run = |given: &flags::Given| {
                assert_eq!(given.value("endpoints"), Some("a:1"));
                Ok(ExitCode::from(7))
            };
            let args = args.iter().map(OsString::from).collect();
            format!("{:?}", start_proxy("gateway", args, tcp_proxy::HELP, tcp_proxy::FLAGS, run))
        };
        let [started, failed, help_shown] =
            [ExitCode::from(7), ExitCode::FAILURE, ExitCode::SUCCESS].map(|code| format!("{code:?}"));
        assert_eq!(code(&["start", "--endpoints=a:1"]), started);
        assert_eq!(code(&["--endpoints=a:1", "start", "now"]), started);
        assert_eq!(code(&["--endpoints", "a:1", "start"]), started);
        assert_eq!(code(&["--endpoints", "start"]), failed);
        assert_eq!(code(&[]), help_shown);
    }

    #[test]
    fn every_suggested_command_exists() {
        for name in COMMANDS {
            assert!(take("kelson", &[name]).0.is_ok(), "{name}");
        }
    }

    #[test]
    fn passwords_are_not_logged() {
        let args = ["--discovery-password", "a=b", "--discovery-user=c:d", "--name=d"].map(OsString::from);
        let redacted = ["--discovery-password", "***", "--discovery-user=***", "--name=d"];
        assert_eq!(config::without_passwords(&args), redacted);
    }

    #[test]
    fn invoked_as_etcd_accepts_only_etcd_subcommands() {
        let remaining = vec![OsString::from("dev")];
        assert_eq!(take("/usr/local/bin/etcd", &["dev"]), (Ok(Command::Server), remaining));
        assert_eq!(take("etcd", &["gateway", "start"]), (Ok(Command::Gateway), vec!["start".into()]));
    }
}
