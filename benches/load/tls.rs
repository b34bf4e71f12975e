//! Mutual TLS for the load generator's connections.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

/// Reads `ca.crt`, `client.crt` and `client.key` from `directory`.
pub fn config(directory: &str) -> Result<Arc<ClientConfig>, Box<dyn std::error::Error + Send + Sync>> {
    let mut roots = RootCertStore::empty();
    roots.add(read(directory, "ca.crt")?)?;
    let certificate: CertificateDer = read(directory, "client.crt")?;
    let key: PrivateKeyDer = read(directory, "client.key")?;
    let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn read<T: PemObject>(directory: &str, name: &str) -> Result<T, String> {
    T::from_pem_file(Path::new(directory).join(name)).map_err(|error| format!("{name}: {error}"))
}
