//! SRV lookups for `--discovery-srv`, through `hickory-resolver` and the system's `resolv.conf`.

use std::cmp::Reverse;
use std::io::{Error, ErrorKind, Result};

use futures_util::future::BoxFuture;
use hickory_resolver::Resolver;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, Record};

use super::os::net::resolver_settings;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// `MAXNS` of resolv.conf(5).
const SERVERS_MAX: usize = 3;

/// An SRV record (RFC 2782).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Srv {
    /// The host, without a trailing dot.
    pub target: String,
    /// The port on that host.
    pub port: u16,
    /// Records with a lower priority are tried first.
    pub priority: u16,
    /// The relative weight among records of one priority.
    pub weight: u16,
}

/// Returns the records of a name such as `_etcd-server._tcp.example.com`, the preferred ones first.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the name has no records; otherwise the last server's failure.
// Boxed, so that the binary does not compile the resolver again.
pub fn srv(name: &str) -> BoxFuture<'_, Result<Vec<Srv>>> {
    Box::pin(async move {
        // As in Go, a missing or unreadable file selects the defaults.
        let (config, options) = configure(&std::fs::read(RESOLV_CONF).unwrap_or_default())?;
        lookup(&config, &options, name).await
    })
}

fn configure(resolv_conf: &[u8]) -> Result<(ResolverConfig, ResolverOpts)> {
    // hickory rejects a file that names no server; resolv.conf(5) defaults to the local one.
    let (mut config, mut options) = resolver_settings(resolv_conf)
        .or_else(|_| resolver_settings(&[resolv_conf, b"\nnameserver 127.0.0.1\n"].concat()))
        .map_err(|error| Error::other(format!("{RESOLV_CONF}: {error}")))?;
    config.name_servers.truncate(SERVERS_MAX);
    // The host's own domain counts only without a search list. systemd-resolved writes `search .`.
    config.search.retain(|domain| !domain.is_root());
    if !config.search.is_empty() {
        config.domain = None;
    }
    // hickory counts retries, whereas resolv.conf counts attempts.
    options.attempts = options.attempts.saturating_sub(1);
    Ok((config, options))
}

/// Queries the servers in order. hickory's own pool stops at a server that refuses the query or
/// does not recurse, whereas Go's resolver goes on to the next one.
async fn lookup(config: &ResolverConfig, options: &ResolverOpts, name: &str) -> Result<Vec<Srv>> {
    let lookup_error = |kind, reason: String| Error::new(kind, format!("lookup {name}{reason}"));
    let query = Name::from_ascii(name).map_err(|error| lookup_error(ErrorKind::InvalidInput, format!(": {error}")))?;
    let mut last_error = lookup_error(ErrorKind::NotFound, ": no name server".to_owned());
    for server in &config.name_servers {
        let single = ResolverConfig::from_parts(config.domain.clone(), config.search.clone(), vec![server.clone()]);
        let builder = Resolver::builder_with_config(single, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options.clone()).build().map_err(Error::other)?;
        let not_found = lookup_error(ErrorKind::NotFound, format!(" on {}: no such host", server.ip));
        last_error = match resolver.srv_lookup(query.clone()).await.map(|response| sorted(response.answers())) {
            Ok(records) if !records.is_empty() => return Ok(records),
            Err(error) if error.is_nx_domain() => return Err(not_found),
            Err(error) if !error.is_no_records_found() => {
                lookup_error(ErrorKind::Other, format!(" on {}: {error}", server.ip))
            }
            Ok(_) | Err(_) => not_found,
        };
    }
    Err(last_error)
}

