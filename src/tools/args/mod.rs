//! A command-line parser compatible with cobra and pflag, the Go libraries used by etcd's tools. A
//! tool is a static tree of [`Command`]s. `etcdctl` and `etcdutl` each define one, and [`native`]
//! runs kelson's own commands.
//!
//! The parser is our own because scripts depend on the exact behaviour of those libraries:
//! abbreviated commands, flags in any position, the help layout and Go's error messages. Rust's
//! argument parsers do not reproduce these byte for byte.

pub(crate) mod complete;
mod flag;
pub(crate) mod help;
mod matches;
pub(crate) mod native;
pub(crate) mod number;
pub(crate) mod quote;
pub(crate) mod resolve;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::pin::Pin;
use std::process::ExitCode;

pub(crate) use crate::console::print_stderr;
use crate::process::startup::is_invoked_as;

pub(crate) use flag::{Flag, Kind, duration, int, interval, list, option, switch, text, uint};
pub(crate) use matches::{Matches, env_var_suffix};
pub(crate) use native::CommandError;

/// The function that executes a command.
pub(crate) type Handler = fn(Matches) -> Pin<Box<dyn Future<Output = Result<(), ExitError>>>>;

/// A handler that runs outside any runtime and returns the command's output.
pub(crate) type BlockingHandler = fn(&Matches) -> Result<String, CommandError>;

/// A node in a tool's command tree, modelled on `cobra.Command`.
pub(crate) struct Command {
    /// The name typed on the command line.
    pub name: &'static str,
    /// The argument synopsis for the usage line. kelson's own commands may have several lines.
    pub usage: &'static str,
    /// A one-line summary for the parent's command list.
    pub short: &'static str,
    /// The description in the command's own help. If empty, `short` is used.
    pub long: &'static str,
    /// Example invocations.
    pub example: &'static str,
    /// Root only: text appended to every help page. If empty, help pages show only the usage.
    pub footer: &'static str,
    /// The heading under which the parent lists this command; empty for the default heading.
    pub group: &'static str,
    /// Flags of this command only.
    pub flags: &'static [Flag],
    /// Flags of this command and all its descendants.
    pub persistent_flags: &'static [Flag],
    /// The subcommands.
    pub commands: &'static [&'static Command],
    /// Subcommands of older releases, which help and completion omit.
    pub legacy_commands: &'static [&'static Command],
    /// The allowed positional arguments; empty allows any.
    pub choices: &'static [&'static str],
    /// The exact number of positional arguments, or `None` if the handler checks them.
    pub args: Option<usize>,
    /// The handler, or `None` for a command group, which only prints its help.
    pub run: Option<Handler>,
    /// [`native`] only: the alternative to `run`.
    pub run_blocking: Option<BlockingHandler>,
    /// [`native`] only: the exit code of a usage error. Scripts rely on each command's own code.
    pub usage_exit_code: u8,
}

impl Command {
    /// Defaults for struct update syntax in constants.
    pub(crate) const EMPTY: Self = Self {
        name: "",
        usage: "",
        short: "",
        long: "",
        example: "",
        footer: "",
        group: "",
        flags: &[],
        persistent_flags: &[],
        commands: &[],
        legacy_commands: &[],
        choices: &[],
        args: None,
        run: None,
        run_blocking: None,
        usage_exit_code: exit::ERROR,
    };
}

/// A command failure with its exit code.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ExitError {
    /// The process exit code.
    pub code: u8,
    /// The message to print after `Error: `, or `None` if the failure was already reported.
    pub text: Option<String>,
}

/// The exit codes of etcd's tools.
pub(crate) mod exit {
    /// A general error.
    pub(crate) const ERROR: u8 = 1;
    /// Connecting or authenticating failed.
    pub(crate) const CONNECTION: u8 = 2;
    /// A usage error of the server and of some of kelson's own commands.
    pub(crate) const USAGE: u8 = 2;
    /// The input on stdin is invalid.
    pub(crate) const INPUT: u8 = 3;
    /// A flag has an unsupported value.
    pub(crate) const FEATURE: u8 = 4;
    /// The server interrupted the operation.
    pub(crate) const INTERRUPTED: u8 = 5;
    /// The arguments are invalid.
    pub(crate) const ARGS: u8 = 128;
}

