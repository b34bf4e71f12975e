//! The definition of a server flag: its name, syntax, target field and level of support. The table
//! of flags is in `flags`.

use std::path::PathBuf;
use std::time::Duration;

use super::builder::ConfigBuilder;
use super::go_parse::{
    parse_bool, parse_duration, parse_duration_or_zero, parse_duration_with_days, parse_int, parse_uint,
    parse_uint_up_to, without_leading_zeros,
};
use super::list::{parse_urls, split_list};
use super::text::stray_character;
use super::url::Url;

/// A server flag. One definition drives the command line, the environment, the configuration file
/// and `--help`.
pub struct Flag {
    /// The name, without leading dashes.
    pub name: &'static str,
    /// The default shown by `--help`. An ignored flag causes a warning only if set to another
    /// value.
    pub default: &'static str,
    /// The description for `--help` and the reference page.
    pub help: &'static str,
    /// The syntax of the value and the field that stores it.
    pub kind: Kind,
    /// The extent to which kelson implements the flag.
    pub honour: Support,
    /// True if the flag is specific to kelson.
    pub is_extension: bool,
}

/// The type of a flag's value, with an accessor for the field that stores it.
pub enum Kind {
    Bool(fn(&mut ConfigBuilder) -> &mut bool),
    U32(fn(&mut ConfigBuilder) -> &mut u32),
    U64(fn(&mut ConfigBuilder) -> &mut u64),
    Usize(fn(&mut ConfigBuilder) -> &mut usize),
    Duration(fn(&mut ConfigBuilder) -> &mut Duration),
    Text(fn(&mut ConfigBuilder) -> &mut String),
    /// A path; an empty string means `None`.
    Path(fn(&mut ConfigBuilder) -> &mut Option<PathBuf>),
    /// A comma-separated list.
    List(fn(&mut ConfigBuilder) -> &mut Vec<String>),
    /// One or more URLs, sorted and deduplicated.
    Urls(fn(&mut ConfigBuilder) -> &mut Vec<Url>),
    /// Like `Urls`, but the list may be empty.
    OptionalUrls(fn(&mut ConfigBuilder) -> &mut Vec<Url>),
    /// Parsed and stored by a dedicated setter.
    Custom(fn(&mut ConfigBuilder, &str) -> Result<(), String>),
    /// Validated and then discarded.
    Unused(Syntax),
}

/// The syntax of a [`Kind::Unused`] value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Bool,
    Int,
    Uint,
    Duration,
    Text,
}

/// The extent to which kelson implements a flag.
pub enum Support {
    /// The flag behaves as in etcd.
    Full,
    /// Accepted but ignored. A non-default value causes a warning with this reason.
    Ignored(&'static str),
}

impl Flag {
    /// Defines a flag that behaves as in etcd.
    pub const fn new(name: &'static str, default: &'static str, kind: Kind, help: &'static str) -> Self {
        Self { name, default, help, kind, honour: Support::Full, is_extension: false }
    }

    /// Defines a flag that is specific to kelson.
    pub const fn extension(name: &'static str, default: &'static str, kind: Kind, help: &'static str) -> Self {
        Self { is_extension: true, ..Self::new(name, default, kind, help) }
    }

    /// Marks the flag as accepted but ignored.
    pub const fn ignored(mut self, reason: &'static str) -> Self {
        self.honour = Support::Ignored(reason);
        self
    }

    /// Returns true if the flag is a boolean, and so needs no value.
    pub fn is_bool(&self) -> bool {
        matches!(self.kind, Kind::Bool(_) | Kind::Unused(Syntax::Bool))
    }

    /// Returns true if the value is a duration. A configuration file must give etcd's durations in
    /// nanoseconds.
    pub fn is_duration(&self) -> bool {
        matches!(self.kind, Kind::Duration(_) | Kind::Unused(Syntax::Duration))
    }

    /// Returns true if the value is an integer.
    pub fn is_integer(&self) -> bool {
        !matches!(self.kind, Kind::Text(_)) && self.default.parse::<i64>().is_ok()
    }

    /// Returns the name of the flag's environment variable.
    pub fn env_var(&self) -> String {
        let prefix = if self.is_extension { "KELSON_" } else { "ETCD_" };
        format!("{prefix}{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// Parses `text` and stores the value in the builder. The error does not include the flag's
    /// name.
    pub fn set(&self, builder: &mut ConfigBuilder, text: &str) -> Result<(), String> {
        self.store(builder, text).map_err(|error| match stray_character(text) {
            Some(character) => format!("{error}; the value has {character}"),
            None => error,
        })
    }

    fn store(&self, builder: &mut ConfigBuilder, text: &str) -> Result<(), String> {
        // Only etcd's flags have octal numbers.
        let text = if self.is_extension && self.is_integer() { without_leading_zeros(text) } else { text };
        match &self.kind {
            Kind::Bool(field) => *field(builder) = parse_bool(text)?,
            Kind::U32(field) => *field(builder) = parse_uint_up_to(text, u32::MAX.into())? as u32,
            Kind::U64(field) => *field(builder) = parse_uint(text)?,
            Kind::Usize(field) => *field(builder) = parse_uint_up_to(text, usize::MAX as u64)? as usize,
            Kind::Duration(field) if self.is_extension => *field(builder) = parse_duration_with_days(text)?,
            Kind::Duration(field) => *field(builder) = parse_duration_or_zero(text)?,
            Kind::Text(field) => *field(builder) = text.to_owned(),
            Kind::Path(field) => *field(builder) = (!text.is_empty()).then(|| text.into()),
            Kind::List(field) => *field(builder) = split_list(text),
            // Scripts pass variables that may be empty.
            Kind::Urls(_) if text.is_empty() => {}
            Kind::Urls(field) => {
                let urls = parse_urls(text)?;
                if urls.is_empty() {
                    return Err("no valid URLs given; expected a list such as http://127.0.0.1:2379".into());
                }
                *field(builder) = urls;
            }
            Kind::OptionalUrls(field) => *field(builder) = parse_urls(text)?,
            Kind::Custom(setter) => setter(builder, text)?,
            Kind::Unused(syntax) => syntax.check(text)?,
        }
        self.warn_if_ignored(builder, text);
        builder.record_setting(self.name, text);
        Ok(())
    }

    /// Queues a warning if an ignored flag is set to a non-default value.
    fn warn_if_ignored(&self, builder: &mut ConfigBuilder, text: &str) {
        match self.honour {
            Support::Ignored(reason) if !self.is_default(text) => {
                builder.warn(format!("--{} has no effect: {reason}", self.name));
            }
            Support::Ignored(_) | Support::Full => {}
        }
    }

    fn is_default(&self, text: &str) -> bool {
        let same_bool = || parse_bool(text).is_ok_and(|on| parse_bool(self.default) == Ok(on));
        let same_duration = || parse_duration(text).is_ok_and(|time| parse_duration(self.default) == Ok(time));
        text == self.default || (self.is_bool() && same_bool()) || (self.is_duration() && same_duration())
    }
}

impl Syntax {
    fn check(self, text: &str) -> Result<(), String> {
        match self {
            Self::Bool => parse_bool(text).map(drop),
            Self::Int => parse_int(text).map(drop),
            Self::Uint => parse_uint(text).map(drop),
            Self::Duration => parse_duration_or_zero(text).map(drop),
            Self::Text => Ok(()),
        }
    }
}
