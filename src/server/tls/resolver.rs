//! Forward and reverse lookups for `san_check`.
//!
//! `getnameinfo` returns one name per address, but etcd tries all of them. Reverse lookups
//! therefore read the hosts file and the PTR records directly, in the order of Go's resolver.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::FutureExt;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{RData, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};
use kelson_base::task::spawn_blocking;

const HOSTS_FILE: &str = "/etc/hosts";

/// A source of host names and addresses.
pub(crate) trait Resolver: Sync {
    /// All names of an address.
    fn names_of(&self, ip: IpAddr) -> impl Future<Output = io::Result<Vec<String>>> + Send;
    /// All addresses of a name.
    fn addresses_of(&self, name: &str) -> impl Future<Output = io::Result<Vec<IpAddr>>> + Send;
}

/// The system's resolver. Each call asks again, because Pods change addresses.
pub(crate) struct System;

impl Resolver for System {
    // Boxed, so that callers in the binary do not compile the resolver again.
    fn names_of(&self, ip: IpAddr) -> impl Future<Output = io::Result<Vec<String>>> + Send {
        async move {
            let (hosts, configuration) = spawn_blocking(|| (std::fs::read(HOSTS_FILE), read_system_conf())).await?;
            match hosts.map(|hosts| names_in_hosts(&String::from_utf8_lossy(&hosts), ip)) {
                Ok(names) if !names.is_empty() => return Ok(names),
                outcome => tracing::debug!(%ip, ?outcome, "no name in the hosts file"),
            }
            let records = async {
                let (config, options) = configuration?;
                names_in_dns(config.name_servers().to_vec(), options, ip).await
            };
            match records.await {
                Ok(names) if !names.is_empty() => return Ok(names),
                outcome => tracing::debug!(%ip, ?outcome, "no PTR record"),
            }
            // The C library may have further sources, such as LDAP.
            spawn_blocking(move || Ok(vec![dns_lookup::lookup_addr(&ip)?])).await?
        }
        .boxed()
    }

    async fn addresses_of(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        kelson_base::host_lookup::latest(name).await
    }
}

fn names_in_hosts(hosts: &str, ip: IpAddr) -> Vec<String> {
    let entries = hosts.lines().filter_map(|line| {
        let mut fields = line.split('#').next()?.split_whitespace();
        (fields.next()?.parse::<IpAddr>().ok()?.to_canonical() == ip).then_some(fields)
    });
    entries.flatten().map(str::to_owned).collect()
}

/// Queries the name servers directly. hickory's `Resolver` names all of 127.0.0.0/8 `localhost`,
/// which would admit peers that etcd rejects.
async fn names_in_dns(
    servers: Vec<NameServerConfig>,
    options: ResolverOpts,
    ip: IpAddr,
) -> Result<Vec<String>, NetError> {
    let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
    let pool = NameServerPool::from_config(servers, context, TokioRuntimeProvider::default());
    let response =
        pool.lookup(Query::query(ip.into(), RecordType::PTR), DnsRequestOptions::default()).first_answer().await?;
    let names = response.answers.iter().filter_map(|record| match &record.data {
        RData::PTR(name) => Some(name.to_ascii()),
        _ => None,
    });
    Ok(names.collect())
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::PTR;

    use super::*;

    #[test]
    fn the_hosts_file_yields_every_alias_on_every_line() {
        let hosts = "10.0.0.1 a\tb.etcd # c\n#10.0.0.1 d\n10.0.0.11 e\n\n ::ffff:10.0.0.1 f_1\r\n";
        assert_eq!(names_in_hosts(hosts, [10, 0, 0, 1].into()), ["a", "b.etcd", "f_1"]);
    }

    #[tokio::test]
    async fn dns_yields_every_ptr_record() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp([127, 0, 0, 1].into());
        server.connections[0].port = socket.local_addr().unwrap().port();
        let names = ["a.other.test.", "a.etcd.test."];
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
            let owner = message.queries[0].name().clone();
            assert_eq!(owner.to_ascii(), "2.0.0.127.in-addr.arpa.");
            message.add_answers(
                names.map(|name| Record::from_rdata(owner.clone(), 1, RData::PTR(PTR(name.parse().unwrap())))),
            );
            socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        });
        let mut options = ResolverOpts::default();
        options.timeout = std::time::Duration::from_secs(60);
        assert_eq!(names_in_dns(vec![server], options, [127, 0, 0, 2].into()).await.unwrap(), names);
    }
}
