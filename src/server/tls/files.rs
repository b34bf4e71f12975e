//! Hot reloading of certificate, key, CA and CRL files, for `acceptor` and `dialer`.
//!
//! As in etcd, the files are read for every connection. That costs a fraction of the handshake, and
//! comparing contents is more reliable than comparing mtimes or inodes. They are parsed again only
//! if they changed.
//!
//! A missing or invalid file fails the handshake, because its old contents may have been withdrawn
//! on purpose. The exception is a mismatched certificate and key: the two files are replaced one at
//! a time, so the previous pair stays in use.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking::Pool;
use kelson_base::config::TlsConfig;
use kelson_base::config::tls::Side;
use kelson_base::small_file;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;

use super::crl::RevocationList;
use super::expiry::Expiry;
use super::x509::Certificate;
use super::{Error, anchors, key_file};

/// Attempts to load the files before a handshake fails. Retrying covers a file that is being
/// rewritten.
const READ_ATTEMPTS_MAX: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Threads that read files for handshakes.
const READ_THREADS: usize = 2;
/// After a restart all clients connect at once. Each connection queues at most one read.
const QUEUED_READS_MAX: usize = 1 << 20;

/// A file and the flag that names it.
#[derive(Clone, Debug)]
pub(crate) struct TlsFile {
    /// The flag, including its leading dashes.
    pub flag: String,
    /// The flag's value.
    pub path: PathBuf,
}

/// The source of a certificate and its private key.
#[derive(Clone)]
pub(crate) enum KeyPairSource {
    /// PEM files on disk.
    Files {
        /// The certificate chain.
        cert: TlsFile,
        /// The private key.
        key: TlsFile,
    },
    /// A generated pair, for a member without a data directory.
    InMemory {
        /// The flag that enables it.
        flag: String,
        /// The certificate and its key.
        pair: Arc<CertifiedKey>,
    },
}

/// The TLS files for either client or peer connections.
#[derive(Clone)]
pub(crate) struct Sources {
    /// The certificate to present.
    pub pair: Option<KeyPairSource>,
    /// The CAs that verify the remote end.
    pub ca: Option<TlsFile>,
    /// The certificate revocation list.
    pub crl: Option<TlsFile>,
}

impl Sources {
    /// Collects the configured files. `generated` is used if no certificate is configured.
    pub(crate) fn new(side: Side, tls: &TlsConfig, generated: Option<KeyPairSource>) -> Self {
        let file = |key: &str, path: &Option<PathBuf>| TlsFile::new(side, key, path);
        Self {
            pair: pair(file("cert-file", &tls.cert_file), file("key-file", &tls.key_file)).or(generated),
            ca: file("trusted-ca-file", &tls.trusted_ca_file),
            crl: file("crl-file", &tls.crl_file),
        }
    }
}

/// Returns a key pair source if both files are configured.
pub(crate) fn pair(cert: Option<TlsFile>, key: Option<TlsFile>) -> Option<KeyPairSource> {
    cert.zip(key).map(|(cert, key)| KeyPairSource::Files { cert, key })
}

impl TlsFile {
    /// Returns the file for the configuration key `key`, or `None` if it is unset.
    pub(crate) fn new(side: Side, key: &str, path: &Option<PathBuf>) -> Option<Self> {
        path.clone().map(|path| Self { flag: side.flag(key), path })
    }

    fn read(&self) -> Result<Vec<u8>, Error> {
        small_file::read(&self.path).map_err(|source| Error::Read {
            flag: self.flag.clone(),
            path: self.path.clone(),
            source,
        })
    }

    /// Builds the error for invalid contents.
    pub(crate) fn invalid(&self, reason: impl Into<String>) -> Error {
        Error::Broken { flag: self.flag.clone(), path: self.path.clone(), reason: reason.into() }
    }
}

/// The parsed contents of the [`Sources`].
pub(crate) struct Material {
    /// The certificate to present, with its key.
    pub pair: Option<Arc<CertifiedKey>>,
    /// The trust anchors.
    pub roots: Option<Vec<Certificate>>,
    /// Revoked certificates.
    pub revoked: RevocationList,
}

