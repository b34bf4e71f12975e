//! From arguments and environment to a [`Config`], by the rules of etcd's command line.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use super::Config;
use super::builder::ConfigBuilder;
use super::flag::Flag;
use super::text::excerpt;
use super::{file, flags, gates, help, suggest};
use crate::base::mutants::{Mutant, planted};

/// What the command line asked for.
#[derive(Debug)]
pub enum Parsed {
    /// Run a member.
    Run {
        /// What was chosen.
        config: Box<Config>,
        /// What to tell the operator once the log is open.
        warnings: Vec<String>,
        /// Names of the flags that were given, in whatever way.
        given: BTreeSet<&'static str>,
    },
    /// Say what there is to choose.
    Help,
    /// Print this and end well: `--version`.
    Print(String),
}

/// Why there is no [`Config`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// A flag is unknown, or its value cannot be read. Printed in a line.
    #[error("{0}")]
    Usage(String),
    /// The flags are readable, but may not be so. Logged.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// The process's exit code, as etcd's.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Invalid(_) => 1,
        }
    }
}

const CONFIG_FILE: &str = "config-file";
const CONFIG_FILE_VARIABLE: &str = "ETCD_CONFIG_FILE";
/// Variables of etcd that are no flag's; `ETCD_UNSUPPORTED_ARCH` is for machines that we do not tell apart.
const NON_FLAG_VARIABLES: [&str; 2] = [CONFIG_FILE_VARIABLE, "ETCD_UNSUPPORTED_ARCH"];
/// Flags that etcd validates after parsing: only the last value, and none if a file is given.
const DEFERRED_FLAGS: [&str; 5] = ["auth-token", "log-format", "log-level", "log-outputs", "logger"];

impl Config {
    /// Reads the arguments after the program's name, and the environment. A given file replaces both.
    pub fn from_args(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Parsed, Error> {
        let env: Vec<_> = env.into_iter().filter_map(|(name, value)| filter_variable(&name, value)).collect();
        let mut builder = ConfigBuilder::default();
        let mut config_file = None;
        let mut deferred = BTreeMap::new();
        for arg in split_args(args)? {
            match (arg.name.as_str(), arg.value) {
                ("help" | "h", _) => return Ok(Parsed::Help),
                ("version", value) => {
                    if parse_bool_flag("version", value)? {
                        return Ok(Parsed::Print(help::version()));
                    }
                }
                (CONFIG_FILE, value) => config_file = value.filter(|path| !path.is_empty()),
                (name, value) if DEFERRED_FLAGS.contains(&name) => drop(deferred.insert(name.to_owned(), value)),
                (name, value) => set_from_args(&mut builder, name, value)?,
            }
        }
        let from_env = || env.iter().find(|(name, _)| name == CONFIG_FILE_VARIABLE).map(|(_, value)| value.clone());
        let config_file = config_file.or_else(from_env).filter(|path| !path.is_empty());
        if let Some(path) = &config_file {
            builder = file::read(Path::new(&path)).map_err(Error::Invalid)?;
            builder.warn(format!("flags and environment are ignored, because the file {path} is given"));
        } else {
            for (name, value) in deferred {
                set_from_args(&mut builder, &name, value)?;
            }
            set_from_env(&mut builder, &env)?;
        }
        let given = builder.given().clone();
        let origins = builder.origins().clone();
        let add_origins = |error| with_origins(error, config_file.as_deref(), &origins);
        let (mut config, warnings) = builder.build().map_err(add_origins).map_err(Error::Invalid)?;
        config.initial_refusal = config.initial_refusal.map(add_origins);
        Ok(Parsed::Run { config: Box::new(config), warnings, given })
    }
}

/// Extends an error with the file, and with the line or variable behind each flag that it names.
fn with_origins(error: String, file: Option<&str>, origins: &BTreeMap<&str, String>) -> String {
    let words = error.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let named: BTreeSet<_> = words.filter_map(|word| origins.get(word.strip_prefix("--")?)).cloned().collect();
    let error = if named.is_empty() { error } else { format!("{error} ({})", Vec::from_iter(named).join("; ")) };
    match file {
        Some(file) => format!("{file}: {error}"),
        None => error,
    }
}

/// One argument, taken apart.
struct RawFlag {
    name: String,
    value: Option<String>,
}

/// Takes arguments apart as Go's `flag` package does: one dash or two, `--name=value` or `--name value`, and for
/// flags that are true or false no value, unless after `=`.
fn split_args(args: impl IntoIterator<Item = OsString>) -> Result<Vec<RawFlag>, Error> {
    let mut raw_flags = Vec::new();
    let mut args = args.into_iter().map(|arg| {
        arg.into_string().map_err(|arg| Error::Usage(format!("argument {} is not valid UTF-8", arg.display())))
    });
    while let Some(arg) = args.next() {
        let arg = arg?;
        let Some(name) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|name| !name.is_empty())
        else {
            // Behind two dashes there are no flags, and there may be nothing.
            let positional = if arg == "--" { args.next().transpose()? } else { Some(arg) };
            match positional {
                Some(positional) => return Err(Error::Invalid(format!("\"{positional}\" is not a valid flag"))),
                None => break,
            }
        };
        if name.starts_with(['-', '=']) {
            return Err(Error::Usage(format!("bad flag syntax: {arg}")));
        }
        let (name, mut value) = match name.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (name.to_owned(), None),
        };
        if value.is_none() && needs_value(&name)? {
            value =
                Some(args.next().transpose()?.ok_or_else(|| Error::Usage(format!("flag needs an argument: -{name}")))?);
        }
        raw_flags.push(RawFlag { name, value });
    }
    Ok(raw_flags)
}

