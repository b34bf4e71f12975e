//! Flags, of which the table of a tool is made.

use super::number;

/// What a value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Anything.
    Text,
    /// On or off; alone it means on.
    Switch,
    /// A whole number.
    Int,
    /// One without a sign.
    Uint,
    /// A time such as `5s`.
    Duration,
    /// A time, in seconds unless it says otherwise; alone the flag means its default.
    Interval,
    /// Texts separated by commas; given twice, it has all of them.
    List,
}

/// One flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// Without dashes.
    pub name: &'static str,
    /// One letter that means the same.
    pub short: Option<char>,
    /// What may follow.
    pub kind: Kind,
    /// What holds if it is not given.
    pub default: &'static str,
    /// A sentence.
    pub help: &'static str,
    /// Whether the usage leaves it out.
    pub is_hidden: bool,
    /// Whether there is nothing to do without it.
    pub is_required: bool,
}

const fn flag(kind: Kind, name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default, help, is_hidden: false, is_required: false }
}

/// A flag with any value.
pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Text, name, default, help)
}

/// A flag that is off, until it is given.
pub const fn switch(name: &'static str, help: &'static str) -> Flag {
    flag(Kind::Switch, name, "false", help)
}

/// A flag with a number.
pub const fn int(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Int, name, default, help)
}

/// A flag with a number that has no sign.
pub const fn uint(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Uint, name, default, help)
}

/// A flag with a time.
pub const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Duration, name, default, help)
}

/// A flag that may have a time.
pub const fn interval(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Interval, name, default, help)
}

/// A flag with several values.
pub const fn list(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::List, name, default, help)
}

impl Flag {
    /// With a letter.
    pub const fn short(self, letter: char) -> Self {
        Self { short: Some(letter), ..self }
    }

    /// A switch that is on until it is given as `=false`.
    pub const fn default_true(self) -> Self {
        Self { default: "true", ..self }
    }

    /// Left out of the usage.
    pub const fn hidden(self) -> Self {
        Self { is_hidden: true, ..self }
    }

    /// Which must be given.
    pub const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Whether a value is one for it; why not, in Go's words.
    pub fn validate(&self, value: &str) -> Result<(), String> {
        let checked = match self.kind {
            Kind::Text | Kind::List => Ok(()),
            Kind::Switch => number::parse_switch(value).map(drop),
            Kind::Int => number::parse_int_literal(value).map(drop),
            Kind::Uint => number::parse_uint_literal(value).map(drop),
            Kind::Duration => number::parse_duration(value).map(drop),
            Kind::Interval => number::parse_interval(value).map(drop),
        };
        checked.map_err(|reason| {
            let short = self.short.map(|short| format!("-{short}, ")).unwrap_or_default();
            format!("invalid argument {} for \"{short}--{}\" flag: {reason}", super::quote::quote(value), self.name)
        })
    }
}
