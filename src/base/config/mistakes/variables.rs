//! Checks the environment variables that set no flag. Most are harmless, as in etcd. Messages never
//! include values, because container images pass passwords in such variables.

use std::ffi::OsString;
use std::path::Path;

use strsim::osa_distance;

use super::protections::{ENCRYPTION, Switch, is_enabling};
use super::values::check_ignored_retention;
use crate::config::builder::ConfigBuilder;
use crate::config::flag::Flag;
use crate::config::flags;
use crate::config::text::{excerpt, letters, stray_character};

/// Names that may stand for `--config-file`, in the form of [`letters`].
const CONFIG_FILE_NAMES: [&str; 4] = ["config", "configfile", "configpath", "conffile"];

/// Returns true for the variables that Kubernetes injects for a Service such as `kelson-backup`.
pub(in crate::config) fn is_service_link(name: &str, value: &str) -> bool {
    ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
        || name.ends_with("_PORT") && value.contains("://")
}

/// A variable whose prefix is, or resembles, one of kelson's.
struct Variable {
    name: String,
    /// The name after the prefix.
    setting: String,
    /// True for etcd's prefix, which scripts and images also use for their own variables.
    is_shared: bool,
    /// True for etcdctl's prefix, under which etcd's names describe a client.
    is_for_client: bool,
    value: String,
}

impl Variable {
    fn parse((name, value): &(OsString, OsString)) -> Option<Self> {
        let (name, value) = (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned());
        let (prefix, setting) = name.split_once(['_', '-'])?;
        let prefix = letters(prefix);
        let (is_own, is_for_client) = (osa_distance(&prefix, "kelson") <= 1, prefix == "etcdctl");
        let is_relevant = is_own || osa_distance(&prefix, "etcd") <= 1 || is_for_client;
        (is_relevant && !is_service_link(&name, &value)).then(|| Self {
            name: name.clone(),
            setting: setting.to_owned(),
            is_shared: !is_own && !setting.starts_with("KELSON_"),
            is_for_client,
            value,
        })
    }

    fn sets(&self, flag: &Flag) -> bool {
        let expected = flag.env_var();
        self.name == expected || flag.is_extension && self.name == format!("ETCD_{expected}")
    }

    /// Returns the switch that this variable sets or probably means.
    fn switch(&self) -> Option<Switch> {
        Switch::intended_by(&self.setting, self.is_shared)
            .filter(|switch| switch.flag.is_extension || !self.is_for_client)
    }

    fn mistake(&self) -> String {
        let name = excerpt(&self.name);
        match stray_character(&self.name) {
            Some(character) => format!("the name of the environment variable {name} has {character}"),
            None => format!("the environment variable {name} is not recognized"),
        }
    }
}

/// Rejects variables that were meant to set something important. All settings must have been
/// applied. With `has_file`, even correct variables are ignored.
pub(in crate::config) fn check(builder: &mut ConfigBuilder, env: &[(OsString, OsString)], has_file: bool) {
    for variable in env.iter().filter_map(Variable::parse) {
        let (name, value) = (excerpt(&variable.name), variable.value.as_str());
        let is_known = flags::all().any(|flag| variable.sets(flag));
        if !value.is_empty() && (has_file || !is_known) {
            let mistake = format!("the environment variable {name} is ignored");
            check_ignored_retention(builder, &variable.setting, variable.is_shared, &mistake);
        }
        match variable.switch() {
            Some(switch) if variable.sets(switch.flag) && value.is_empty() => switch.check_empty(builder, &name),
            Some(switch) if variable.sets(switch.flag) && has_file => switch.check_beside_file(builder, &name, value),
            Some(switch) if !is_known && switch.is_turned_on_by(value) => {
                let fix = match has_file || flags::find(switch.flag.name).is_none() {
                    true => format!("set {} in the file", switch.key()),
                    false => format!("use {}, or unset it", switch.flag.env_var()),
                };
                switch.require(builder, &variable.mistake(), &fix);
            }
            _ if has_file || is_known || value.is_empty() => {}
            _ => check_other(builder, &variable),
        }
    }
}

/// Rejects a name with a stray character, `KELSON_` before one of etcd's settings that restrict
/// access, and a configuration file under another name.
fn check_other(builder: &mut ConfigBuilder, variable: &Variable) {
    let (setting, path) = (letters(&variable.setting), Path::new(&variable.value));
    let (expected, is_critical) = match flags::all().find(|flag| letters(flag.name) == setting) {
        Some(flag) if !builder.is_given(flag.name) => (flag.env_var(), flags::is_security(flag) && !variable.is_shared),
        // Scripts use these names too, for a file of variables or one that may not exist.
        None if CONFIG_FILE_NAMES.contains(&setting.as_str()) && !variable.is_for_client => {
            let is_yaml = path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
            ("ETCD_CONFIG_FILE".to_owned(), !variable.is_shared || is_yaml && path.is_file())
        }
        Some(_) | None => return,
    };
    if stray_character(&variable.name).is_some() || is_critical && is_enabling(&variable.value) {
        builder.reject(format!("{}: use {expected}, or unset it", variable.mistake()));
    }
}

/// Returns the key flags that the environment sets, with their values, for the offline commands.
///
/// # Errors
/// Fails if there are none, but a variable is empty or was probably meant as one.
pub fn encryption_flags(
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Vec<(&'static str, String)>, String> {
    let (mut found, mut error) = (Vec::new(), None);
    for variable in env.into_iter().filter_map(|pair| Variable::parse(&pair)) {
        let Some(Switch { flag, .. }) = variable.switch() else { continue };
        match (variable.sets(flag), variable.value.as_str()) {
            _ if !ENCRYPTION.switches.contains(&flag.name) => {}
            (true, "") => error = Some(format!("{} is empty: give it a value, or unset it", variable.name)),
            (true, value) => found.push((flag.name, value.to_owned())),
            (false, value) if is_enabling(value) => {
                error = Some(format!("{}: use {}, or unset it", variable.mistake(), flag.env_var()));
            }
            (false, _) => {}
        }
    }
    error.filter(|_| found.is_empty()).map_or(Ok(found), Err)
}