/// The raw contents of the [`Sources`], compared to detect changes.
#[derive(PartialEq, Eq)]
struct Contents {
    pair: Option<(Vec<u8>, Vec<u8>)>,
    ca: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

type BuildFn<T> = Box<dyn Fn(Material) -> Result<T, Error> + Send + Sync>;

/// A value built from TLS files, and rebuilt when they change.
pub(crate) struct Reloader<T> {
    sources: Sources,
    provider: Arc<CryptoProvider>,
    build: BuildFn<T>,
    read_pool: Pool,
    // Held while parsing. Handshakes lock it on the read pool, so it never blocks an async task.
    cached: Mutex<Option<Cached<T>>>,
    /// The certificates in use. Unlike `cached`, this is never locked during I/O.
    expiries: Mutex<Vec<Expiry>>,
}

struct Cached<T> {
    contents: Contents,
    pair: Option<Arc<CertifiedKey>>,
    value: Arc<T>,
}

impl<T: Send + Sync + 'static> Reloader<T> {
    /// Loads the files and builds the initial value.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or if `build` fails.
    pub(crate) fn open(
        sources: Sources,
        provider: Arc<CryptoProvider>,
        build: impl Fn(Material) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let reloader = Self::open_lazy(sources, provider, build)?;
        reloader.load()?;
        Ok(reloader)
    }

    /// Validates the files, but defers `build` until first use.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid.
    pub(crate) fn open_lazy(
        sources: Sources,
        provider: Arc<CryptoProvider>,
        build: impl Fn(Material) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let expiries = Mutex::new(sources.validate(&provider)?);
        let read_pool = Pool::new(READ_THREADS, QUEUED_READS_MAX);
        Ok(Self { sources, provider, build: Box::new(build), read_pool, cached: Mutex::new(None), expiries })
    }

    /// Returns the value for the files' current contents.
    ///
    /// # Errors
    /// Fails if a file is still missing or invalid after several attempts.
    pub(crate) async fn current(self: &Arc<Self>) -> Result<Arc<T>, Error> {
        let mut attempts = 1;
        loop {
            let this = self.clone();
            let loaded = self.read_pool.run(move || this.load()).await;
            match loaded.map_err(|error| Error::Handshake(std::io::Error::other(error)))? {
                Err(error) if attempts < READ_ATTEMPTS_MAX => {
                    tracing::debug!(%error, "failed to load the TLS files; retrying")
                }
                loaded => return loaded,
            }
            attempts += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the certificates as last loaded.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.expiries.lock().clone()
    }

    /// Brings [`Reloader::expiries`] up to date without a handshake. Blocks on file I/O.
    pub(crate) fn refresh(&self) {
        let is_built = self.cached.lock().is_some();
        let loaded = match is_built {
            true => self.load().map(drop),
            false => self.sources.validate(&self.provider).map(|expiries| *self.expiries.lock() = expiries),
        };
        if let Err(error) = loaded {
            tracing::warn!(%error, "cannot reload the TLS files");
        }
    }

    fn load(&self) -> Result<Arc<T>, Error> {
        let contents = self.sources.read()?;
        let mut cached = self.cached.lock();
        let unchanged = |contents: &Contents| cached.as_ref().filter(|cached| cached.contents == *contents);
        // Concurrent reads finish in any order, so only one under the lock may replace the cache.
        // Otherwise the next mismatch could fall back to a pair that has been withdrawn.
        let contents = if unchanged(&contents).is_some() { contents } else { self.sources.read()? };
        if let Some(cached) = unchanged(&contents) {
            return Ok(cached.value.clone());
        }
        let pair = match (self.sources.parse_pair(&contents, &self.provider), &*cached) {
            (Err(error @ Error::Mismatch { .. }), Some(previous)) => {
                tracing::warn!(%error, "keeping the previous certificate and key");
                previous.pair.clone()
            }
            (parsed, _) => parsed?,
        };
        let roots = self.sources.parse_roots(&contents)?;
        let revoked = self.sources.parse_revoked(&contents)?;
        let expiries = self.sources.expiries(pair.as_deref(), roots.as_deref());
        let value = Arc::new((self.build)(Material { pair: pair.clone(), roots, revoked })?);
        if cached.is_some() {
            tracing::info!("reloaded the TLS files; new connections use them");
        }
        *self.expiries.lock() = expiries;
        *cached = Some(Cached { contents, pair, value: value.clone() });
        Ok(value)
    }
}

impl Sources {
    /// Reads and parses all files, and returns their certificates.
    fn validate(&self, provider: &CryptoProvider) -> Result<Vec<Expiry>, Error> {
        let contents = self.read()?;
        let (pair, roots) = (self.parse_pair(&contents, provider)?, self.parse_roots(&contents)?);
        self.parse_revoked(&contents)?;
        Ok(self.expiries(pair.as_deref(), roots.as_deref()))
    }

