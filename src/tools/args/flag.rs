//! Flag definitions, with `const` constructors for use in a tool's command tree.

use super::number;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Any string.
    Text,
    /// A boolean. The flag without a value means true.
    Switch,
    /// A signed integer.
    Int,
    /// An unsigned integer.
    Uint,
    /// A Go duration such as `5s`.
    Duration,
    /// A duration whose unit defaults to seconds. The flag without a value selects its default.
    Interval,
    /// Comma-separated strings. Repeating the flag appends to the list.
    List,
}

/// The definition of a flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    /// The long name, without leading dashes.
    pub name: &'static str,
    /// The one-letter shorthand.
    pub short: Option<char>,
    /// The type of the value.
    pub kind: Kind,
    /// The value used if the flag is not set.
    pub default: &'static str,
    /// The name of the value in the help of kelson's own commands, such as `DIR`. May be empty.
    pub value_name: &'static str,
    /// The description in the usage.
    pub help: &'static str,
    /// True if the usage omits the flag.
    pub is_hidden: bool,
    /// True if the command fails without the flag.
    pub is_required: bool,
    /// True if giving the default value is the same as omitting the flag.
    pub is_unset_by_default_value: bool,
}

const fn flag(kind: Kind, name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag {
        name,
        short: None,
        kind,
        default,
        value_name: "",
        help,
        is_hidden: false,
        is_required: false,
        is_unset_by_default_value: false,
    }
}

/// Defines a string flag.
pub(crate) const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Text, name, default, help)
}

/// Defines a string flag with a named value and no default. Read it with [`super::Matches::value`].
pub(crate) const fn option(name: &'static str, value_name: &'static str, help: &'static str) -> Flag {
    Flag { value_name, ..text(name, "", help) }
}

/// Defines a boolean flag that defaults to false.
pub(crate) const fn switch(name: &'static str, help: &'static str) -> Flag {
    flag(Kind::Switch, name, "false", help)
}

/// Defines a signed integer flag.
pub(crate) const fn int(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Int, name, default, help)
}

/// Defines an unsigned integer flag.
pub(crate) const fn uint(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Uint, name, default, help)
}

/// Defines a duration flag.
pub(crate) const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Duration, name, default, help)
}

/// Defines a flag with an optional duration; see [`Kind::Interval`].
pub(crate) const fn interval(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::Interval, name, default, help)
}

/// Defines a list flag.
pub(crate) const fn list(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(Kind::List, name, default, help)
}

impl Flag {
    /// Adds a one-letter shorthand.
    pub(crate) const fn short(self, letter: char) -> Self {
        Self { short: Some(letter), ..self }
    }

    /// Makes a boolean flag default to true. `--flag=false` turns it off.
    pub(crate) const fn default_true(self) -> Self {
        Self { default: "true", ..self }
    }

    /// Omits the flag from the usage.
    pub(crate) const fn hidden(self) -> Self {
        Self { is_hidden: true, ..self }
    }

    /// Makes the flag mandatory.
    pub(crate) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Makes the default value count as not set, for scripts that spell out every flag.
    pub(crate) const fn unset_by_default_value(self) -> Self {
        Self { is_unset_by_default_value: true, ..self }
    }

    /// Returns true if `value` is a spelling of the default.
    pub(crate) fn is_default(&self, value: &str) -> bool {
        value == self.default
            || self.kind == Kind::Switch && number::parse_switch(value) == number::parse_switch(self.default)
    }

    /// Validates a value for this flag. The error message matches pflag's.
    pub(crate) fn validate(&self, value: &str) -> Result<(), String> {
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
