//! `--initial-cluster`: its syntax, and the check that it agrees with the advertised peer URLs.

use std::collections::{BTreeMap, BTreeSet};

use super::list::{parse_urls, split_list};
use super::{ClusterState, Config, Url};

/// Parses `name=url,…`. A name appears once for each of its URLs.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut members = BTreeMap::<String, Vec<Url>>::new();
    for part in split_list(text) {
        let (name, url) = part
            .split_once('=')
            .filter(|(name, url)| !name.is_empty() && !url.is_empty())
            .ok_or_else(|| format!("expected name=url instead of {part}"))?;
        members.entry(name.to_owned()).or_default().extend(parse_urls(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
        urls.dedup();
    }
    Ok(members)
}

/// Checks that the cluster lists this member at its advertised URLs, without DNS lookups.
pub(crate) fn check(config: &Config) -> Result<(), String> {
    check_spare(config)?;
    let Some(urls) = config.initial_cluster.get(&config.name) else {
        // Such a member can only join, so it may share the founders' list.
        if (config.autopilot.self_heal || config.autopilot.spare) && !config.initial_cluster.is_empty() {
            return Ok(());
        }
        return Err(format!("couldn't find local name \"{}\" in the initial cluster configuration", config.name));
    };
    let advertised = &config.initial_advertise_peer_urls;
    let normalized = |urls: &[Url]| -> BTreeSet<String> {
        urls.iter().map(|url| url.to_string().replace("://localhost:", "://127.0.0.1:")).collect()
    };
    // A joining member is identified by the existing cluster's membership instead.
    if config.initial_cluster_state == ClusterState::New && normalized(urls) != normalized(advertised) {
        return Err(format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={}",
            urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(","),
            advertised.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        ));
    }
    Ok(())
}

/// Returns the reason why a member without data must not start. etcd reads the v2 settings only
/// then, and ignoring them would bootstrap a separate, empty cluster that clients could write to.
pub(crate) fn v2_refusal(settings: &BTreeMap<&'static str, String>) -> Option<String> {
    if let Some(mode) = settings.get("proxy").filter(|mode| matches!(mode.as_str(), "on" | "readonly")) {
        return Some(format!(
            "--proxy={mode} is not supported: kelson has no v2 proxy; use kelson grpc-proxy or kelson gateway"
        ));
    }
    let is_set = |name: &str| settings.get(name).is_some_and(|value| !value.is_empty());
    let has_other_method = ["initial-cluster", "discovery-srv", "discovery-endpoints"].into_iter().any(is_set);
    (is_set("discovery") && !has_other_method).then(|| {
        "--discovery is not supported for a new member: use --initial-cluster, --discovery-srv or \
         --discovery-endpoints"
            .to_owned()
    })
}

fn check_spare(config: &Config) -> Result<(), String> {
    if config.autopilot.spare && config.initial_cluster.keys().all(|name| *name == config.name) {
        return Err("--spare needs the other members in --initial-cluster".to_owned());
    }
    Ok(())
}

impl Config {
    /// Clears `initial_refusal` if this member's URLs in `initial_cluster` resolve to the same
    /// addresses as its advertised peer URLs, which etcd accepts. Blocks on DNS if their text
    /// differs.
    pub fn resolve_initial_cluster(&mut self) {
        let Some(listed) = self.initial_cluster.get(&self.name) else { return };
        let advertised = &self.initial_advertise_peer_urls;
        let covers = |all: &[Url], by: &[Url]| all.iter().all(|url| by.iter().any(|other| share_address(url, other)));
        if self.initial_refusal.is_some() && covers(listed, advertised) && covers(advertised, listed) {
            self.initial_refusal = v2_refusal(&self.settings).or_else(|| check_spare(self).err());
        }
    }
}

fn share_address(left: &Url, right: &Url) -> bool {
    // A failed lookup leaves the mismatch in place, and that is reported.
    let resolve = |url: &Url| {
        url.port().and_then(|_| crate::host_lookup::resolve_blocking(url.host()).ok()).map(BTreeSet::from_iter)
    };
    left == right
        || (left.scheme(), left.port()) == (right.scheme(), right.port())
            && resolve(left).zip(resolve(right)).is_some_and(|(left, right)| !left.is_disjoint(&right))
}
