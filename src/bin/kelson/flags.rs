//! The few flags of the commands beside the server, by the rules of etcd's tools: anywhere on the line, `--name value` or
//! `--name=value`, the last one wins. The server's flags are `config`'s.

use std::collections::BTreeMap;
use std::ffi::OsString;

use kelson::config::endpoint;
use kelson::config::go_parse::parse_bool;
use kelson::config::{Encryption, suggest};

/// A flag of one command.
#[derive(Clone, Copy)]
pub struct Flag {
    /// Without dashes.
    pub name: &'static str,
    /// One letter that means the same.
    pub short: Option<char>,
    /// What its value is called in the help; `None` for a flag that is on or off.
    pub value: Option<&'static str>,
    /// A sentence.
    pub help: &'static str,
}

impl Flag {
    /// One with a value.
    pub const fn text(name: &'static str, value: &'static str, help: &'static str) -> Self {
        Self { name, short: None, value: Some(value), help }
    }

    /// One that is on or off.
    pub const fn switch(name: &'static str, help: &'static str) -> Self {
        Self { name, short: None, value: None, help }
    }
}

/// Who keeps the keys of what is encrypted, as the server's flags say it.
pub const KEY_FILE: Flag = Flag {
    name: "encryption-key-file",
    short: None,
    value: Some("FILE"),
    help: "Keys with which data, backups or snapshots are encrypted, as for the server.",
};
/// The same.
pub const KMS: Flag = Flag {
    name: "encryption-kms",
    short: None,
    value: Some("unix:///SOCKET"),
    help: "The KMS plugin that has the keys, as for the server.",
};

/// What was given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given {
    /// What is no flag.
    pub positional: Vec<String>,
    values: BTreeMap<&'static str, String>,
}

impl Given {
    /// Of flags that were read elsewhere.
    pub fn of(values: impl IntoIterator<Item = (&'static str, String)>) -> Self {
        Self { positional: Vec::new(), values: values.into_iter().collect() }
    }

    /// Takes the arguments apart; `None` when help is asked for.
    pub fn parse(args: Vec<OsString>, flags: &[Flag]) -> Result<Option<Self>, String> {
        Self::parse_with_lists(args, flags, &[])
    }

    /// As [`Self::parse`], but the flags named in `lists` accumulate when repeated, as pflag's do.
    pub fn parse_with_lists(args: Vec<OsString>, flags: &[Flag], lists: &[&str]) -> Result<Option<Self>, String> {
        let mut given = Self::default();
        let mut args = args
            .into_iter()
            .map(|arg| arg.into_string().map_err(|arg| format!("the argument {} is not UTF-8", arg.display())));
        while let Some(arg) = args.next() {
            let arg = arg?;
            if arg == "--" {
                given.positional.extend(args.by_ref().collect::<Result<Vec<_>, _>>()?);
                break;
            }
            if arg == "-" || !arg.starts_with('-') {
                given.positional.push(arg);
                continue;
            }
            if arg == "--help" || arg == "-h" {
                return Ok(None);
            }
            let (name, value) = match arg.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (arg.as_str(), None),
            };
            let is_named = |flag: &&Flag| match name.strip_prefix("--") {
                Some(name) => flag.name == name,
                None => flag.short.is_some_and(|short| name[1..].chars().eq([short])),
            };
            let flag = flags.iter().find(is_named).ok_or_else(|| {
                let meant = suggest::did_you_mean(name.trim_start_matches('-'), flags.iter().map(|flag| flag.name));
                format!("unknown flag: {name}{meant}")
            })?;
            let value = match (value, flag.value) {
                (Some(value), _) => value,
                (None, None) => "true".to_owned(),
                (None, Some(_)) => args.next().transpose()?.ok_or_else(|| format!("flag needs an argument: {name}"))?,
            };
            let value = if lists.contains(&flag.name) {
                endpoint::split(&format!("{},{value}", given.value(flag.name).unwrap_or_default())).join(",")
            } else {
                value
            };
            given.values.insert(flag.name, value);
        }
        Ok(Some(given))
    }

    /// The only argument that is no flag.
    pub fn file(&self) -> Result<&str, String> {
        match &self.positional[..] {
            [file] => Ok(file),
            [] => Err("which file?".to_owned()),
            [_, more @ ..] => Err(format!("one file is enough, what is {}?", more.join(" "))),
        }
    }