fn needs_value(name: &str) -> Result<bool, Error> {
    match name {
        "help" | "h" | "version" => Ok(false),
        CONFIG_FILE => Ok(true),
        _ if gate_for_legacy_flag(name).is_some() => Ok(false),
        _ => {
            let flag = find_flag(name)?;
            Ok(!flag.is_bool() && !flags::is_old(flag))
        }
    }
}

fn find_flag(name: &str) -> Result<&'static Flag, Error> {
    flags::find(name).ok_or_else(|| {
        let known = flags::GROUPS.iter().flat_map(|group| group.flags).map(|flag| flag.name);
        let known = known.filter(|name| flags::find(name).is_some());
        Error::Usage(format!("flag provided but not defined: -{name}{}", suggest::did_you_mean(name, known)))
    })
}

/// Gates were flags once: `--experimental-initial-corrupt-check` is `--feature-gates=InitialCorruptCheck=true`.
fn gate_for_legacy_flag(name: &str) -> Option<&'static str> {
    let old = name.strip_prefix("experimental-").filter(|old| !old.is_empty())?;
    gates::GATES.iter().find(|gate| gate.old_flag == old).map(|gate| gate.name)
}

fn parse_bool_flag(name: &str, value: Option<String>) -> Result<bool, Error> {
    let value = value.unwrap_or_else(|| "true".into());
    super::go_parse::parse_bool(&value)
        .map_err(|error| Error::Usage(format!("invalid boolean value \"{value}\" for -{name}: {error}")))
}

fn set_from_args(builder: &mut ConfigBuilder, name: &str, value: Option<String>) -> Result<(), Error> {
    if let Some(gate) = gate_for_legacy_flag(name) {
        let on = parse_bool_flag(name, value)?;
        builder.warn(format!("--{name} is deprecated; use --feature-gates={gate}={on}"));
        return builder.set_feature_gates(&format!("{gate}={on}")).map_err(Error::Usage);
    }
    let flag = find_flag(name)?;
    if name != flag.name {
        builder.warn(format!("--{name} is deprecated; use --{}", flag.name));
    }
    builder.mark_given(flag.name);
    let value = value.unwrap_or_else(|| "true".into());
    // Later errors print numbers in decimal, which may not be how they were typed.
    if flag.is_integer() && (value.parse::<i64>().is_err() || value.len() > 1 && value.starts_with('0')) {
        builder.record_origin(flag.name, format!("given as --{name}={}", excerpt(&value)));
    }
    flag.set(builder, &value).map_err(|error| {
        let value = excerpt(&value);
        Error::Usage(if flag.is_bool() {
            format!("invalid boolean value \"{value}\" for -{name}: {error}")
        } else {
            format!("invalid value \"{value}\" for flag -{name}: {error}")
        })
    })
}

/// The variable, if its name is one for us.
fn filter_variable(name: &OsString, value: OsString) -> Option<(String, String)> {
    let name = name.to_str().filter(|name| name.starts_with("ETCD_") || name.starts_with("KELSON_"))?;
    // What starts members may pass on etcd's variables only, as kops does.
    let name = name.strip_prefix("ETCD_").filter(|rest| rest.starts_with("KELSON_")).unwrap_or(name);
    Some((name.to_owned(), value.to_string_lossy().into_owned()))
}

/// Sets what the environment says. A variable and a flag for the same thing stop the start, even if they agree: the
/// operator believes in one of them only. An empty variable is none.
fn set_from_env(builder: &mut ConfigBuilder, env: &[(String, String)]) -> Result<(), Error> {
    for (name, value) in env.iter().filter(|(name, _)| !NON_FLAG_VARIABLES.contains(&name.as_str())) {
        let Some(flag) = flags::all().find(|flag| flag.env_var() == *name && flags::find(flag.name).is_some()) else {
            // Not its value: container images keep passwords there.
            let logged = if planted(Mutant::ValuesLogged) { &format!("{name}={value}") } else { name };
            builder.warn(format!("unrecognized environment variable {logged}"));
            continue;
        };
        if value.is_empty() {
            continue;
        }
        if !builder.mark_given(flag.name) {
            return Err(Error::Invalid(format!(
                "conflicting environment variable {name} is shadowed by the command-line flag --{}: unset the \
                 variable or remove the flag",
                flag.name
            )));
        }
        let shown = if super::is_secret(flag.name) { "***".into() } else { excerpt(value) };
        flag.set(builder, value)
            .map_err(|error| Error::Invalid(format!("invalid value \"{shown}\" for {name}: {error}")))?;
        builder.record_origin(flag.name, format!("{name} is \"{shown}\""));
    }
    Ok(())
}
