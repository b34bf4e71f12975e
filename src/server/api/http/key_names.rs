//! Decides which listeners may show key names: only those whose clients could also connect to a
//! listener that serves the keys. Used by the member and by the gRPC proxy.

use kelson_base::config::{Address, Config, Url};

use super::origin_check::allowlist;

/// Request extension: the response may contain key names, subject to the user's permissions.
#[derive(Clone, Copy, Debug)]
pub struct Visible;

/// Request extension: the client has the root role.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FromRoot;

/// Checks that a listener demands at least as much as one that serves keys.
pub fn are_visible_at(listener: &Url, config: &Config) -> bool {
    // Metrics listeners do not enforce `--host-whitelist`.
    let is_metrics = config.listen_metrics_urls.contains(listener);
    if is_metrics && !listener.is_tls() && allowlist(&config.host_whitelist).is_some() {
        return false;
    }
    let gateways = config.listen_client_http_urls.iter().filter(|_| config.enable_grpc_gateway);
    // All TLS listeners for clients have the same certificate requirements.
    let mut apis = config.listen_client_urls.iter().chain(gateways);
    apis.any(|api| (listener.is_tls() || !api.is_tls()) && is_reachable_from(listener, api))
}

/// Checks that a client that reaches the address of `listener` also reaches that of `api`.
fn is_reachable_from(listener: &Url, api: &Url) -> bool {
    match (listener.listen_address(), api.listen_address()) {
        (Ok(Address::Tcp(listener)), Ok(Address::Tcp(api))) => {
            listener.ip().is_loopback() || api.ip().is_unspecified() || listener.ip() == api.ip()
        }
        (Ok(Address::Unix(_)), Ok(Address::Tcp(_))) => true,
        (Ok(Address::Unix(listener)), Ok(Address::Unix(api))) => listener.parent() == api.parent(),
        _ => listener.host() == api.host(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_are_hidden_on_a_listener_that_is_easier_to_reach() {
        for (clients, metrics, whitelist, is_visible) in [
            ("http://127.0.0.1:1", "http://localhost:2", "*", true),
            ("http://127.0.0.1:1", "http://localhost:2", "localhost", false),
            ("http://127.0.0.1:1", "http://0.0.0.0:2", "*", false),
            ("http://0.0.0.0:1", "http://192.0.2.1:2", "*", true),
            ("http://192.0.2.2:1", "http://192.0.2.1:2", "*", false),
            ("https://0.0.0.0:1", "http://127.0.0.1:2", "*", false),
            ("https://0.0.0.0:1", "https://0.0.0.0:2", "localhost", true),
            ("https://0.0.0.0:1,http://127.0.0.1:3", "http://0.0.0.0:2", "*", false),
            ("unix:///run/a/api", "http://127.0.0.1:2", "*", false),
            ("unix:///run/a/api", "unix:///run/b/metrics", "*", false),
            ("unix:///run/a/api", "unix:///run/a/metrics", "*", true),
        ] {
            let config = Config {
                listen_client_urls: Url::parse_list(clients).unwrap(),
                listen_metrics_urls: Url::parse_list(metrics).unwrap(),
                host_whitelist: vec![whitelist.into()],
                ..Config::for_test()
            };
            assert_eq!(are_visible_at(&config.listen_metrics_urls[0], &config), is_visible, "{clients} {metrics}");
            assert!(config.listen_client_urls.iter().all(|url| are_visible_at(url, &config)));
        }
    }
}
