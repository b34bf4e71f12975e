//! What stands behind a command, taken apart by the rules of the library that etcd's tools use (pflag): flags anywhere
//! between the arguments, letters together or with their value, `--` before what is no flag; and told in its words what
//! is wrong.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;
use std::vec;

use bytes::Bytes;

use super::quote::quote;
use super::{Command, ExitError, Flag, Kind, number, resolve};

/// The flags and arguments of one command.
#[derive(Clone)]
pub struct Given {
    /// What is no flag; any bytes.
    pub args: Vec<Bytes>,
    /// How many of them stand before the `--`, if there is one.
    pub before_dashes: Option<usize>,
    /// The command, below the commands that it is one of.
    pub path: Vec<&'static Command>,
    values: BTreeMap<&'static str, Vec<String>>,
}

/// Arguments that are not read yet.
type Rest = vec::IntoIter<OsString>;

impl Given {
    /// Takes the arguments of the last command of `path` apart.
    pub fn read(path: &[&'static Command], args: Vec<OsString>) -> Result<Self, String> {
        let mut given = Self { args: Vec::new(), before_dashes: None, path: path.to_vec(), values: BTreeMap::new() };
        let flags = resolve::flags(path);
        let mut rest = args.into_iter();
        while let Some(arg) = rest.next() {
            match arg.as_encoded_bytes() {
                b"--" => {
                    given.before_dashes = Some(given.args.len());
                    given.args.extend(rest.by_ref().map(|arg| Bytes::from(arg.into_vec())));
                }
                [b'-', b'-', ..] => given.take_name(&arg.to_string_lossy(), &flags, &mut rest)?,
                [b'-', _, ..] => given.take_letters(&arg.to_string_lossy(), &flags, &mut rest)?,
                _ => given.args.push(arg.into_vec().into()),
            }
        }
        Ok(given)
    }

    /// `--name`, `--name=value` or `--name value`.
    fn take_name(&mut self, arg: &str, flags: &[&'static Flag], rest: &mut Rest) -> Result<(), String> {
        let text = &arg[2..];
        if text.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {arg}"));
        }
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.to_owned())));
        let flag = flags.iter().find(|flag| flag.name == name).ok_or_else(|| format!("unknown flag: --{name}"))?;
        let value = value.or_else(|| value_of(flag, rest));
        self.set(flag, value.ok_or_else(|| format!("flag needs an argument: --{name}"))?)
    }

    /// `-abc`, `-a=value`, `-avalue` or `-a value`.
    fn take_letters(&mut self, arg: &str, flags: &[&'static Flag], rest: &mut Rest) -> Result<(), String> {
        let mut letters = arg[1..].chars();
        loop {
            let shown = letters.as_str();
            let Some(letter) = letters.next() else { return Ok(()) };
            let flag = flags.iter().find(|flag| flag.short == Some(letter));
            let flag = flag.ok_or_else(|| format!("unknown shorthand flag: {letter:?} in -{shown}"))?;
            let value = match letters.as_str() {
                behind if behind.len() > 1 && behind.starts_with('=') => behind[1..].to_owned(),
                _ if flag.kind == Kind::Switch => {
                    self.set(flag, "true".to_owned())?;
                    continue;
                }
                "" => {
                    let missing = || format!("flag needs an argument: {letter:?} in -{shown}");
                    value_of(flag, rest).ok_or_else(missing)?
                }
                behind => behind.to_owned(),
            };
            return self.set(flag, value);
        }
    }

    fn set(&mut self, flag: &'static Flag, value: String) -> Result<(), String> {
        flag.check(&value)?;
        self.values.entry(flag.name).or_default().push(value);
        Ok(())
    }

    /// Whether all is there that the command needs, as its table says.
    pub fn check(&self) -> Result<(), String> {
        let command = self.command();
        if let Some(count) = command.args.filter(|count| *count != self.args.len()) {
            return Err(format!("accepts {count} arg(s), received {}", self.args.len()));
        }
        let is_known = |arg: &Bytes| command.choices.iter().any(|choice| choice.as_bytes() == *arg);
        if let Some(arg) = self.args.iter().find(|arg| !command.choices.is_empty() && !is_known(arg)) {
            return Err(format!("invalid argument {} for {}", quote(arg), quote(super::help::name(&self.path))));
        }
        let missing = command.flags.iter().filter(|flag| flag.is_required && !self.is_given(flag.name));
        let missing: Vec<_> = missing.map(|flag| quote(flag.name)).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("required flag(s) {} not set", missing.join(", "))) }
    }

    /// So many names, and nothing else; otherwise the command fails with what it `needs`.
    pub fn names<const N: usize>(&self, needs: &str) -> Result<[String; N], ExitError> {
        let names: Vec<_> = self.args.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        names.try_into().map_err(|_| ExitError::args(needs))
    }

    fn command(&self) -> &'static Command {
        self.path.last().expect("a command is at least its root")
    }

    /// Whether somebody gave the flag, here or in the environment.
    pub fn is_given(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// A flag's value, or its default.
    pub fn text(&self, name: &str) -> &str {
        let given = self.values.get(name).and_then(|values| values.last());
        given.map_or_else(|| self.flag(name).map_or("", |flag| flag.default), String::as_str)
    }

    /// All values of a list.
    pub fn list(&self, name: &str) -> Vec<String> {
        let default = [self.text(name).to_owned()];
        let values = self.values.get(name).map_or(&default[..], |values| values);
        let parts = values.iter().filter(|value| !value.is_empty()).flat_map(|value| value.split(','));
        parts.map(str::to_owned).collect()
    }

    /// Whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        number::switch(self.text(name)).unwrap_or(false)
    }

    /// A number.
    pub fn int(&self, name: &str) -> i64 {
        number::any_int(self.text(name)).expect("it was read before")
    }

    /// A number without a sign.
    pub fn uint(&self, name: &str) -> u64 {
        number::any_uint(self.text(name)).expect("it was read before")
    }

    /// A time.
    pub fn duration(&self, name: &str) -> Duration {
        number::duration(self.text(name)).expect("it was read before")
    }

    /// A time that may be missing behind its flag; `None` without the flag.
    pub fn interval(&self, name: &str) -> Option<Duration> {
        self.is_given(name).then(|| number::interval(self.text(name)).expect("it was read before"))
    }

    fn flag(&self, name: &str) -> Option<&'static Flag> {
        resolve::flags(&self.path).into_iter().find(|flag| flag.name == name)
    }

    /// The flags that the command has from those above it, by name, and what each says.
    pub fn shared(&self) -> impl Iterator<Item = (&'static Flag, String)> {
        let above = &self.path[..self.path.len().saturating_sub(1)];
        let mut flags: Vec<&'static Flag> = above.iter().flat_map(|command| command.inherited).collect();
        flags.sort_by_key(|flag| flag.name);
        flags.into_iter().map(|flag| match flag.kind {
            Kind::List => (flag, format!("[{}]", self.list(flag.name).join(","))),
            _ => (flag, self.text(flag.name).to_owned()),
        })
    }

    /// Takes from the environment what was not given, as `PREFIX_FLAG_NAME`: only flags that the command has from those
    /// above it, and nothing that cannot be read. Returns what it says beside the flags; `Err` names a variable for a
    /// flag that was given.
    pub fn read_environment(
        &mut self,
        prefix: &str,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Vec<String>, String> {
        let shared: Vec<_> = self.shared().map(|(flag, _)| flag).collect();
        let mut unknown = Vec::new();
        for (name, value) in environment {
            let Some(name) = name.to_str().filter(|name| name.starts_with(prefix)) else { continue };
            let is_meant = |flag: &&&Flag| name[prefix.len()..] == variable(flag.name);
            let value = value.to_string_lossy().into_owned();
            match shared.iter().find(is_meant) {
                None => unknown.push(name.to_owned()),
                Some(flag) if self.is_given(flag.name) => return Err(name.to_owned()),
                Some(flag) if !value.is_empty() && flag.check(&value).is_ok() => {
                    self.values.insert(flag.name, vec![value]);
                }
                Some(_) => {}
            }
        }
        Ok(unknown)
    }
}

