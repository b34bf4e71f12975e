//! Detects settings that parse but would not do what the operator intends. `args`, `file` and the
//! binary's offline commands call these checks.

pub mod characters;
pub mod protections;
pub(super) mod values;
pub mod variables;
