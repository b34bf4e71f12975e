//! Command lines as etcd's tools take them: words that may be shortened, flags anywhere between the arguments, and the
//! texts of Go's libraries when something is wrong, which scripts look for. A tool is a tree of [`Command`]s; `ctl` and
//! `utl` have one each, and nothing here knows what they do.

pub mod complete;
mod flag;
pub mod help;
mod matches;
pub mod number;
pub mod quote;
pub mod resolve;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::pin::Pin;
use std::process::ExitCode;

pub use flag::{Flag, Kind, duration, int, interval, list, switch, text, uint};
pub use matches::{Matches, env_var_suffix};

/// What a command does when it is found.
pub type Handler = fn(Matches) -> Pin<Box<dyn Future<Output = Result<(), ExitError>>>>;

/// One word of a tool, with what stands behind it.
pub struct Command {
    /// The word.
    pub name: &'static str,
    /// What follows it, for the usage.
    pub usage: &'static str,
    /// One line, in the list of commands.
    pub short: &'static str,
    /// Its own help, if that says more.
    pub long: &'static str,
    /// Lines of examples.
    pub example: &'static str,
    /// Of the root: ends each help. A tool without it shows usages instead.
    pub footer: &'static str,
    /// The heading below which it is listed; empty where there are none.
    pub group: &'static str,
    /// Its flags.
    pub flags: &'static [Flag],
    /// Flags of it and of every command below it.
    pub persistent_flags: &'static [Flag],
    /// The commands below it.
    pub commands: &'static [&'static Command],
    /// The only words that it takes, one of them; none: any.
    pub choices: &'static [&'static str],
    /// So many arguments must be given, if it is not for the command itself to say so.
    pub args: Option<usize>,
    /// What it does; nothing but to show its help, if it has commands below it.
    pub run: Option<Handler>,
}

impl Command {
    /// To be filled in.
    pub const EMPTY: Self = Self {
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
        choices: &[],
        args: None,
        run: None,
    };
}

/// Why a command ended badly.
#[derive(Debug, PartialEq, Eq)]
pub struct ExitError {
    /// Of the process.
    pub code: u8,
    /// Printed behind `Error: `; nothing if all is said.
    pub text: Option<String>,
}

/// The exit codes of etcd's tools.
pub mod exit {
    /// Anything.
    pub const ERROR: u8 = 1;
    /// Nobody was reached, or nobody let in.
    pub const CONNECTION: u8 = 2;
    /// What was read from standard input makes no sense.
    pub const INPUT: u8 = 3;
    /// A flag with a value that there is not.
    pub const FEATURE: u8 = 4;
    /// The other side ended it.
    pub const INTERRUPTED: u8 = 5;
    /// Wrong arguments.
    pub const ARGS: u8 = 128;
}

impl ExitError {
    /// With an exit code and what to say.
    pub fn new(code: u8, text: impl ToString) -> Self {
        Self { code, text: Some(text.to_string()) }
    }

    /// Without a special code.
    pub fn error(text: impl ToString) -> Self {
        Self::new(exit::ERROR, text)
    }

    /// For wrong arguments.
    pub fn args(text: impl ToString) -> Self {
        Self::new(exit::ARGS, text)
    }

    /// When all is said.
    pub fn silent(code: u8) -> Self {
        Self { code, text: None }
    }
}

/// Finds the command that the arguments name and runs it.
pub fn run(root: &'static Command, args: Vec<OsString>) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return crate::print_error(&format!("cannot start the runtime: {error}")),
    };
    let outcome = match args.split_first() {
        Some((first, words)) if first == complete::COMPLETE_COMMAND => {
            print(complete::completions(root, words.to_vec()))
        }
        _ => runtime.block_on(dispatch(root, args)),
    };
    // A read from standard input may never end.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(ExitError { code, text }) => {
            if let Some(text) = text {
                crate::print_error(&format!("Error: {text}"));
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
        // etcd's tools show all of it.
        if root.name != "kelson" {
            return ExitError::error(format!("{reason}{suggestion}\n{}", help::usage(&path)));
        }
        ExitError::error(format!("{reason}{suggestion}\nsee: kelson {} --help", command.name))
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

/// Whether errors may say more than those of etcd's tools: under their names only to people, for scripts may expect every byte.
fn are_hints_allowed() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    io::stderr().is_terminal() || !["etcdctl", "etcdutl"].iter().any(|tool| crate::is_invoked_as(&program, tool))
}

/// As a shell calls the end by SIGPIPE, which is that of Go's programs.
const BROKEN_PIPE: u8 = 128 + 13;

/// Writes to standard output. Who reads no further, as `head` does, has what he wanted.
pub fn print(text: impl AsRef<[u8]>) -> Result<(), ExitError> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_ref()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ExitError::silent(BROKEN_PIPE)),
        Err(error) => Err(ExitError::error(error)),
    }
}

/// Writes to standard error something that the next such text is written over.
pub fn print_progress(text: &str) {
    let mut out = io::stderr().lock();
    // Nobody misses it.
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

/// Writes a line to standard error.
pub fn print_stderr(text: &str) {
    crate::print_error(text);
}
