//! Client for a local KMS plugin that implements the Kubernetes KMS v2 API. The plugin sees data
//! keys but never data. `key_provider` calls it at startup, on key rotation, and periodically to
//! detect rotation.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kelson_base::proto::keys::WrappedKey;
use kelson_base::proto::kms::key_management_service_client::KeyManagementServiceClient as Client;
use kelson_base::proto::kms::{DecryptRequest, EncryptRequest, StatusRequest};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::data_key::KEY_BYTES;
use super::error::Error;

/// Deadline for one call, including the connection.
const TIMEOUT: Duration = Duration::from_secs(10);
const HEALTHY: &str = "ok";
/// The API versions that Kubernetes accepts.
const VERSIONS: [&str; 2] = ["v2", "v2beta1"];
/// Limit for the ciphertext, key ID and annotations together, which every encrypted file repeats.
const WRAPPED_BYTES_MAX: usize = 34 << 10;

/// A KMS plugin on a Unix socket.
pub(crate) struct Kms {
    address: String,
    path: PathBuf,
}

impl Kms {
    /// Creates a client without connecting.
    pub(crate) fn new(address: &str, path: &Path) -> Self {
        Self { address: address.to_owned(), path: path.to_owned() }
    }

    /// Returns the address as configured.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the ID of the plugin's current key.
    ///
    /// # Errors
    /// Returns [`Error::Kms`] if the call fails or the plugin is unhealthy.
    pub(crate) fn key_id(&self) -> Result<String, Error> {
        let status = self.call_blocking(async |mut client| client.status(StatusRequest {}).await)?;
        if !VERSIONS.contains(&&*status.version) {
            return Err(self.error(format!("has API version {:?}; expected v2 or v2beta1", status.version)));
        }
        match status.healthz == HEALTHY {
            true if status.key_id.is_empty() => Err(self.error("returned an empty key ID from Status")),
            true => Ok(status.key_id),
            false => Err(self.error(format!("is unhealthy: {}", status.healthz))),
        }
    }

    /// Wraps a data key. The caller fills in the data key's ID and the provider kind. The result is
    /// decrypted once, so that a faulty plugin is detected before any data depends on it.
    ///
    /// # Errors
    /// Returns [`Error::Kms`] if a call fails or its response is invalid.
    pub(crate) fn wrap(&self, data_key: &[u8; KEY_BYTES]) -> Result<WrappedKey, Error> {
        let request = EncryptRequest { plaintext: data_key.to_vec().into(), uid: uid() };
        let response = self.call_blocking(async |mut client| client.encrypt(request).await)?;
        let (wrapped_by, wrapped, annotations) = (response.key_id, response.ciphertext, response.annotations);
        if wrapped.is_empty() {
            return Err(self.error("returned an empty ciphertext from Encrypt"));
        }
        if wrapped_by.is_empty() {
            return Err(self.error("returned an empty key ID from Encrypt"));
        }
        let annotation_bytes: usize = annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        let bytes = wrapped.len() + wrapped_by.len() + annotation_bytes;
        if bytes > WRAPPED_BYTES_MAX {
            return Err(self.error(format!("returned {bytes} bytes from Encrypt; the limit is {WRAPPED_BYTES_MAX}")));
        }
        let key = WrappedKey { wrapped_by, wrapped, annotations, ..WrappedKey::default() };
        if self.decrypt(&key, "a new data key must be decrypted once with its key")? != data_key {
            return Err(self.error("decrypts a new data key to different bytes"));
        }
        Ok(key)
    }

    /// Unwraps a data key.
    ///
    /// # Errors
    /// Returns [`Error::Kms`], including the ID of the required KMS key.
    pub(crate) fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, Error> {
        self.decrypt(wrapped, "the data is encrypted with its key")
    }

    /// Calls `Decrypt`. Appends `context` and the key ID to any error.
    fn decrypt(&self, wrapped: &WrappedKey, context: &str) -> Result<Vec<u8>, Error> {
        let WrappedKey { wrapped_by, wrapped, annotations, .. } = wrapped.clone();
        let id = wrapped_by.clone();
        let request = DecryptRequest { ciphertext: wrapped, uid: uid(), key_id: wrapped_by, annotations };
        let response =
            self.call_blocking(async |mut client| client.decrypt(request).await).map_err(|error| match error {
                Error::Kms { address, reason } => Error::Kms { address, reason: format!("{reason}; {context} {id}") },
                error => error,
            })?;
        Ok(response.plaintext.into())
    }

    /// Makes one blocking RPC. Calls are rare, so each opens a new connection. Uses a separate
    /// thread because the caller's thread may already be driving a Tokio runtime.
    fn call_blocking<T: Send>(
        &self,
        call: impl AsyncFnOnce(Client<Channel>) -> Result<Response<T>, Status> + Send,
    ) -> Result<T, Error> {
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| self.error(error))?;
            let rpc = async {
                let response = call(self.connect().await?).await;
                response
                    .map(Response::into_inner)
                    .map_err(|status| self.error(format!("rejected the request: {}", status.message())))
            };
            let response = runtime.block_on(async { tokio::time::timeout(TIMEOUT, rpc).await });
            response.unwrap_or_else(|_| Err(self.error("did not respond in time")))
        };
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, run).map(|thread| thread.join()))
            .map_err(|error| self.error(format!("could not be called: {error}")))?
            .unwrap_or_else(|_| Err(self.error("could not be called: the client thread panicked")))
    }

    async fn connect(&self) -> Result<Client<Channel>, Error> {
        let path = self.path.clone();
        let dial = tower::service_fn(move |_: http::Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://localhost").connect_with_connector(dial).await;
        let channel = channel.map_err(|error| self.error(format!("cannot be reached: {}", root_cause(&error))))?;
        Ok(Client::new(channel))
    }

    fn error(&self, reason: impl Display) -> Error {
        Error::Kms { address: self.address.clone(), reason: reason.to_string() }
    }
}

/// Returns a request ID for the plugin's log.
fn uid() -> String {
    format!("kelson-{:016x}", u64::from_ne_bytes(super::random_bytes()))
}

/// Returns the innermost error message. The transport errors that wrap it add no information.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