/// What a flag is called in the environment, behind the tool's name.
pub fn variable(flag: &str) -> String {
    flag.to_uppercase().replace('-', "_")
}

/// A flag's value where none is joined to it: some need none.
fn value_of(flag: &Flag, rest: &mut Rest) -> Option<String> {
    let is_interval = |next: &OsString| next.to_str().is_some_and(|next| number::interval(next).is_ok());
    match flag.kind {
        Kind::Switch => Some("true".to_owned()),
        Kind::Interval if !rest.as_slice().first().is_some_and(is_interval) => Some(flag.default.to_owned()),
        _ => rest.next().map(|value| value.to_string_lossy().into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{int, interval, list, text};

    const ROOT: Command = Command {
        inherited: &[text("write-out", "simple", "").short('w'), list("endpoints", "a,b", "")],
        ..Command::EMPTY
    };
    const TOOL: Command = Command {
        flags: &[int("limit", "0", ""), crate::args::switch("prefix", "").short('p'), interval("watch", "2", "")],
        ..Command::EMPTY
    };

    fn read(args: &[&str]) -> Result<Given, String> {
        Given::read(&[&ROOT, &TOOL], args.iter().map(OsString::from).collect())
    }

    fn words(given: &Given) -> Vec<&[u8]> {
        given.args.iter().map(|arg| &arg[..]).collect()
    }

    #[test]
    fn flags_stand_anywhere_and_the_last_one_counts() {
        let given = read(&["k", "--limit", "-1", "-w=x", "-pwjson", "", "--prefix=false", "--", "--limit"]).unwrap();
        assert_eq!(words(&given), [&b"k"[..], b"", b"--limit"]);
        assert_eq!(given.before_dashes, Some(2));
        assert_eq!((given.int("limit"), given.text("write-out"), given.is_on("prefix")), (-1, "json", false));
        assert_eq!(given.list("endpoints"), ["a", "b"]);
        assert_eq!(read(&["--endpoints=c,d", "--endpoints", "e"]).unwrap().list("endpoints"), ["c", "d", "e"]);
        assert_eq!(read(&["a", "--"]).unwrap().before_dashes, Some(1));
        assert_eq!(read(&["a", "-"]).unwrap().before_dashes, None);
    }

    #[test]
    fn a_time_may_follow_or_not() {
        for (args, seconds, rest) in [
            (&["--watch"][..], Some(2.0), 0),
            (&["--watch", "0.5", "k"], Some(0.5), 1),
            (&["--watch", "k"], Some(2.0), 1),
            (&["--watch", "--prefix"], Some(2.0), 0),
            (&["--watch=1m"], Some(60.0), 0),
            (&["5"], None, 1),
        ] {
            let given = read(args).unwrap();
            let told = given.interval("watch").map(|interval| interval.as_secs_f64());
            assert_eq!((told, given.args.len()), (seconds, rest), "{args:?}");
        }
        assert!(read(&["--watch=k"]).is_err());
    }

    #[test]
    fn what_is_wrong_is_told_as_etcds_tools_tell_it() {
        for (args, expected) in [
            (&["--foo=1"][..], "unknown flag: --foo"),
            (&["-pxy", "--foo"], "unknown shorthand flag: 'x' in -xy"),
            (&["-1"], "unknown shorthand flag: '1' in -1"),
            (&["--limit"], "flag needs an argument: --limit"),
            (&["-pw"], "flag needs an argument: 'w' in -w"),
            (&["---x"], "bad flag syntax: ---x"),
            (&["--=x"], "bad flag syntax: --=x"),
            (
                &["--limit=x"],
                "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": invalid syntax",
            ),
            (
                &["-p=x"],
                "invalid argument \"x\" for \"-p, --prefix\" flag: strconv.ParseBool: parsing \"x\": invalid syntax",
            ),
        ] {
            assert_eq!(read(args).err().as_deref(), Some(expected), "{args:?}");
        }
    }

    #[test]
    fn the_environment_says_what_was_not_given() {
        let environment = || [("T_WRITE_OUT", "json"), ("T_LIMIT", "5"), ("T_ENDPOINTS", ""), ("OTHER", "1")];
        let environment = || environment().map(|(name, value)| (name.into(), value.into()));
        let mut given = read(&[]).unwrap();
        assert_eq!(given.read_environment("T_", environment()), Ok(vec!["T_LIMIT".to_owned()]));
        assert_eq!((given.text("write-out"), given.int("limit"), given.list("endpoints").len()), ("json", 0, 2));
        assert_eq!(read(&["-wx"]).unwrap().read_environment("T_", environment()), Err("T_WRITE_OUT".to_owned()));
    }
}