    /// Adds what the environment says of flags, as `PREFIX_FLAG_NAME`. Like etcd's tools it must not speak of one that was
    /// given.
    pub fn or_environment(
        mut self,
        prefix: &str,
        flags: &[Flag],
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        for (name, value) in environment {
            let is_meant = |flag: &&Flag| name == *format!("{prefix}_{}", flag.name.to_uppercase().replace('-', "_"));
            let Some(flag) = flags.iter().find(is_meant).filter(|_| !value.is_empty()) else { continue };
            let name = name.display();
            if self.values.contains_key(flag.name) {
                return Err(format!("conflicting environment variable {name}: unset it, or leave out --{}", flag.name));
            }
            let value = value.into_string().map_err(|_| format!("{name} is not UTF-8"))?;
            self.values.insert(flag.name, value);
        }
        Ok(self)
    }

    /// A flag's value, if it was given.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Who keeps the keys, by [`KEY_FILE`] and [`KMS`].
    pub fn encryption(&self) -> Encryption {
        let text = |flag: Flag| self.value(flag.name).unwrap_or_default();
        let key_file = Some(text(KEY_FILE)).filter(|path| !path.is_empty()).map(Into::into);
        Encryption { key_file, kms: text(KMS).to_owned(), is_for_reading: false }
    }

    /// Whether a flag is on.
    pub fn is_on(&self, name: &str) -> Result<bool, String> {
        match self.value(name) {
            None => Ok(false),
            Some(value) => parse_bool(value).map_err(|_| format!("--{name} is true or false, not \"{value}\"")),
        }
    }
}

/// The flags, for the help.
pub fn describe(flags: &[Flag]) -> String {
    let describe = |flag: &Flag| {
        let short = flag.short.map(|short| format!("-{short}, ")).unwrap_or_default();
        let value = flag.value.map(|value| format!(" {value}")).unwrap_or_default();
        format!("  {short}--{}{value}\n      {}\n", flag.name, flag.help)
    };
    flags.iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag { name: "write-out", short: Some('w'), value: Some("FORMAT"), help: "" },
        Flag { name: "fast", short: None, value: None, help: "" },
    ];

    fn parse(args: &[&str]) -> Result<Option<Given>, String> {
        Given::parse(args.iter().map(OsString::from).collect(), FLAGS)
    }

    #[test]
    fn flags_stand_anywhere_and_in_both_forms() {
        for args in [
            &["f", "-w", "json", "--fast"][..],
            &["--write-out=json", "f", "--fast=true"],
            &["--fast", "-w=json", "--", "f"],
        ] {
            let given = parse(args).unwrap().unwrap();
            assert_eq!(
                (given.file(), given.value("write-out"), given.is_on("fast")),
                (Ok("f"), Some("json"), Ok(true)),
                "{args:?}"
            );
        }
        assert_eq!(parse(&["f", "--help"]), Ok(None));
    }

    #[test]
    fn the_environment_speaks_of_what_was_not_given() {
        let environment = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| (a.into(), b.into())).collect::<Vec<_>>();
        let both = environment(&[("K_WRITE_OUT", "json"), ("K_FAST", ""), ("K_OTHER", "1"), ("FAST", "1")]);
        let given = parse(&["f"]).unwrap().unwrap().or_environment("K", FLAGS, both.clone()).unwrap();
        assert_eq!((given.value("write-out"), given.is_on("fast")), (Some("json"), Ok(false)));
        let conflict = parse(&["f", "-w=json"]).unwrap().unwrap().or_environment("K", FLAGS, both).unwrap_err();
        assert!(conflict.contains("K_WRITE_OUT"), "{conflict}");
    }

    #[test]
    fn what_is_not_understood_is_named() {
        assert_eq!(parse(&["--slow"]).unwrap_err(), "unknown flag: --slow");
        assert_eq!(parse(&["--wirte-out=json"]).unwrap_err(), "unknown flag: --wirte-out (did you mean write-out?)");
        assert_eq!(parse(&["-w"]).unwrap_err(), "flag needs an argument: -w");
        assert_eq!(parse(&["-x"]).unwrap_err(), "unknown flag: -x");
        assert!(parse(&["a", "b"]).unwrap().unwrap().file().unwrap_err().contains("what is b?"));
        assert!(parse(&["--fast=maybe"]).unwrap().unwrap().is_on("fast").is_err());
    }
}
