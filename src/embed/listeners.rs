//! The ports that a member opens, and what is served on each.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch as channel;
use tokio::task::JoinHandle;

use super::lifecycle_log::{self, Scope};
use super::{Error, Server};
use crate::api::probe::ListenerPages;
use crate::api::router::Dispatch;
use crate::config::tls::Side;
use crate::config::{Address, Config, Url};
use crate::metrics::Metrics;
use crate::net::conn_limit::Places;
use crate::net::io_threads::Workers;
use crate::net::listener;
use crate::net::socket::{self, Bound};
use crate::net::write_coalesce::Traffic;
use crate::tls::{Acceptor, Transports};

/// Connections of peers: every call of theirs is a stream.
const PEER_STREAMS_MAX: u32 = 1 << 16;
/// Silence after which a peer's connection is tried for life, and how long it may take to answer.
const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The open ports for clients, or those for other members, which close together.
#[derive(Default)]
pub(super) struct Doors {
    closed: channel::Sender<bool>,
    // Guards the tasks that accept until somebody waits for them.
    accepting: Mutex<Vec<JoinHandle<()>>>,
}

impl Doors {
    /// Lets nobody in any more, and has whoever is there go when his calls are answered.
    pub(super) fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Returns when the ports are free, once they are closed.
    pub(super) async fn freed(&self) {
        let accepting = std::mem::take(&mut *self.accepting.lock());
        for task in accepting {
            if let Err(error) = task.await {
                tracing::debug!(%error, "listener did not end cleanly");
            }
        }
    }
}

/// One port for clients, which several URLs may name: those who speak TLS there are told from the others by their first
/// byte.
struct Port<'a> {
    address: Address,
    urls: Vec<&'a Url>,
    /// Of `--listen-client-http-urls`.
    is_http_only: bool,
}

impl Server {
    /// Opens the port for other members, which is served by the thread that runs Raft.
    pub(super) fn listen_for_peers(&mut self, config: &Config, transports: &Transports) -> Result<(), Error> {
        let options = listener::Options {
            max_concurrent_streams: PEER_STREAMS_MAX,
            keepalive_interval: PEER_KEEPALIVE_INTERVAL,
            keepalive_timeout: PEER_KEEPALIVE_TIMEOUT,
            side: Side::Peer,
            ..self.options(config, &self.places.peers)
        };
        let open: Vec<String> =
            config.listen_peer_urls.iter().filter(|url| url.is_open()).map(ToString::to_string).collect();
        if !open.is_empty() {
            tracing::warn!(
                urls = open.join(","),
                "members speak without TLS: whoever can read or change what they send, or takes a member's address, can read and \
                 change the data; --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-client-cert-auth, with \
                 https:// in the peers' URLs, keep them out"
            );
        }
        let on_raft = Arc::new(Workers::for_members(self.raft.handle(), &options.clock));
        let handler =
            Dispatch { services: Some(self.assembly.peer_services()), pages: Some(self.assembly.peer_pages()) };
        for url in &config.listen_peer_urls {
            let options = listener::Options { tls: spoken_at(url, &transports.peer), ..options.clone() };
            let bound = socket::bind(&named(url, url.peer_address())?, config.socket_reuse_port)?;
            tracing::info!(address = bound.address()?, "serving peer traffic");
            self.accept(bound, &on_raft, handler.clone(), options);
        }
        self.peer_workers = Some(on_raft);
        Ok(())
    }

    /// Opens the ports for metrics and probes, which are there before the member is ready.
    pub(super) fn listen_for_metrics(&mut self, config: &Config, transports: &Transports) -> Result<(), Error> {
        for url in &config.listen_metrics_urls {
            let pages = ListenerPages::wrap(self.assembly.metrics_pages(), &[url], config);
            let options = listener::Options {
                tls: spoken_at(url, &transports.client),
                ..self.options(config, &self.places.probes)
            };
            // As with peers, the path behind a Unix socket's name says nothing.
            let bound = socket::bind(&named(url, url.peer_address())?, config.socket_reuse_port)?;
            tracing::info!(address = %url, "serving metrics");
            let workers = self.workers.clone();
            self.accept(bound, &workers, Dispatch { services: None, pages: Some(pages) }, options);
        }
        Ok(())
    }

    /// Opens the ports for clients.
    pub(super) fn listen_for_clients(
        &mut self,
        config: &Config,
        transports: &Transports,
        metrics: &Metrics,
    ) -> Result<(), Error> {
        let network = &metrics.network;
        let (received, sent) = (network.client_received_bytes.clone(), network.client_sent_bytes.clone());
        let (services, pages) = (self.assembly.services(), self.assembly.client_pages());
        let is_split = !config.listen_client_http_urls.is_empty();
        for Port { address, urls, is_http_only } in client_ports(config)? {
            let bound = socket::bind(&address, config.socket_reuse_port)?;
            let place = bound.address()?;
            let handler = Dispatch {
                services: (!is_http_only).then(|| services.clone()),
                pages: (is_http_only || !is_split).then(|| ListenerPages::wrap(pages.clone(), &urls, config)),
            };
            let traffic = Traffic { received: received.clone(), sent: sent.clone(), own: None };
            let options = listener::Options {
                traffic: (!is_http_only).then_some(traffic),
                load: self.assembly.load(),
                // As with etcd, where pages and gRPC share a port with TLS nobody counts.
                pings_least: Some(config.grpc_keepalive_min_time)
                    .filter(|_| !is_http_only && (is_split || urls.iter().any(|url| !url.is_tls()))),
                tls: urls.iter().find_map(|url| spoken_at(url, &transports.client)),
                is_plain_too: urls.iter().any(|url| !url.is_tls()),
                ..self.options(config, &self.places.clients)
            };
            let kind = match (is_http_only, is_split) {
                (true, _) => "http",
                (false, true) => "grpc",
                (false, false) => "grpc+http",
            };
            for url in urls {
                self.serving.push((Scope { kind, is_secure: url.is_tls() }, place.clone()));
                if !is_http_only {
                    self.endpoints.push(format!("{}://{place}", url.scheme().name()));
                }
            }
            let workers = self.workers.clone();
            self.accept(bound, &workers, handler, options);
        }
        Ok(())
    }

