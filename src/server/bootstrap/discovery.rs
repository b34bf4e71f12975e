//! Cluster discovery: finds the initial members when `--initial-cluster` does not list them. Runs
//! only on a member's first start.
//!
//! The members come from DNS SRV records or from a discovery service, as in etcd's `v3discovery`.
//! The service is another etcd or kelson cluster, where each member registers and waits for the
//! rest.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_base::config::{Config, Discovery, Url, ids};
use kelson_base::{dns, host_lookup};

use super::etcd_client::{self, EtcdClient};
use crate::bootstrap::Error;

const FLAG_PREFIX: &str = "--discovery-";
/// Key prefix under which the discovery service stores each cluster's size and members.
const REGISTRY: &str = "/_etcd/registry";
/// Polling interval while waiting for the other members to register.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Discovers the members and stores them in `config.initial_cluster`.
///
/// # Errors
/// [`Error::Discovery`] if no members are found, or this member is not among them.
pub(crate) async fn discover_members(config: &mut Config) -> Result<(), Error> {
    let discovered =
        if config.discovery.srv.is_empty() { discover_by_service(config).await } else { discover_by_srv(config).await };
    let members = discovered.map_err(Error::Discovery)?;
    if !members.contains_key(&config.name) {
        let reason = format!("cannot find local etcd member {:?} among the discovered members", config.name);
        return Err(Error::Discovery(reason));
    }
    let text = members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    tracing::info!(cluster = text.collect::<Vec<_>>().join(","), "discovery got cluster successfully");
    config.initial_cluster = members;
    Ok(())
}

type Members = BTreeMap<String, Vec<Url>>;

/// Discovers members from SRV records, like etcd's `srv.GetCluster`. A record that resolves to one
/// of this member's advertised addresses gets this member's name. The others are numbered.
async fn discover_by_srv(config: &Config) -> Result<Members, String> {
    let mut local_addresses = BTreeMap::new();
    for url in &config.initial_advertise_peer_urls {
        for address in host_lookup::for_dialing(url.host(), url.port().unwrap_or(0))
            .await
            .map_err(|error| format!("{url}: {error}"))?
        {
            local_addresses.insert(address, url);
        }
    }
    let Discovery { srv, srv_name, .. } = &config.discovery;
    let suffix = if srv_name.is_empty() { String::new() } else { format!("-{srv_name}") };
    let (mut members, mut errors, mut number) = (Members::new(), Vec::new(), 0);
    for (service, scheme) in [("etcd-server-ssl", "https"), ("etcd-server", "http")] {
        let records = match dns::srv(&format!("_{service}{suffix}._tcp.{srv}")).await {
            Ok(records) => records,
            Err(error) => {
                errors.push(format!("error querying DNS SRV records for _{service}{suffix} {error}"));
                continue;
            }
        };
        for dns::Srv { target, port, .. } in records {
            let text = format!("{scheme}://{target}:{port}");
            let addresses = match host_lookup::for_dialing(&target, port).await {
                Ok(addresses) => addresses,
                Err(error) => {
                    errors.push(format!("{text}: {error}"));
                    continue;
                }
            };
            let name = match addresses.iter().find_map(|address| local_addresses.get(address)) {
                Some(url) if url.scheme().name() != scheme => {
                    errors.push(format!(
                        "bootstrap at {text} from DNS for {service} has scheme mismatch with expected peer {url}"
                    ));
                    continue;
                }
                Some(_) => config.name.clone(),
                None => {
                    number += 1;
                    (number - 1).to_string()
                }
            };
            members.entry(name).or_default().push(Url::parse(&text)?);
        }
    }
    if members.is_empty() { Err(errors.join("; ")) } else { Ok(members) }
}

/// Registers this member with the discovery service and waits until all members have registered.
async fn discover_by_service(config: &mut Config) -> Result<Members, String> {
    // The new cluster's IDs derive from the discovery token.
    config.initial_cluster_token = config.discovery.token.clone();
    let urls = &config.initial_advertise_peer_urls;
    let id = ids::member_id(urls, &config.discovery.token, None);
    let registration = urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let registry = format!("{REGISTRY}/{}", config.discovery.token);
    let (key, prefix) = (format!("{registry}/members/{id:x}"), format!("{registry}/members/"));
    let service = EtcdClient::new(config, FLAG_PREFIX)?;
    let size = service.get(&format!("{registry}/_config/size"), false).await;
    let size = size.first().ok_or("discovery: size key not found")?.1.trim().parse::<usize>().ok();
    let size = size.filter(|&size| size > 0).ok_or("discovery: size key is bad")?;
    let includes_self =
        |members: &[(String, String)]| members.iter().take(size).any(|(member_key, _)| *member_key == key);
    let members = service.get(&prefix, true).await;
    if members.len() >= size && !includes_self(&members) {
        return Err("discovery: cluster is full".into());
    }
    service.put(&key, &registration).await;
    tracing::info!(
        key,
        members = registration,
        size,
        "registered at the discovery service; waiting for the other members"
    );
    loop {
        let members = service.get(&prefix, true).await;
        if members.len() >= size {
            if !includes_self(&members) {
                return Err("discovery: cluster is full".into());
            }
            return parse_registrations(members.iter().take(size).map(|(_, value)| value.as_str()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn parse_registrations<'a>(values: impl Iterator<Item = &'a str>) -> Result<Members, String> {
    let mut members = Members::new();
    for part in values.flat_map(|value| value.split(',')) {
        let (name, url) = part
            .trim()
            .split_once('=')
            .ok_or_else(|| format!("discovery: invalid member {part:?}, expected name=URL"))?;
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    Ok(members)
}

/// Checks the endpoints and TLS files of the discovery service, without connecting to it.
///
/// # Errors
/// [`Error::Discovery`] if one of them is invalid.
pub(crate) fn check_settings(config: &Config) -> Result<(), Error> {
    etcd_client::endpoints(config, FLAG_PREFIX).map(drop).map_err(Error::Discovery)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_are_parsed() {
        let members =
            parse_registrations(["a=http://10.0.0.1:1,a=http://10.0.0.2:1", "b=http://10.0.0.3:1"].into_iter())
                .unwrap();
        assert_eq!((members["a"].len(), members["b"].len()), (2, 1));
        assert!(parse_registrations(["no-url"].into_iter()).is_err());
    }
}
