//! The TLS configuration and login with which a client connects.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::login::Login;

/// A client's TLS configuration and login. The default is plaintext and unauthenticated.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    tls: Option<ClientTlsConfig>,
    login: Login,
}

impl Credentials {
    /// Loads PEM files: the CA certificate and, if the members require one, a client certificate
    /// and key.
    pub fn read(ca: &Path, identity: Option<(&Path, &Path)>) -> anyhow::Result<Self> {
        let pem = |path: &Path| std::fs::read(path).with_context(|| path.display().to_string());
        let mut config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem(ca)?));
        if let Some((cert, key)) = identity {
            config = config.identity(Identity::from_pem(pem(cert)?, pem(key)?));
        }
        Ok(Self { tls: Some(config), login: Login::default() })
    }

    /// Adds a login as [`ROOT`](crate::client::ROOT) or [`GUEST`](crate::client::GUEST).
    #[must_use]
    pub fn of_user(self, name: &'static str) -> Self {
        Self { login: Login::of(name), ..self }
    }

    /// Removes the login.
    #[must_use]
    pub fn without_user(self) -> Self {
        Self { login: Login::default(), ..self }
    }

    pub(crate) fn login(&self) -> &Login {
        &self.login
    }

    /// Returns the TLS configuration. The handshake needs its own timeout, because a paused member
    /// still accepts TCP connections.
    pub(crate) fn config(&self, deadline: Duration) -> Option<ClientTlsConfig> {
        self.tls.clone().map(|config| config.timeout(deadline))
    }
}