fn sorted(dns_records: &[Record]) -> Vec<Srv> {
    let convert = |record: &Record| {
        let RData::SRV(srv) = &record.data else { return None };
        let target = srv.target.to_ascii().trim_end_matches('.').to_owned();
        Some(Srv { target, port: srv.port, priority: srv.priority, weight: srv.weight })
    };
    let mut records: Vec<Srv> = dns_records.iter().filter_map(convert).collect();
    records.sort_by_key(|srv| (srv.priority, Reverse(srv.weight)));
    records
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_resolver::config::NameServerConfig;
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::SRV;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    const SERVICE: &str = "_etcd-server._tcp.cluster.local.";
    const TARGETS: &str = "a.cluster.local:1 b.cluster.local:2380";

    #[derive(Clone, Copy, Debug)]
    enum Server {
        Healthy,
        Truncating,
        Empty(ResponseCode),
    }

    impl Server {
        fn respond(self, request: &[u8]) -> Vec<u8> {
            let mut response = Message::from_vec(request).unwrap().into_response();
            let name = response.queries[0].name().clone();
            match self {
                Self::Empty(code) => response.metadata.response_code = code,
                Self::Truncating => response.metadata.truncation = true,
                Self::Healthy if name.to_ascii() != SERVICE => response.metadata.response_code = ResponseCode::NXDomain,
                Self::Healthy => {
                    for (priority, port, host) in [(20, 2380, "b.cluster.local."), (10, 1, "a.cluster.local.")] {
                        let srv = SRV::new(priority, 5, port, Name::from_ascii(host).unwrap());
                        response.add_answer(Record::from_rdata(name.clone(), 60, RData::SRV(srv)));
                    }
                }
            }
            response.to_vec().unwrap()
        }

        async fn start(self) -> NameServerConfig {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
            config.connections[0].port = udp.local_addr().unwrap().port();
            config.connections[1].port = tcp.local_addr().unwrap().port();
            tokio::spawn(async move {
                let mut buffer = [0; 512];
                while let Ok((length, from)) = udp.recv_from(&mut buffer).await {
                    udp.send_to(&self.respond(&buffer[..length]), from).await.unwrap();
                }
            });
            tokio::spawn(async move {
                let (mut stream, _) = tcp.accept().await.unwrap();
                while let Ok(length) = stream.read_u16().await {
                    let mut request = vec![0; length.into()];
                    stream.read_exact(&mut request).await.unwrap();
                    let response = Self::Healthy.respond(&request);
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            });
            config
        }
    }

    async fn targets(servers: &[Server], resolv_conf: &str, name: &str) -> Result<String> {
        let (mut config, options) = configure(resolv_conf.as_bytes())?;
        config.name_servers.clear();
        for server in servers {
            config.name_servers.push(server.start().await);
        }
        let records = lookup(&config, &options, name).await?;
        Ok(records.iter().map(|srv| format!("{}:{}", srv.target, srv.port)).collect::<Vec<_>>().join(" "))
    }

    #[tokio::test]
    async fn records_are_sorted_by_priority_and_fetched_by_tcp_if_truncated() {
        for server in [Server::Healthy, Server::Truncating] {
            assert_eq!(targets(&[server], "", SERVICE).await.unwrap(), TARGETS, "{server:?}");
        }
    }

    #[tokio::test]
    async fn the_next_server_is_queried_unless_the_name_does_not_exist() {
        for code in [ResponseCode::NoError, ResponseCode::Refused, ResponseCode::ServFail, ResponseCode::NXDomain] {
            let result = targets(&[Server::Empty(code), Server::Healthy], "", SERVICE).await;
            assert_eq!(result.ok().as_deref(), (code != ResponseCode::NXDomain).then_some(TARGETS), "{code}");
        }
    }

    #[tokio::test]
    async fn a_relative_name_is_resolved_through_the_search_list() {
        let find =
            async |name| targets(&[Server::Healthy], "search org cluster.local .\noptions ndots:5\n", name).await;
        assert_eq!(find("_etcd-server._tcp").await.unwrap(), TARGETS);
        let error = find("_etcd-client._tcp").await.unwrap_err();
        assert_eq!(error.to_string(), "lookup _etcd-client._tcp on 127.0.0.1: no such host");
        assert_eq!(find("_etcd-server._tcp.").await.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(find("a..b").await.unwrap_err().kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn the_local_server_is_the_default() {
        for (text, expected) in [("", "127.0.0.1"), ("search a.org", "127.0.0.1"), ("nameserver ::1\nno such", "::1")] {
            let servers = configure(text.as_bytes()).unwrap().0.name_servers;
            assert_eq!(servers.iter().map(|server| server.ip.to_string()).collect::<Vec<_>>(), [expected]);
        }
    }
}