impl ExitError {
    /// Creates an error with an exit code and a message.
    pub(crate) fn new(code: u8, text: impl ToString) -> Self {
        Self { code, text: Some(text.to_string()) }
    }

    /// Creates a general error.
    pub(crate) fn error(text: impl ToString) -> Self {
        Self::new(exit::ERROR, text)
    }

    /// Creates an error for invalid arguments.
    pub(crate) fn args(text: impl ToString) -> Self {
        Self::new(exit::ARGS, text)
    }

    /// Creates an error that only sets the exit code.
    pub(crate) fn silent(code: u8) -> Self {
        Self { code, text: None }
    }
}

/// Resolves the command named by `args` and runs it.
pub(crate) fn run(root: &'static Command, args: Vec<OsString>) -> ExitCode {
    let outcome = match args.split_first() {
        Some((first, words)) if first == complete::COMPLETE_COMMAND => {
            print(complete::completions(root, words.to_vec()))
        }
        _ => block_on(dispatch(root, args)),
    };
    report(outcome, "Error")
}

fn block_on(command: impl Future<Output = Result<(), ExitError>>) -> Result<(), ExitError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| ExitError::error(format!("cannot start the runtime: {error}")))?;
    let outcome = runtime.block_on(command);
    // Do not wait for blocking tasks, because a read from stdin may never return.
    runtime.shutdown_background();
    outcome
}

/// Prints a failure after `label`, and returns the exit code.
fn report(outcome: Result<(), ExitError>, label: &str) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(ExitError { code, text }) => {
            if let Some(text) = text {
                print_stderr(&format!("{label}: {text}"));
            }
            ExitCode::from(code)
        }
    }
}

async fn dispatch(root: &'static Command, args: Vec<OsString>) -> Result<(), ExitError> {
    let (path, args) = resolve::find(root, args)?;
    let command = *path.last().expect("the path contains the root");
    let usage_error = |reason: String| {
        let suggestion = if are_hints_allowed() { resolve::suggest_flag(&path, &reason) } else { String::new() };
        // etcd's tools print the full usage after an error.
        ExitError::error(format!("{reason}{suggestion}\n{}", help::usage(&path)))
    };
    let matches = Matches::parse(&path, args).map_err(usage_error)?;
    let Some(run) = command.run.filter(|_| !matches.is_on("help")) else {
        print(help::render(&path))?;
        if let Some(word) = matches.args.first().filter(|_| !matches.is_on("help") && are_hints_allowed()) {
            print_stderr(&resolve::unknown_subcommand_message(&path, &String::from_utf8_lossy(word)));
        }
        return Ok(());
    };
    matches.validate().map_err(usage_error)?;
    run(matches).await
}

/// Returns true if errors may include hints that etcd's tools do not print. When the binary is
/// invoked as one of those tools, hints go only to a terminal, because scripts may compare the
/// exact output.
pub(crate) fn are_hints_allowed() -> bool {
    io::stderr().is_terminal() || !["etcdctl", "etcdutl"].into_iter().any(is_invoked_as)
}

/// The status that a shell reports for SIGPIPE, which kills a Go program whose stdout is closed.
const BROKEN_PIPE: u8 = 128 + 13;

/// Writes to stdout. If the reader has closed the pipe, as `head` does, fails without a message.
pub(crate) fn print(text: impl AsRef<[u8]>) -> Result<(), ExitError> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_ref()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ExitError::silent(BROKEN_PIPE)),
        Err(error) => Err(ExitError::error(error)),
    }
}

/// Writes a transient progress message to stderr, without a newline.
pub(crate) fn print_progress(text: &str) {
    let mut out = io::stderr().lock();
    // Progress output is best effort.
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}
