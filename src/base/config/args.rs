//! Builds a [`Config`] from the command line and the environment. The binary calls it at startup.
//!
//! The parser is our own because existing unit files and scripts rely on the exact behaviour of
//! Go's `flag` package, which etcd uses: long flags with one dash, boolean values only after `=`,
//! and Go's error messages. Rust's argument parsers follow different rules.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use super::builder::ConfigBuilder;
use super::flag::Flag;
use super::mistakes::{characters, protections, values, variables};
use super::text::{excerpt, stray_character};
use super::{Config, file, flags, gates, help, legacy, suggest};

/// The action that the command line requests.
#[derive(Debug)]
pub enum Parsed {
    /// Run a member.
    Run {
        /// The validated configuration.
        config: Box<Config>,
        /// Warnings to log once logging is initialized.
        warnings: Vec<String>,
        /// Names of the flags that were set by an argument, an environment variable or the file.
        given: BTreeSet<&'static str>,
    },
    /// Print the help.
    Help,
    /// Print this text and exit successfully, as for `--version`.
    Print(String),
}

/// An error from [`Config::from_args`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// A flag is unknown or its value is malformed. The binary prints this error to stderr.
    #[error("{0}")]
    Usage(String),
    /// The settings failed validation. The binary logs this error.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Returns the exit code that etcd uses for this kind of error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Invalid(_) => 1,
        }
    }
}

const CONFIG_FILE: &str = "config-file";
const CONFIG_FILE_VARIABLE: &str = "ETCD_CONFIG_FILE";
/// etcd's environment variables that have no entry in the flag table. `ETCD_UNSUPPORTED_ARCH` is
/// ignored because kelson does not check the architecture.
const NON_FLAG_VARIABLES: [&str; 2] = [CONFIG_FILE_VARIABLE, "ETCD_UNSUPPORTED_ARCH"];
/// Flags that etcd validates after parsing: only the last value, and none if a file is given.
const DEFERRED_FLAGS: [&str; 5] = ["auth-token", "log-format", "log-level", "log-outputs", "logger"];