    /// Says that clients are served.
    pub(super) fn announce(&self) {
        lifecycle_log::serving(&self.serving);
    }

    /// How clients are served, without TLS.
    fn options(&self, config: &Config, places: &Places) -> listener::Options {
        listener::Options {
            max_concurrent_streams: config.max_concurrent_streams,
            keepalive_interval: config.grpc_keepalive_interval,
            keepalive_timeout: config.grpc_keepalive_timeout,
            pings_least: None,
            greeting_timeout: listener::GREETING_TIMEOUT,
            head_timeout: listener::HEAD_TIMEOUT,
            traffic: None,
            load: None,
            tls: None,
            is_plain_too: false,
            side: Side::Client,
            places: places.clone(),
            clock: self.node.meter().clock.clone(),
            intake: self.assembly.intake(),
        }
    }

    fn accept(&self, bound: Bound, workers: &Arc<Workers>, handler: Dispatch, options: listener::Options) {
        let (doors, thread) = match options.side {
            Side::Client => (&self.client_doors, workers.next()),
            // Strangers may knock there without end, and Raft's thread does not open to them.
            Side::Peer => (&self.peer_doors, self.workers.aside()),
        };
        let accept = listener::accept(bound, workers.clone(), handler, options, doors.closed.subscribe());
        let task = thread.spawn(async move {
            if let Err(error) = accept.await {
                tracing::error!(%error, "listener ended");
            }
        });
        doors.accepting.lock().push(task);
    }
}

/// Whether all ports can be had, which are let go of again: a first start that fails for one of them leaves nothing behind.
///
/// # Errors
/// As when they are opened.
pub(super) fn check(config: &Config) -> Result<(), Error> {
    let others = config.listen_peer_urls.iter().chain(&config.listen_metrics_urls);
    let mut addresses = others.map(|url| named(url, url.peer_address())).collect::<Result<Vec<_>, _>>()?;
    addresses.extend(client_ports(config)?.into_iter().map(|port| port.address));
    // Some port is always free for port 0. A Unix socket takes the place of whichever was there, maybe of one that is in use.
    addresses.retain(|address| matches!(address, Address::Tcp(address) if address.port() != 0));
    // All at once, for two of them may be the same.
    let bound: io::Result<Vec<Bound>> =
        addresses.iter().map(|address| socket::bind(address, config.socket_reuse_port)).collect();
    Ok(bound.map(drop)?)
}

/// The ports that the URLs for clients name, in their order.
fn client_ports(config: &Config) -> Result<Vec<Port<'_>>, Error> {
    let urls = config.listen_client_urls.iter().map(|url| (url, false));
    let mut ports = Vec::<Port<'_>>::new();
    for (url, is_http_only) in urls.chain(config.listen_client_http_urls.iter().map(|url| (url, true))) {
        let address = named(url, url.listen_address())?;
        match ports.iter_mut().find(|port| port.address == address) {
            Some(port) if port.is_http_only != is_http_only => {
                let reason = "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url";
                return Err(Error::Listen { url: url.to_string(), reason: reason.into() });
            }
            Some(port) => port.urls.push(url),
            None => ports.push(Port { address, urls: vec![url], is_http_only }),
        }
    }
    Ok(ports)
}

/// What speaks TLS at a URL, if that says so.
fn spoken_at(url: &Url, acceptor: &Option<Arc<Acceptor>>) -> Option<Arc<Acceptor>> {
    acceptor.clone().filter(|_| url.is_tls())
}

/// Where to listen, or why that cannot be found out.
fn named(url: &Url, address: Result<Address, String>) -> Result<Address, Error> {
    address.map_err(|reason| Error::Listen { url: url.to_string(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TlsConfig;

    /// The directory was made with the wrong address in it, also in a certificate, and what the next start said of that had no effect.
    #[tokio::test]
    async fn a_first_start_without_its_port_leaves_nothing_behind() {
        let directory = tempfile::tempdir().unwrap();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let data_dir = directory.path().join("new");
        let config = Config {
            data_dir: Some(data_dir.clone()),
            listen_client_urls: Url::parse_list(&format!("https://{}", taken.local_addr().unwrap())).unwrap(),
            client_tls: TlsConfig { auto_tls: true, ..TlsConfig::default() },
            ..Config::for_test()
        };
        let refusal = Server::start(config).await.err().unwrap().to_string();
        assert!(refusal.contains("another process has the port"), "{refusal}");
        assert!(!data_dir.exists());
    }

    #[test]
    fn urls_of_one_address_are_one_port() {
        let urls = |text| Url::parse_list(text).unwrap();
        let mut config = Config {
            listen_client_urls: urls("http://127.0.0.1:1,https://127.0.0.1:1,https://127.0.0.1:2"),
            ..Config::for_test()
        };
        let ports = client_ports(&config).unwrap();
        assert_eq!(ports.iter().map(|port| port.urls.len()).collect::<Vec<_>>(), [2, 1]);
        config.listen_client_http_urls = urls("http://127.0.0.1:2");
        let refusal = client_ports(&config).err().unwrap().to_string();
        assert!(refusal.contains("http://127.0.0.1:2: cannot bind both"), "{refusal}");
    }
}
