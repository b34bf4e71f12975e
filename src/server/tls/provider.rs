//! Restricts rustls's protocol versions and cipher suites to those configured, for `acceptor` and
//! `dialer`.

use std::sync::Arc;

use kelson_base::config::{Config, TlsVersion};
use rustls::SupportedProtocolVersion;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, kx_group};

use super::Error;

/// Returns the provider with all cipher suites.
pub(crate) fn default_provider() -> CryptoProvider {
    // rustls would put P-384 second, and generate a key for it in every outgoing handshake. The key
    // for X25519 is part of the first hybrid. Go also offers the last, for clients without X25519.
    let kx_groups = vec![
        kx_group::X25519MLKEM768,
        kx_group::X25519,
        kx_group::SECP256R1,
        kx_group::SECP384R1,
        kx_group::SECP256R1MLKEM768,
    ];
    CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() }
}

/// Returns the crypto provider. TLS 1.3 suites are always enabled, as in etcd, because Go does not
/// make them configurable.
pub fn provider(config: &Config) -> Arc<CryptoProvider> {
    let mut provider = default_provider();
    if !config.cipher_suites.is_empty() {
        let is_enabled = |name: &str| config.cipher_suites.contains(&name);
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_enabled));
    }
    Arc::new(provider)
}

/// Returns the enabled protocol versions.
pub(crate) fn versions(config: &Config) -> Vec<&'static SupportedProtocolVersion> {
    let newest = config.tls_max_version.unwrap_or(TlsVersion::Tls13);
    let all = [(TlsVersion::Tls12, &rustls::version::TLS12), (TlsVersion::Tls13, &rustls::version::TLS13)];
    let enabled = all.into_iter().filter(|(version, _)| (config.tls_min_version..=newest).contains(version));
    enabled.map(|(_, version)| version).collect()
}

/// Wraps rustls's error for settings that allow no cipher suite.
pub(crate) fn settings_error(error: &rustls::Error) -> Error {
    Error::Settings(format!(
        "--cipher-suites, --tls-min-version and --tls-max-version leave no usable cipher suite: {error}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::config::tls::CIPHER_SUITES;

    #[test]
    fn configurable_suites_match_the_provider() {
        let name =
            |suite: &rustls::SupportedCipherSuite| suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
        let mut names: Vec<_> = provider(&Config::default()).cipher_suites.iter().map(name).collect();
        names.sort();
        assert_eq!(names, CIPHER_SUITES);
    }

    #[test]
    fn suite_list_restricts_only_tls_12() {
        let config = Config { cipher_suites: vec![CIPHER_SUITES[6]], ..Config::default() };
        assert_eq!(provider(&config).cipher_suites.len(), 4);
    }
}
