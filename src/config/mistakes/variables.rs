//! Checks the environment variables that set no flag. Most are harmless, as in etcd. Messages never
//! include values, because container images pass passwords in such variables.

use std::ffi::OsString;

use strsim::osa_distance;

use super::protections::{ENCRYPTION, Protection, intended, is_enabling, warn_empty};
use super::values::check_ignored_retention;
use crate::config::builder::ConfigBuilder;
use crate::config::flag::Flag;
use crate::config::flags;
use crate::config::text::{excerpt, letters, stray_character};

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
    is_enabling: bool,
}

impl Variable {
    fn parse((name, value): &(OsString, OsString)) -> Option<Self> {
        let (name, value) = (name.to_string_lossy().into_owned(), value.to_string_lossy());
        let (prefix, setting) = name.split_once(['_', '-'])?;
        let prefix = letters(prefix);
        let is_own = osa_distance(&prefix, "kelson") <= 1;
        let is_relevant = is_own || osa_distance(&prefix, "etcd") <= 1 || prefix == "etcdctl";
        (is_relevant && !value.is_empty() && !is_service_link(&name, &value)).then(|| Self {
            name: name.clone(),
            setting: setting.to_owned(),
            is_shared: !is_own && !setting.starts_with("KELSON_"),
            is_enabling: is_enabling(&value),
        })
    }

    fn sets(&self, flag: &Flag) -> bool {
        let expected = flag.env_var();
        self.name == expected || flag.is_extension && self.name == format!("ETCD_{expected}")
    }

    fn protection(&self) -> Option<(&'static Protection, &'static Flag)> {
        let (protection, switch) = intended(&self.setting, self.is_shared).filter(|_| self.is_enabling)?;
        Some((protection, flags::find(switch)?))
    }

    fn report(&self, builder: &mut ConfigBuilder, protection: &Protection, mistake: &str, fix: &str) {
        // Backup scripts often share the member's environment file, and have names such as `ETCD_BACKUP_DIR`.
        if self.is_shared && protection.is_backups() {
            protection.warn_if_off(builder, mistake, fix);
        } else {
            protection.require(builder, mistake, fix);
        }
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
    for (name, _) in env.iter().filter(|(_, value)| value.is_empty() && !has_file) {
        if let Some(flag) = flags::all().find(|flag| *name == *flag.env_var()) {
            warn_empty(builder, flag.name, &flag.env_var());
        }
    }
    for variable in env.iter().filter_map(Variable::parse) {
        let is_known = flags::all().any(|flag| variable.sets(flag));
        if has_file || !is_known {
            let mistake = format!("the environment variable {} is ignored", excerpt(&variable.name));
            check_ignored_retention(builder, &variable.setting, variable.is_shared, &mistake);
        }
        match variable.protection() {
            Some((protection, flag)) if has_file && (!is_known || variable.sets(flag)) => {
                let mistake = format!("{} is ignored with a configuration file", excerpt(&variable.name));
                variable.report(builder, protection, &mistake, &format!("set {} in the file", flag.name));
            }
            _ if has_file || is_known => {}
            Some((protection, flag)) => {
                variable.report(
                    builder,
                    protection,
                    &variable.mistake(),
                    &format!("use {}, or unset it", flag.env_var()),
                );
            }
            None => check_other(builder, &variable),
        }
    }
}

/// Rejects a name with a stray character, and `KELSON_` before one of etcd's settings that restrict
/// access or locate the configuration.
fn check_other(builder: &mut ConfigBuilder, variable: &Variable) {
    let setting = letters(&variable.setting);
    let (expected, is_critical) = match flags::all().find(|flag| letters(flag.name) == setting) {
        Some(flag) if !builder.is_given(flag.name) => (flag.env_var(), flags::is_security(flag)),
        None if setting == "configfile" => ("ETCD_CONFIG_FILE".to_owned(), true),
        Some(_) | None => return,
    };
    if stray_character(&variable.name).is_some() || is_critical && variable.is_enabling && !variable.is_shared {
        builder.reject(format!("{}: use {expected}, or unset it", variable.mistake()));
    }
}

/// Returns the key flags that the environment sets, with their values, for the offline commands.
///
/// # Errors
/// Fails if there are none, but a variable was probably meant as one.
pub fn encryption_flags(
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Vec<(&'static str, String)>, String> {
    let (mut found, mut error) = (Vec::new(), None);
    for pair in env {
        let Some(variable) = Variable::parse(&pair) else { continue };
        match variable.protection().filter(|(_, flag)| ENCRYPTION.switches.contains(&flag.name)) {
            Some((_, flag)) if variable.sets(flag) => found.push((flag.name, pair.1.to_string_lossy().into_owned())),
            Some((_, flag)) => error = Some(format!("{}: use {}, or unset it", variable.mistake(), flag.env_var())),
            None => {}
        }
    }
    error.filter(|_| found.is_empty()).map_or(Ok(found), Err)
}
