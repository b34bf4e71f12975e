//! The command line shared by `gateway start` and `grpc-proxy start`, whose errors imitate etcd's.

use std::ffi::OsString;
use std::process::ExitCode;

use crate::args::{Command, Matches, native};
use crate::console::{print, print_error};

/// Runs `kelson NAME start [flags]`. As in etcd, flags may precede `start`. etcd ignores further
/// arguments, but one may be a TLS flag without its dashes, or the `false` of a boolean flag.
pub(crate) fn start(
    command: &'static Command,
    run: fn(&Matches) -> Result<ExitCode, String>,
    args: Vec<OsString>,
) -> ExitCode {
    let (path, name) = ([&native::ROOT, command], command.name);
    let has_flags = args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"-"));
    let outcome = native::parse(&path, args).and_then(|matches| match matches.args.first() {
        _ if matches.is_on("help") => Ok(print(&native::help(&path))),
        Some(first) if first == "start" => matches.reject_args_after(1).and_then(|()| run(&matches)),
        // Flags show that the user meant to start the proxy, so fail instead of printing help.
        _ if has_flags => Err(format!("missing subcommand; use kelson {name} start …")),
        _ => Ok(print(&native::help(&path))),
    });
    outcome.unwrap_or_else(|reason| print_error(&format!("Error: {reason}\nsee: kelson {name} start --help")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::option;

    const COMMAND: Command = Command { name: "gateway", flags: &[option("endpoints", "LIST", "")], ..Command::EMPTY };

    #[test]
    fn proxy_accepts_flags_before_and_after_start() {
        let code = |args: &[&str]| {
            let run = |matches: &Matches| {
                assert_eq!(matches.joined("endpoints").as_deref(), Some("a:1"));
                Ok(ExitCode::from(7))
            };
            let args = args.iter().map(OsString::from).collect();
            format!("{:?}", start(&COMMAND, run, args))
        };
        let [started, failed, help_shown] =
            [ExitCode::from(7), ExitCode::FAILURE, ExitCode::SUCCESS].map(|code| format!("{code:?}"));
        assert_eq!(code(&["start", "--endpoints=a:1"]), started);
        assert_eq!(code(&["--endpoints=a:1", "start", "trusted-ca-file=ca"]), failed);
        assert_eq!(code(&["--endpoints", "a:1", "start"]), started);
        assert_eq!(code(&["--endpoints", "start"]), failed);
        assert_eq!(code(&["start", "--endpoints= a:1", "--endpoints="]), started);
        assert_eq!(code(&[]), help_shown);
    }
}
