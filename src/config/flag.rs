//! What one flag is: its name, how its text is read, where the value goes, and how far this server honours it.

use std::path::PathBuf;
use std::time::Duration;

use super::builder::ConfigBuilder;
use super::go_parse::{
    parse_bool, parse_duration, parse_duration_or_zero, parse_int, parse_uint, parse_uint_up_to, without_leading_zeros,
};
use super::list::{parse_urls, split_list};
use super::url::Url;

/// One flag. The same row serves the command line, the environment, the file and `--help`.
pub struct Flag {
    /// Without dashes.
    pub name: &'static str,
    /// What `--help` shows, and what leaves a flag without effect silent.
    pub default: &'static str,
    /// One or two sentences for `--help`.
    pub help: &'static str,
    /// How the text is read and where the value goes.
    pub kind: Kind,
    /// How far this server honours it.
    pub honour: Support,
    /// Kelson's own, which etcd does not have.
    pub is_extension: bool,
}

/// How a flag's text is read, and the field that gets the value.
pub enum Kind {
    Bool(fn(&mut ConfigBuilder) -> &mut bool),
    U32(fn(&mut ConfigBuilder) -> &mut u32),
    U64(fn(&mut ConfigBuilder) -> &mut u64),
    Usize(fn(&mut ConfigBuilder) -> &mut usize),
    Duration(fn(&mut ConfigBuilder) -> &mut Duration),
    Text(fn(&mut ConfigBuilder) -> &mut String),
    /// A file; empty is none.
    Path(fn(&mut ConfigBuilder) -> &mut Option<PathBuf>),
    /// Comma-separated.
    List(fn(&mut ConfigBuilder) -> &mut Vec<String>),
    /// At least one URL, sorted, each once.
    Urls(fn(&mut ConfigBuilder) -> &mut Vec<Url>),
    /// As `Urls`, or none.
    OptionalUrls(fn(&mut ConfigBuilder) -> &mut Vec<Url>),
    /// Read by its own function.
    Custom(fn(&mut ConfigBuilder, &str) -> Result<(), String>),
    /// Checked and dropped: the flag has no field.
    Unused(Syntax),
}

/// How the text of a flag without a field must look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Bool,
    Int,
    Uint,
    Duration,
    Text,
}

/// How far this server honours a flag.
pub enum Support {
    /// It means what etcd means.
    Full,
    /// Accepted; a value other than the default is answered with a warning that gives this reason.
    Ignored(&'static str),
    /// Etcd shows it in its `--help` and takes it nowhere any more, for this reason.
    Removed(&'static str),
}

impl Flag {
    /// A flag that means what etcd means.
    pub const fn new(name: &'static str, default: &'static str, kind: Kind, help: &'static str) -> Self {
        Self { name, default, help, kind, honour: Support::Full, is_extension: false }
    }

    /// A flag that etcd does not have.
    pub const fn extension(name: &'static str, default: &'static str, kind: Kind, help: &'static str) -> Self {
        Self { is_extension: true, ..Self::new(name, default, kind, help) }
    }

    /// A flag that is accepted without effect.
    pub const fn ignored(mut self, reason: &'static str) -> Self {
        self.honour = Support::Ignored(reason);
        self
    }

    /// A flag that only `--help` still knows.
    pub const fn removed(mut self, reason: &'static str) -> Self {
        self.honour = Support::Removed(reason);
        self
    }

    /// Whether the flag may stand without a value.
    pub fn is_bool(&self) -> bool {
        matches!(self.kind, Kind::Bool(_) | Kind::Unused(Syntax::Bool))
    }

    /// Whether the value is a duration, which a file must write as nanoseconds.
    pub fn is_duration(&self) -> bool {
        matches!(self.kind, Kind::Duration(_) | Kind::Unused(Syntax::Duration))
    }

    /// True if the value is an integer.
    pub fn is_integer(&self) -> bool {
        !matches!(self.kind, Kind::Text(_)) && self.default.parse::<i64>().is_ok()
    }

    /// The name of the flag's environment variable.
    pub fn env_var(&self) -> String {
        let prefix = if self.is_extension { "KELSON_" } else { "ETCD_" };
        format!("{prefix}{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// Puts `text` where it belongs. The error is what is wrong with `text`, without the flag's name.
    pub fn set(&self, builder: &mut ConfigBuilder, text: &str) -> Result<(), String> {
        // Only etcd's flags have octal numbers.
        let text = if self.is_extension && self.is_integer() { without_leading_zeros(text) } else { text };
        match &self.kind {
            Kind::Bool(field) => *field(builder) = parse_bool(text)?,
            Kind::U32(field) => *field(builder) = parse_uint_up_to(text, u32::MAX.into())? as u32,
            Kind::U64(field) => *field(builder) = parse_uint(text)?,
            Kind::Usize(field) => *field(builder) = parse_uint_up_to(text, usize::MAX as u64)? as usize,
            Kind::Duration(field) if self.is_extension => *field(builder) = parse_duration(text)?,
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

    /// Notes a warning for a value that this server does not honour.
    fn warn_if_ignored(&self, builder: &mut ConfigBuilder, text: &str) {
        match self.honour {
            Support::Ignored(reason) if !self.is_default(text) => {
                builder.warn(format!("--{} has no effect: {reason}", self.name));
            }
            Support::Ignored(_) | Support::Full | Support::Removed(_) => {}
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
