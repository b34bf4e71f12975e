//! A copy of the environment variables, so that object-store settings can be resolved and tested
//! without the process environment.

use std::collections::BTreeMap;
use std::str::FromStr;

/// Variables by name. It has no `Debug`, because the values include secrets.
pub(crate) struct Environment(BTreeMap<String, String>);

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<T: IntoIterator<Item = (N, V)>>(variables: T) -> Self {
        Self(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl Environment {
    /// Copies the environment of this process.
    pub(crate) fn of_process() -> Self {
        std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string())).collect()
    }

    /// Checks the variables that start with `prefix` for the traces of a misread environment file.
    ///
    /// # Errors
    /// Names the variable and the character, but not the value.
    pub(crate) fn check_characters(&self, prefix: &str) -> Result<(), String> {
        for (raw_name, value) in &self.0 {
            let name = raw_name.trim_start_matches('\u{feff}');
            let is_quoted = ['"', '\''].iter().any(|&quote| value.starts_with(quote) && value.ends_with(quote));
            let problem = match name.starts_with(prefix) {
                true if name != raw_name || value.starts_with('\u{feff}') => "has a byte order mark (U+FEFF)",
                // A JSON document may end in any white space.
                true if value.ends_with('\r') && !value.starts_with('{') => "ends in a carriage return (\\r)",
                true if is_quoted => "is enclosed in quotes",
                _ => continue,
            };
            return Err(format!("{} {problem}: correct the file that sets it", name.escape_debug()));
        }
        Ok(())
    }

    /// The value of a variable, unless it is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// True for a variable that has a non-empty value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// True for a variable that is set to the empty string.
    pub(crate) fn is_blank(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(String::is_empty)
    }

    /// True for a boolean variable that is on, in any spelling that `object_store` accepts.
    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| ["1", "true", "on", "yes", "y"].contains(&&*value.to_ascii_lowercase()))
    }

    /// Sets `name` to a value that was taken from the variable `origin`.
    ///
    /// # Errors
    /// If `name` already has a different value.
    pub(crate) fn derive(&mut self, name: &str, value: &str, origin: &str) -> Result<(), String> {
        if self.get(name).is_some_and(|existing| existing != value) {
            return Err(format!("{origin} conflicts with {name}: unset one of them"));
        }
        self.0.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// Copies the value of any of `aliases` to `name`.
    ///
    /// # Errors
    /// If the values differ.
    pub(crate) fn alias(&mut self, name: &str, aliases: &[&str]) -> Result<(), String> {
        for alias in aliases {
            if let Some(value) = self.get(alias).map(str::to_owned) {
                self.derive(name, &value, alias)?;
            }
        }
        Ok(())
    }

    /// The variables that start with `prefix` and are configuration keys of `object_store`.
    pub(crate) fn settings<K: FromStr>(&self, prefix: &str) -> impl Iterator<Item = (K, &str)> {
        let matching = self.0.iter().filter(move |(name, value)| name.starts_with(prefix) && !value.is_empty());
        matching.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str())))
    }
}
