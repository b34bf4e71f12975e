//! Cluster discovery: finds the initial members when `--initial-cluster` does not list them. Runs
//! only on a member's first start.
//!
//! The members come from DNS SRV records or from a discovery service, as in etcd's `v3discovery`.
//! The service is another etcd or kelson cluster, where each member registers and waits for the
//! rest.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::base::dns;
use crate::base::host_lookup;
use crate::bootstrap::Error;
use crate::config::endpoint::Target;
use crate::config::{Config, Discovery, Url, ids};
use crate::proto::etcdserverpb as pb;
use crate::raft::transport::{self, Io};
use crate::tls::Dialer;

/// Key prefix under which the discovery service stores each cluster's size and members.
const REGISTRY: &str = "/_etcd/registry";
/// Initial retry delay for the discovery service. Doubles with each failure, up to
/// `RETRY_DELAY_MAX`.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(256);
/// Polling interval while waiting for the other members to register.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Discovers the members and stores them in `config.initial_cluster`.
///
/// # Errors
/// [`Error::Discovery`] if no members are found, or this member is not among them.
pub async fn discover_members(config: &mut Config) -> Result<(), Error> {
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
    let service = DiscoveryClient::new(config)?;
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
pub fn check_settings(config: &Config) -> Result<(), Error> {
    service_endpoints(config).map(drop).map_err(Error::Discovery)
}

/// An endpoint of the discovery service, with a dialer if it uses TLS.
struct ServiceEndpoint {
    url: Url,
    dialer: Option<Arc<Dialer>>,
}

fn service_endpoints(config: &Config) -> Result<Vec<ServiceEndpoint>, String> {
    let mut endpoints = Vec::new();
    for text in &config.discovery.endpoints {
        let target = Target::parse(text).map_err(|error| format!("--discovery-endpoints: {error}"))?;
        let is_tls = target.tls.unwrap_or_else(|| config.discovery.implies_tls());
        let dialer = is_tls.then(|| Dialer::for_cluster(config, "--discovery-").map(Arc::new)).transpose();
        endpoints.push(ServiceEndpoint { url: target.url, dialer: dialer.map_err(|error| error.to_string())? });
    }
    Ok(endpoints)
}

/// A client of the discovery service.
struct DiscoveryClient {
    channels: Vec<Channel>,
    user: Option<(String, String)>,
    request_timeout: Duration,
}

impl DiscoveryClient {
    fn new(config: &Config) -> Result<Self, String> {
        let discovery = &config.discovery;
        let channel = |ServiceEndpoint { url, dialer }| {
            let connector = tower::service_fn(move |_: http::Uri| {
                let (url, dialer) = (url.clone(), dialer.clone());
                async move { dial(&url, dialer.as_deref()).await.map(TokioIo::new) }
            });
            Endpoint::from_static("http://discovery")
                .connect_timeout(discovery.dial_timeout)
                .http2_keep_alive_interval(discovery.keepalive_time)
                .keep_alive_timeout(discovery.keepalive_timeout)
                .connect_with_connector_lazy(connector)
        };
        let (user, password) = match discovery.user.split_once(':') {
            Some((user, password)) if discovery.password.is_empty() => (user, password),
            _ => (discovery.user.as_str(), discovery.password.as_str()),
        };
        Ok(Self {
            channels: service_endpoints(config)?.into_iter().map(channel).collect(),
            user: (!user.is_empty()).then(|| (user.to_owned(), password.to_owned())),
            request_timeout: discovery.request_timeout,
        })
    }

    /// Reads one key, or all keys with that prefix. Returns key-value pairs in creation order.
    async fn get(&self, key: &str, is_prefix: bool) -> Vec<(String, String)> {
        let mut range_end = key.as_bytes().to_vec();
        if let Some(last) = range_end.last_mut() {
            *last += 1;
        }
        let request = pb::RangeRequest {
            key: key.to_owned().into(),
            range_end: if is_prefix { range_end.into() } else { Vec::new().into() },
            sort_order: pb::range_request::SortOrder::Ascend.into(),
            sort_target: pb::range_request::SortTarget::Create.into(),
            ..pb::RangeRequest::default()
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let response = self.call_with_retry(|mut client, token| {
            let request = with_token(request.clone(), token);
            async move { client.range(request).await.map(tonic::Response::into_inner) }
        });
        response.await.kvs.iter().map(|kv| (text(kv.key()), text(kv.value()))).collect()
    }

    async fn put(&self, key: &str, value: &str) {
        let request =
            pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..pb::PutRequest::default() };
        self.call_with_retry(|mut client, token| {
            let request = with_token(request.clone(), token);
            async move { client.put(request).await.map(tonic::Response::into_inner) }
        })
        .await;
    }

    /// Tries each endpoint in turn until a call succeeds. Like etcd, retries forever, because this
    /// member may start before the discovery service.
    async fn call_with_retry<T, F>(&self, call: impl Fn(KvClient<Channel>, Option<MetadataValue<Ascii>>) -> F) -> T
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut delay = RETRY_DELAY;
        loop {
            for channel in &self.channels {
                let attempt = async {
                    let token = self.authenticate(channel).await?;
                    call(KvClient::new(channel.clone()), token).await
                };
                match tokio::time::timeout(self.request_timeout, attempt).await {
                    Ok(Ok(response)) => return response,
                    Ok(Err(status)) => tracing::warn!(error = status.message(), "discovery request failed"),
                    Err(_) => tracing::warn!(after = ?self.request_timeout, "discovery request timed out"),
                }
            }
            tracing::warn!(backoff = ?delay, "retry connecting to discovery service");
            tokio::time::sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }

    async fn authenticate(&self, channel: &Channel) -> Result<Option<MetadataValue<Ascii>>, Status> {
        let Some((name, password)) = self.user.clone() else { return Ok(None) };
        let response =
            AuthClient::new(channel.clone()).authenticate(pb::AuthenticateRequest { name, password }).await?;
        let token = response.into_inner().token.parse();
        token.map(Some).map_err(|_| Status::internal("the auth token is not valid ASCII"))
    }
}

fn with_token<T>(message: T, token: Option<MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

async fn dial(url: &Url, dialer: Option<&Dialer>) -> io::Result<Box<dyn Io>> {
    let stream = transport::connect(url).await?;
    match dialer {
        None => Ok(stream),
        Some(dialer) => Ok(Box::new(dialer.connect(url.host(), stream).await.map_err(io::Error::other)?)),
    }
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
