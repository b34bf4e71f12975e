//! Checks accepted values for carriage returns, byte order marks, leftover quotes and misplaced
//! text.
//!
//! Nothing is removed: a member may already keep its data in `data\r`, and would then start
//! empty in `data`.

use std::path::Path;

use crate::config::builder::ConfigBuilder;
use crate::config::flag::Kind;
use crate::config::flags;
use crate::config::text::{excerpt, stray_character};

/// Flags that name a location, besides those of [`Kind::Path`].
const LOCATIONS: [&str; 4] = ["data-dir", "wal-dir", "backup-url", "encryption-kms"];

/// Checks a path or URL. `what` names its flag or argument.
///
/// # Errors
/// Fails if `path` has a stray character and no file has exactly that name.
pub fn check_path(what: &str, path: &str) -> Result<(), String> {
    match describe(what, path) {
        Some(note) if !Path::new(path).exists() => Err(format!("{note}; remove it")),
        _ => Ok(()),
    }
}

fn describe(what: &str, value: &str) -> Option<String> {
    stray_character(value).map(|character| format!("{what} \"{}\" has {character}", excerpt(value)))
}

/// Returns the flag or variable that `word` would set on its own.
fn setting_in(word: &str) -> Option<&str> {
    let name = word.split('=').next()?;
    let is_setting = match name.strip_prefix("--") {
        Some(flag) => flags::find(flag).is_some() || flag == "config-file",
        None => name != word && flags::all().any(|flag| flag.env_var() == name),
    };
    is_setting.then_some(name)
}

/// Fails if a value selects another location than intended, or hides a flag.
/// Returns a note for each other mistake, because etcd accepts them.
pub(in crate::config) fn check_values(builder: &ConfigBuilder) -> Result<Vec<String>, String> {
    let mut notes = Vec::new();
    let has_data_dir = builder.is_given("data-dir") && builder.config.data_dir.is_some();
    for (name, value) in builder.settings() {
        if *name == "backup-dir" && value.contains("://") {
            return Err("--backup-dir takes a directory; pass a URL with --backup-url".to_owned());
        }
        // An unset shell variable makes a flag take the next flag as its value.
        if let Some(flag) = setting_in(value).filter(|setting| setting.starts_with("--")) {
            return Err(format!("--{name} has no value, and takes {flag} for it"));
        }
        // Misplaced quotes, or a missing dash in a YAML list, join several settings into one value.
        if let Some(setting) = value.split_whitespace().skip(1).find_map(setting_in) {
            return Err(format!("the value of --{name} contains {setting}; pass each setting on its own"));
        }
        let Some(character) = stray_character(value) else { continue };
        if LOCATIONS.contains(name) || flags::find(name).is_some_and(|flag| matches!(flag.kind, Kind::Path(_))) {
            check_path(&format!("--{name}"), value)?;
        }
        let note = format!("the value of --{name} has {character}");
        if *name == "name" && !has_data_dir && !Path::new(&format!("{value}.etcd")).exists() {
            return Err(format!("{note}, and selects the data directory; remove the character"));
        }
        notes.push(note);
    }
    Ok(notes)
}