impl Config {
    /// Parses the arguments (without the program name) and the environment. If they name a
    /// configuration file, its settings replace both.
    pub fn from_args(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Parsed, Error> {
        let env: Vec<_> = env.into_iter().collect();
        Self::parse_input(args.into_iter().collect(), &env)
    }

    fn parse_input(args: Vec<OsString>, raw_env: &[(OsString, OsString)]) -> Result<Parsed, Error> {
        let env: Vec<_> = raw_env.iter().filter_map(|(name, value)| filter_variable(name, value)).collect();
        let mut builder = ConfigBuilder::default();
        let mut config_files = BTreeSet::new();
        let mut deferred = BTreeMap::new();
        let args = split_args(args)?;
        for arg in args.iter().cloned() {
            match (arg.name.as_str(), arg.value) {
                ("help" | "h", _) => return Ok(Parsed::Help),
                ("version", value) => {
                    if parse_bool_flag("version", value)? {
                        return Ok(Parsed::Print(help::version()));
                    }
                }
                (CONFIG_FILE, value) => config_files.extend(value),
                (name, value) if DEFERRED_FLAGS.contains(&name) => drop(deferred.insert(name.to_owned(), value)),
                (name, value) => set_from_args(&mut builder, name, value)?,
            }
        }
        config_files.extend(env.iter().filter(|(name, _)| name == CONFIG_FILE_VARIABLE).map(|(_, path)| path.clone()));
        let config_file = only_file(config_files)?;
        if let Some(path) = &config_file {
            characters::check_path("--config-file", path).map_err(Error::Invalid)?;
            let ignored = std::mem::replace(&mut builder, file::read(Path::new(&path)).map_err(Error::Invalid)?);
            for name in ignored.given() {
                let mistake = format!("--{name} is ignored with a configuration file");
                values::check_ignored_retention(&mut builder, name, false, &mistake);
            }
            let named_dir = ignored.config.data_dir.clone().filter(|_| ignored.is_given("data-dir"));
            builder.config.startup.ignored_data_dirs.extend(named_dir);
            let has_variables = env.iter().any(|(name, value)| name != CONFIG_FILE_VARIABLE && !value.is_empty());
            if has_variables || !ignored.given().is_empty() || !deferred.is_empty() {
                builder.warn(format!("flags and environment are ignored, because the file {path} is given"));
            }
            // Unlike a protection, this is etcd's flag, and etcd starts in this case too.
            let is_forced =
                |(name, value): &(String, String)| name == "ETCD_FORCE_NEW_CLUSTER" && protections::is_enabling(value);
            if (ignored.config.force_new_cluster || env.iter().any(is_forced)) && !builder.config.force_new_cluster {
                builder.warn(format!("--force-new-cluster has no effect: set force-new-cluster: true in {path}"));
            }
        } else {
            for (name, value) in deferred {
                set_from_args(&mut builder, &name, value)?;
            }
            set_from_env(&mut builder, &env)?;
        }
        for RawFlag { name, value } in &args {
            protections::check_flag(&mut builder, name, value.as_deref().unwrap_or("true"), config_file.is_some());
        }
        // This covers a misspelt variable, and the right one beside a file.
        let named_dirs = env.iter().filter(|(name, value)| name.contains("DATA") && !value.is_empty());
        let named_dirs = named_dirs.map(|(_, value)| value.into());
        builder.config.startup.ignored_data_dirs.extend(named_dirs);
        legacy::apply(&mut builder).map_err(Error::Invalid)?;
        variables::check(&mut builder, raw_env, config_file.is_some());
        protections::check_dependents(&mut builder);
        values::check_units(&mut builder);
        let given = builder.given().clone();
        let origins = builder.origins().clone();
        let add_origins = |error| with_origins(error, config_file.as_deref(), &origins);
        let notes = characters::check_values(&builder).map_err(add_origins).map_err(Error::Invalid)?;
        // A stray character is a likely cause of any other error.
        let explain = |error| notes.iter().fold(add_origins(error), |error, note| format!("{error}; {note}"));
        let (mut config, mut warnings) = builder.build().map_err(explain).map_err(Error::Invalid)?;
        config.initial_refusal = config.initial_refusal.map(explain);
        warnings.extend(notes);
        Ok(Parsed::Run { config: Box::new(config), warnings, given })
    }
}

/// Returns the configuration file among `paths`. etcd reads one, and ignores the settings of the others.
fn only_file(paths: BTreeSet<String>) -> Result<Option<String>, Error> {
    let mut paths = paths.into_iter().filter(|path| !path.is_empty());
    let first = paths.next();
    let location = |path: &String| Path::new(path).canonicalize().unwrap_or_else(|_| path.into());
    match (&first, paths.find(|path| Some(location(path)) != first.as_ref().map(location))) {
        (Some(first), Some(other)) => Err(Error::Invalid(format!(
            "--config-file and {CONFIG_FILE_VARIABLE} name both {first} and {other}, but only one file is read: \
             merge them, and name that file once"
        ))),
        _ => Ok(first),
    }
}

/// Extends an error with the file name, and with the line or variable that set each flag it
/// mentions.
fn with_origins(error: String, file: Option<&str>, origins: &BTreeMap<&str, String>) -> String {
    let words = error.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let named: BTreeSet<_> = words.filter_map(|word| origins.get(word.strip_prefix("--")?)).cloned().collect();
    let error = if named.is_empty() { error } else { format!("{error} ({})", Vec::from_iter(named).join("; ")) };
    match file {
        Some(file) => format!("{file}: {error}"),
        None => error,
    }
}

/// A flag from the command line, split into name and value.
#[derive(Clone)]
struct RawFlag {
    name: String,
    value: Option<String>,
}

/// Splits arguments as Go's `flag` package does: `--name=value` or `--name value`, with one or two
/// dashes. A boolean flag takes a value only after `=`.
fn split_args(args: impl IntoIterator<Item = OsString>) -> Result<Vec<RawFlag>, Error> {
    let mut raw_flags = Vec::new();
    let mut args = args.into_iter().map(|arg| {
        arg.into_string().map_err(|arg| Error::Usage(format!("argument {} is not valid UTF-8", arg.display())))
    });
    while let Some(arg) = args.next() {
        let arg = arg?;
        let Some(name) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|name| !name.is_empty())
        else {
            // `--` ends the flags. It must come last, because the server takes no positional
            // arguments.
            let positional = if arg == "--" { args.next().transpose()? } else { Some(arg) };
            match positional {
                Some(positional) => {
                    let (shown, note) = (excerpt(&positional), stray_note(&positional));
                    return Err(Error::Invalid(format!("\"{shown}\" is not a valid flag{note}")));
                }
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

fn stray_note(text: &str) -> String {
    stray_character(text).map(|character| format!("; it has {character}")).unwrap_or_default()
}

fn needs_value(name: &str) -> Result<bool, Error> {
    match name {
        "help" | "h" | "version" => Ok(false),
        CONFIG_FILE => Ok(true),
        _ if gate_for_legacy_flag(name).is_some() => Ok(false),
        _ => {
            let flag = find_flag(name)?;
            Ok(if flags::is_old(flag) { legacy::takes_value(name) } else { !flag.is_bool() })
        }
    }
}

fn find_flag(name: &str) -> Result<&'static Flag, Error> {
    flags::find(name).ok_or_else(|| {
        let known = flags::GROUPS.iter().flat_map(|group| group.flags).map(|flag| flag.name);
        let hint = suggest::did_you_mean(name, known) + &stray_note(name);
        Error::Usage(format!("flag provided but not defined: -{}{hint}", excerpt(name)))
    })
}

/// Returns the feature gate that replaced an etcd 3.5 flag. For example,
/// `--experimental-initial-corrupt-check` means `--feature-gates=InitialCorruptCheck=true`.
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

/// Returns the name and value of a variable that has the prefix `ETCD_` or `KELSON_`.
fn filter_variable(name: &OsString, value: &OsString) -> Option<(String, String)> {
    let name = name.to_str().filter(|name| name.starts_with("ETCD_") || name.starts_with("KELSON_"))?;
    // Accept `ETCD_KELSON_*`, because some deployment tools, such as kops, forward only `ETCD_*`.
    let name = name.strip_prefix("ETCD_").filter(|rest| rest.starts_with("KELSON_")).unwrap_or(name);
    Some((name.to_owned(), value.to_string_lossy().into_owned()))
}

/// Applies the environment variables. Empty variables are ignored.
///
/// Setting both a flag and its variable is an error even if the values agree, because the operator
/// is probably unaware of one of them.
fn set_from_env(builder: &mut ConfigBuilder, env: &[(String, String)]) -> Result<(), Error> {
    let mut old = Vec::new();
    for (name, value) in env.iter().filter(|(name, _)| !NON_FLAG_VARIABLES.contains(&name.as_str())) {
        if let Some(flag) = legacy::flag_for_variable(name).and_then(flags::find) {
            old.push((flag, name, value));
            continue;
        }
        let Some(flag) = flags::all().find(|flag| flag.env_var() == *name) else {
            // Never log the value: container images pass passwords in such variables.
            if !variables::is_service_link(name, value) {
                builder.warn(format!("unrecognized environment variable {}{}", excerpt(name), prefix_hint(name)));
            }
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
    for (flag, name, value) in old.into_iter().filter(|(.., value)| !value.is_empty()) {
        set_from_old_variable(builder, flag, name, value);
    }
    Ok(())
}

/// Applies a variable of an older release. A conflict or an unreadable value only warns, because
/// etcd 3.7 starts with either.
fn set_from_old_variable(builder: &mut ConfigBuilder, flag: &Flag, name: &str, value: &str) {
    if builder.is_given(flag.name) {
        builder.warn(format!("ignoring {name}, because --{} is also set", flag.name));
    } else if let Err(error) = flag.set(builder, value) {
        builder.warn(format!("ignoring {name}: {error}"));
    } else {
        builder.mark_given(flag.name);
        builder.record_origin(flag.name, format!("{name} is \"{}\"", excerpt(value)));
        if flag.env_var() != name {
            builder.warn(format!("{name} is deprecated; use {}", flag.env_var()));
        }
    }
}

/// Suggests the variable that differs from `name` only in its prefix.
fn prefix_hint(name: &str) -> String {
    let flag = name.split_once('_').map(|(_, rest)| rest.to_ascii_lowercase().replace('_', "-")).unwrap_or_default();
    let intended = flags::all().find(|known| known.name == flag).map(Flag::env_var).filter(|known| known != name);
    intended.map(|intended| format!(" (did you mean {intended}?)")).unwrap_or_default()
}
