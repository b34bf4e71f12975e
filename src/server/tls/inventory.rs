//! Lists the certificates of a configuration, for the expiry monitor and `check-config`.
//!
//! The system's CAs are left out, because the distribution renews them. An unreadable file adds
//! nothing: the code that needs it reports the error.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::blocking;
use kelson_base::config::Config;
use kelson_base::config::tls::{BucketTrust, Side};
use kelson_base::small_file;
use parking_lot::Mutex;

use super::expiry::Expiry;
use super::files::expiries;
use super::{ClientTls, Transports, anchors, pem};

/// The certificates that a running member or proxy uses.
pub struct Inventory {
    transports: Transports,
    /// The flags and files for connections to an external cluster, and their last contents.
    external_files: Vec<(String, PathBuf)>,
    external: Mutex<Vec<Expiry>>,
    /// The object store's client reads its CAs only once.
    backup: Vec<Expiry>,
}

impl Inventory {
    /// Reads the files that `transports` does not cover. `flag_prefix` is that of
    /// [`Dialer::for_cluster`](super::Dialer::for_cluster).
    pub fn new(config: &Config, transports: &Transports, flag_prefix: &str) -> Self {
        Self::with_client(config, transports, &ClientTls::from(&config.discovery), flag_prefix)
    }

    /// Like [`Inventory::new`], for a process that reaches its cluster with the files of `client`.
    pub fn with_client(config: &Config, transports: &Transports, client: &ClientTls, flag_prefix: &str) -> Self {
        let external_files = external_files(client, flag_prefix);
        let external = read(&external_files).into();
        Self { transports: transports.clone(), external_files, external, backup: backup_cas(config) }
    }

    /// Returns the certificates as last loaded, earliest expiry first. Does no I/O.
    pub fn list(&self) -> Vec<Expiry> {
        let Transports { client, peer, dialer } = &self.transports;
        let mut all = [dialer.files.expiries(), self.external.lock().clone(), self.backup.clone()].concat();
        all.extend(client.iter().chain(peer).flat_map(|acceptor| acceptor.files.expiries()));
        all.sort();
        all.dedup();
        all
    }

    /// Loads the files that have changed, as the next handshake would.
    pub(crate) async fn reload(self: Arc<Self>) {
        let reload = blocking::spawn(move || {
            let Transports { client, peer, dialer } = &self.transports;
            client.iter().chain(peer).for_each(|acceptor| acceptor.files.refresh());
            dialer.files.refresh();
            let external = read(&self.external_files);
            *self.external.lock() = external;
        });
        if let Err(error) = reload.await {
            tracing::debug!(%error, "the reload of the certificates did not finish");
        }
    }
}

/// Returns the certificates in a member's configured files. Generates none.
pub fn configured_certificates(config: &Config) -> Vec<Expiry> {
    let mut files = external_files(&ClientTls::from(&config.discovery), "--discovery-");
    let mut add = |flag, path: Option<PathBuf>| files.extend(path.map(|path| (flag, path)));
    for (side, tls) in [(Side::Client, &config.client_tls), (Side::Peer, &config.peer_tls)] {
        add(side.flag("cert-file"), tls.cert_file.clone());
        add(side.flag("trusted-ca-file"), tls.trusted_ca_file.clone());
        let data_dir = config.data_dir.as_ref().filter(|_| tls.makes_certificate());
        add(side.flag("auto-tls"), data_dir.map(|dir| side.auto_tls_dir(dir).join("cert.pem")));
    }
    add(Side::Peer.flag("client-cert-file"), config.peer_tls.client_cert_file.clone());
    [read(&files), backup_cas(config)].concat()
}

fn external_files(client: &ClientTls, flag_prefix: &str) -> Vec<(String, PathBuf)> {
    let files = [("cert", &client.cert_file), ("cacert", &client.ca_file)];
    files.into_iter().filter_map(|(flag, path)| Some((format!("{flag_prefix}{flag}"), path.clone()?))).collect()
}

fn backup_cas(config: &Config) -> Vec<Expiry> {
    let Some(trust) = BucketTrust::of(&config.backup.url) else { return Vec::new() };
    let bundle = env::var_os(trust.bundle_variable).filter(|path| !anchors::is_system_file(Path::new(path)));
    let bundle = bundle.map(|path| (trust.bundle_variable.to_owned(), PathBuf::from(path)));
    let proxy = env::var(trust.proxy_variable).unwrap_or_default();
    [read(bundle.as_slice()), parse(trust.proxy_variable, proxy.as_bytes())].concat()
}

fn read(files: &[(String, PathBuf)]) -> Vec<Expiry> {
    files.iter().filter_map(|(source, path)| Some(parse(source, &small_file::read(path).ok()?))).flatten().collect()
}

fn parse(source: &str, file: &[u8]) -> Vec<Expiry> {
    expiries(source, pem::blocks(file).iter().map(|block| &block.der[..]))
}
