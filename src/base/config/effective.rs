//! Lists the value that each flag has once defaults are derived, for `kelson check-config`.

use std::collections::BTreeMap;

use super::builder::ConfigBuilder;
use super::flag::{Flag, Kind, Support};
use super::go_parse::go_duration;
use super::{Config, MetricsLevel, flags, is_secret};

/// Tokens that admit a member to a cluster.
const TOKENS: [&str; 2] = ["discovery-token", "initial-cluster-token"];
/// Flags whose URLs may carry credentials.
const REMOTE_URLS: [&str; 2] = ["backup-url", "discovery-endpoints"];

/// Returns the values in command-line syntax, by flag. Secrets are `***`, and flags without an
/// effect are omitted.
///
/// # Errors
/// Fails if `config.settings` has an invalid value.
pub fn settings(config: &Config) -> Result<BTreeMap<&'static str, String>, String> {
    let honoured = || flags::all().chain(flags::FILE_ONLY).filter(|flag| matches!(flag.honour, Support::Full));
    let typed = |flag: &Flag| config.settings.get(flag.name).map_or(flag.default, String::as_str).to_owned();
    // Some flags are stored in the builder, outside its `Config`.
    let mut builder = ConfigBuilder::for_file();
    for flag in honoured().filter(|flag| !typed(flag).is_empty()) {
        flag.set(&mut builder, &typed(flag))?;
    }
    builder.config = config.clone();
    let values = honoured().map(|flag| {
        let value = stored(flag, &mut builder).unwrap_or_else(|| typed(flag));
        (flag.name, redact(flag, value))
    });
    Ok(values.collect())
}

fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// Reads a flag's field. Returns `None` if the value applies as it was typed.
fn stored(flag: &Flag, builder: &mut ConfigBuilder) -> Option<String> {
    Some(match &flag.kind {
        Kind::Bool(field) => field(builder).to_string(),
        Kind::U32(field) => field(builder).to_string(),
        Kind::U64(field) => field(builder).to_string(),
        Kind::Usize(field) => field(builder).to_string(),
        Kind::Duration(field) => go_duration(*field(builder)),
        Kind::Text(field) => field(builder).clone(),
        Kind::Path(field) => field(builder).as_ref()?.display().to_string(),
        Kind::List(field) => field(builder).join(","),
        Kind::Urls(field) | Kind::OptionalUrls(field) => join(field(builder).iter()),
        Kind::Custom(_) | Kind::Unused(_) => derived(flag.name, &builder.config)?,
    })
}

fn derived(name: &str, config: &Config) -> Option<String> {
    Some(match name {
        "data-dir" => config.data_dir.as_ref()?.display().to_string(),
        "initial-cluster" if config.discovery.is_enabled() => String::new(),
        "initial-cluster" => join(
            config.initial_cluster.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))),
        ),
        "quota-backend-bytes" => config.quota_backend_bytes?.to_string(),
        "feature-gates" => join(config.feature_gates.iter().map(|(gate, on)| format!("{}={on}", gate.name))),
        "bcrypt-cost" => config.bcrypt_cost.to_string(),
        "auth-token-ttl" => config.auth_token_ttl.as_secs().to_string(),
        "metrics" if config.metrics == MetricsLevel::Basic => "basic".to_owned(),
        _ => return None,
    })
}

fn redact(flag: &Flag, value: String) -> String {
    let has_credentials = (REMOTE_URLS.contains(&flag.name) || value.starts_with("http")) && value.contains(['@', '?']);
    let is_hidden = is_secret(flag.name) || TOKENS.contains(&flag.name) || has_credentials;
    if is_hidden && value != flag.default { "***".to_owned() } else { value }
}
