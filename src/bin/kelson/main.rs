//! The `kelson` binary: dispatches subcommands, starts a member from its flags, and shuts it down
//! gracefully on a signal. The server itself is in the library.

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

/// All subcommand names, for typo suggestions.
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

/// The subcommands of the `etcd` binary.
const ETCD_COMMANDS: [&str; 2] = ["gateway", "grpc-proxy"];

/// The command tree for `explain` and `top`, which share the connection flags of `ctl`.
const DIAGNOSTICS: args::Command = args::Command {
    name: "kelson",
    footer: "\nEndpoints, TLS and credentials use the flags and ETCDCTL_ variables of kelson ctl; see kelson ctl options.",
    persistent_flags: etcdctl::FLAGS,
    commands: &[&explain::EXPLAIN, &top::TOP],
    ..args::Command::EMPTY
};

/// The subcommand selected by the program name or the first argument.
#[derive(Debug, PartialEq, Eq)]
enum Command {
    /// Runs a member with persistent storage.
    Server,
    /// Prints the version.
    Version,
    /// Runs in-memory members until the parent process exits.
    Dev,
    /// Validates server flags.
    CheckConfig,
    /// Manages snapshot files.
    Snapshot,
    /// Manages backups.
    Backup,
    /// Restores a data directory from backups or a snapshot file.
    Restore,
    /// Creates an etcd data directory.
    Export,
    /// Summarizes a data directory.
    Inspect,
    /// Migrates data from a running cluster.
    Migrate,
    /// Checks data integrity, and consistency between members.
    Verify,
    /// Salvages a corrupt data directory.
    Recover,
    /// Runs a TCP proxy.
    Gateway,
    /// Runs a gRPC proxy.
    GrpcProxy,
    /// Runs `explain` or `top`.
    Diagnostics,
    /// Acts as `etcdctl`.
    Ctl,
    /// Acts as `etcdutl`.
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

/// Returns true if the binary was invoked as `etcd`.
fn is_etcd(program: &OsStr) -> bool {
    is_invoked_as(program, "etcd")
}

fn is_invoked_as(program: &OsStr, name: &str) -> bool {
    Path::new(program).file_name() == Some(OsStr::new(name))
}

/// Removes the subcommand from the front of `args`; the default is the server. When invoked as
/// `etcd`, the binary recognizes only etcd's subcommands, as existing scripts expect.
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
        // Keep the name in `args`, because the `DIAGNOSTICS` tree dispatches on it.
        Some(Some("explain" | "top")) => return Ok(Command::Diagnostics),
        Some(Some("ctl")) => Command::Ctl,
        Some(Some("utl")) => Command::Utl,
        Some(Some("help")) => {
            // Rewrite `help dev` to `dev --help`.
            args.remove(0);
            args.push("--help".into());
            return take_command(program, args);
        }
        Some(_) => return Err(args.remove(0)),
    };
    args.remove(0);
    Ok(command)
}

/// Runs `kelson NAME start [flags]`. As in etcd, flags may precede `start`, and further positional
/// arguments are ignored.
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
        // Flags show that the user meant to start the proxy, so fail instead of printing help.
        Ok(Some(_)) if has_flags => Err(format!("missing subcommand; use kelson {name} start …")),
        Ok(Some(_)) => return print_help(),
        Err(reason) => Err(reason),
    };
    outcome.unwrap_or_else(|reason| print_error(&format!("Error: {reason}\nsee: kelson {name} start --help")))
}

/// Runs `kelson [server] [flags]`.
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

/// Runs a member until it fails or `shutdown_signal` resolves with the name of a signal.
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
        // Exit without writing, responding or flushing. Acknowledged writes are already in the WAL,
        // and the outcome of the others is unknown.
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

/// Logs that this member was removed from the cluster. As in etcd, the process then exits
/// successfully, so that a supervisor that restarts on failure leaves it stopped.
fn log_removal(reason: &str) {
    tracing::warn!(error = reason, "server error");
    tracing::warn!("data-dir used by this member must be removed");
}

fn init_log(log: &config::Log) -> Result<(), logging::Error> {
    let (clock, mut log) = (Clock::system(), log.clone());
    if std::env::args_os().next().is_some_and(|program| is_etcd(&program)) {
        // Default to JSON even on a terminal, because tools parse etcd's log there too.
        log.format.get_or_insert(LogFormat::Json);
    }
    logging::init(&log, move || clock.now())
}

/// Warns about builds and settings that are unsuitable for production.
fn log_production_warnings(config: &Config) {
    if cfg!(debug_assertions) {
        tracing::warn!("this is an unoptimized debug build; use `cargo build --release` for production");
    }
    if config.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync: acknowledged writes can be lost if the machine crashes");
    }
}

/// Raises the soft open file limit to the hard limit, because each connection needs a descriptor.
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

/// Reports a configuration error and returns the exit code. As in etcd, usage errors are printed
/// and validation errors are logged.
fn report_config_error(error: &config::Error) -> ExitCode {
    report_config_error_for("kelson", error)
}

/// Like [`report_config_error`], but refers the user to the help of `command`.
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

/// Prints a line to stderr, without needing the logger, and returns a failure exit code.
fn print_error(text: &str) -> ExitCode {
    // If stderr is not writable, only the exit code can report the failure.
    match writeln!(io::stderr(), "{text}") {
        Ok(()) | Err(_) => ExitCode::FAILURE,
    }
}

fn print(text: &str) -> ExitCode {
    match write_stdout(text) {
        Ok(()) => ExitCode::SUCCESS,
        // A reader that closes the pipe early, as in `kelson --help | head`, is not an error.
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