    fn expiries(&self, pair: Option<&CertifiedKey>, roots: Option<&[Certificate]>) -> Vec<Expiry> {
        let chain = self.pair.as_ref().zip(pair).map(|(source, pair)| {
            let (KeyPairSource::Files { cert: TlsFile { flag, .. }, .. } | KeyPairSource::InMemory { flag, .. }) =
                source;
            expiries(flag, pair.cert.iter().map(|der| &der[..]))
        });
        let roots =
            self.ca.as_ref().zip(roots).map(|(ca, roots)| expiries(&ca.flag, roots.iter().map(|root| &root.der[..])));
        chain.into_iter().chain(roots).flatten().collect()
    }

    fn read(&self) -> Result<Contents, Error> {
        let read = |file: &Option<TlsFile>| file.as_ref().map(TlsFile::read).transpose();
        let pair = match &self.pair {
            Some(KeyPairSource::Files { cert, key }) => Some((cert.read()?, key.read()?)),
            Some(KeyPairSource::InMemory { .. }) | None => None,
        };
        Ok(Contents { pair, ca: read(&self.ca)?, crl: read(&self.crl)? })
    }

    fn parse_pair(&self, contents: &Contents, provider: &CryptoProvider) -> Result<Option<Arc<CertifiedKey>>, Error> {
        match (&self.pair, &contents.pair) {
            (Some(KeyPairSource::Files { cert, key }), Some((chain, key_pem))) => {
                parse_pair(cert, chain, key, key_pem, provider).map(Some)
            }
            (Some(KeyPairSource::InMemory { pair, .. }), _) => Ok(Some(pair.clone())),
            (Some(KeyPairSource::Files { .. }) | None, _) => Ok(None),
        }
    }

    fn parse_roots(&self, contents: &Contents) -> Result<Option<Vec<Certificate>>, Error> {
        let Some((file, bytes)) = self.ca.as_ref().zip(contents.ca.as_ref()) else { return Ok(None) };
        anchors::parse(&file.path, bytes).map(Some).map_err(|reason| file.invalid(reason))
    }

    fn parse_revoked(&self, contents: &Contents) -> Result<RevocationList, Error> {
        let Some((file, bytes)) = self.crl.as_ref().zip(contents.crl.as_ref()) else {
            return Ok(RevocationList::default());
        };
        RevocationList::parse(bytes).map_err(|reason| file.invalid(reason))
    }
}

/// Describes those of the DER `blocks` that are certificates.
pub(crate) fn expiries<'a>(source: &str, blocks: impl Iterator<Item = &'a [u8]>) -> Vec<Expiry> {
    let describe = |Certificate { not_after, common_name, serial, .. }| {
        let digits: Vec<_> = serial.iter().map(|byte| format!("{byte:02X}")).collect();
        Expiry { not_after, source: source.to_owned(), common_name, serial: format!("{:0>2}", digits.concat()) }
    };
    blocks.filter_map(|der| Certificate::parse(der).ok()).map(describe).collect()
}

/// Parses a certificate and its key, and checks that they belong together.
pub(crate) fn parse_pair(
    cert: &TlsFile,
    chain: &[u8],
    key: &TlsFile,
    key_pem: &[u8],
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let chain = key_file::chain(chain).map_err(|reason| cert.invalid(reason))?;
    let leaf =
        Certificate::parse(&chain[0]).map_err(|error| cert.invalid(format!("has an invalid certificate: {error}")))?;
    let (signing, public) = key_file::private_key(key_pem, provider).map_err(|reason| key.invalid(reason))?;
    leaf.key.check_supported().map_err(|key| cert.invalid(format!("has {key}")))?;
    if leaf.key != public {
        return Err(Error::Mismatch {
            cert_flag: cert.flag.clone(),
            cert: cert.path.clone(),
            key_flag: key.flag.clone(),
            key: key.path.clone(),
        });
    }
    Ok(Arc::new(CertifiedKey::new(chain, signing)))
}
