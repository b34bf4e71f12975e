//! Flags, environment variables and configuration files.

mod etcd_parsing;
mod flags;
mod legacy_settings;
mod settings;
