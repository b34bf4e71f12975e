//! JSON Web Tokens (RFC 7519) for `--auth-token jwt,…`.
//!
//! Members that share the keys keep no token state, and an external service can issue tokens. As in
//! etcd, every change to users or roles invalidates existing tokens, and clients log in again.
//!
//! The format is implemented here because the `jsonwebtoken` crate lacks ES512, which etcd
//! supports. Key parsing and public-key signatures come from `tls`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use kelson_base::clock::Clock;
use kelson_base::config::{Config, JwtOptions};
use kelson_base::{small_file, startup_files};
use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::sign::SigningKey;
use serde::{Deserialize, Serialize};

use super::claims::UserClaims;
use crate::tls::x509::schema::{EcdsaSignature, decode, digits};
use crate::tls::x509::{PublicKey, SignatureAlgorithm};
use crate::tls::{self, key_file};

/// Capacity of the cache of verified tokens, which avoids a signature check per request.
const CACHED_TOKENS_MAX: usize = 1 << 14;

/// An invalid JWT configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A key file cannot be read.
    #[error("--auth-token: {}: {source}", .path.display())]
    Io {
        /// The key file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A file contains no key that the signing method can use.
    #[error("--auth-token: {}: no key for sign-method={method}: {reason}", .path.display())]
    Key {
        /// The key file.
        path: PathBuf,
        /// The configured signing method.
        method: String,
        /// The cause.
        reason: String,
    },
    /// The signing method is unknown.
    #[error(
        "--auth-token: auth: invalid auth signature method: sign-method={:?}; expected one of {}",
        .0,
        method_names()
    )]
    Method(String),
    /// A required key file is not configured or is empty.
    #[error("--auth-token: auth: missing key data: sign-method={} needs {}", .0, required_files(.0))]
    Missing(String),
    /// The public key does not match the private key.
    #[error("--auth-token: auth: public and private keys don't match; expected pub-key to belong to priv-key")]
    Mismatch,
}

fn method_names() -> String {
    METHODS.map(|(name, _)| name).join(", ")
}

fn required_files(method: &str) -> &'static str {
    match method.starts_with("HS") {
        true => "a non-empty priv-key file",
        false => "a non-empty priv-key file, or a pub-key file to verify only",
    }
}

/// A signing algorithm.
#[derive(Clone, Copy, Debug)]
enum Method {
    /// HMAC with a SHA-2 hash.
    Hmac(&'static hmac::Algorithm),
    /// A public-key signature. The number is the byte length of ECDSA's `r` and `s`, or 0 for other
    /// schemes.
    Asymmetric(SignatureScheme, usize),
}

/// The supported algorithms, by their names in etcd's JWT library.
const METHODS: [(&str, Method); 13] = [
    ("HS256", Method::Hmac(&hmac::HMAC_SHA256)),
    ("HS384", Method::Hmac(&hmac::HMAC_SHA384)),
    ("HS512", Method::Hmac(&hmac::HMAC_SHA512)),
    ("RS256", Method::Asymmetric(SignatureScheme::RSA_PKCS1_SHA256, 0)),
    ("RS384", Method::Asymmetric(SignatureScheme::RSA_PKCS1_SHA384, 0)),
    ("RS512", Method::Asymmetric(SignatureScheme::RSA_PKCS1_SHA512, 0)),
    ("PS256", Method::Asymmetric(SignatureScheme::RSA_PSS_SHA256, 0)),
    ("PS384", Method::Asymmetric(SignatureScheme::RSA_PSS_SHA384, 0)),
    ("PS512", Method::Asymmetric(SignatureScheme::RSA_PSS_SHA512, 0)),
    ("ES256", Method::Asymmetric(SignatureScheme::ECDSA_NISTP256_SHA256, 32)),
    ("ES384", Method::Asymmetric(SignatureScheme::ECDSA_NISTP384_SHA384, 48)),
    ("ES512", Method::Asymmetric(SignatureScheme::ECDSA_NISTP521_SHA512, 66)),
    ("EdDSA", Method::Asymmetric(SignatureScheme::ED25519, 0)),
];

/// Signs and verifies tokens.
pub struct Jwt {
    name: &'static str,
    method: Method,
    keys: Keys,
    ttl: Duration,
    clock: Clock,
    // Cache of verified tokens. Only the first use of a token takes the write lock.
    verified: RwLock<HashMap<String, Payload>>,
}

#[derive(Default)]
struct Keys {
    secret: Vec<u8>,
    /// `None` if this member only verifies tokens.
    private: Option<Arc<dyn SigningKey>>,
    /// `None` for HMAC.
    public: Option<PublicKey>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    alg: String,
    /// Some issuers omit this field.
    #[serde(default)]
    typ: String,
}

/// The payload of an issued token, in etcd's field order. Numbers are integers, because some
/// consumers reject a decimal point.
#[derive(Serialize)]
struct IssuedPayload<'a> {
    /// Seconds since the Unix epoch.
    exp: u64,
    revision: u64,
    username: &'a str,
}

/// The payload of a token from any issuer.
#[derive(Clone, Debug, Deserialize)]
struct Payload {
    username: String,
    /// A float, because any JSON number may have a decimal point.
    revision: f64,
    /// Seconds since the Unix epoch, like `nbf`.
    exp: Option<f64>,
    nbf: Option<f64>,
}

impl Jwt {
    /// Loads the configured keys.
    ///
    /// # Errors
    /// Fails if the method is unknown, or a key is missing or unusable.
    pub fn open(options: &JwtOptions, config: &Config, clock: Clock) -> Result<Self, Error> {
        let provider = tls::provider(config);
        let requested = &options.sign_method;
        let entry = METHODS.into_iter().find(|(name, _)| name == requested);
        let (name, method) = entry.ok_or_else(|| Error::Method(requested.clone()))?;
        let keys = match method {
            Method::Hmac(_) => {
                let file = read_key_file("priv-key", options.private_key.as_deref())?;
                let (_, secret) = file.ok_or_else(|| Error::Missing(requested.clone()))?;
                Keys { secret, ..Keys::default() }
            }
            Method::Asymmetric(scheme, _) => Keys::load_pair(options, scheme, &provider)?,
        };
        Ok(Self { name, method, keys, ttl: options.ttl, clock, verified: RwLock::default() })
    }

    /// Issues a token for `user`. Returns `None` without a private key.
    pub fn sign(&self, user: &str, revision: u64) -> Option<String> {
        self.sign_extended(user, revision, 0)
    }

    /// Like [`Jwt::sign`], but the token expires `extra_seconds` later.
    pub(crate) fn sign_extended(&self, user: &str, revision: u64, extra_seconds: u64) -> Option<String> {
        let exp = Duration::from_millis(self.clock.unix_millis()).saturating_add(self.ttl).as_secs();
        let header = Header { alg: self.name.to_owned(), typ: "JWT".to_owned() };
        let claims = IssuedPayload { exp: exp.saturating_add(extra_seconds), revision, username: user };
        let encode =
            |json: serde_json::Result<Vec<u8>>| BASE64.encode(json.expect("strings and integers always serialize"));
        let signing_input = format!("{}.{}", encode(serde_json::to_vec(&header)), encode(serde_json::to_vec(&claims)));
        let signature = self.signature(signing_input.as_bytes())?;
        Some(format!("{signing_input}.{}", BASE64.encode(signature)))
    }

    fn signature(&self, signing_input: &[u8]) -> Option<Vec<u8>> {
        match self.method {
            Method::Hmac(algorithm) => Some(hmac::sign(&self.hmac_key(algorithm), signing_input).as_ref().to_vec()),
            Method::Asymmetric(scheme, scalar_bytes) => {
                let signer = self.keys.private.as_ref()?.choose_scheme(&[scheme])?;
                let signature = signer.sign(signing_input).ok()?;
                if scalar_bytes == 0 { Some(signature) } else { ecdsa_der_to_fixed(&signature, scalar_bytes) }
            }
        }
    }

    fn hmac_key(&self, algorithm: &hmac::Algorithm) -> hmac::Key {
        hmac::Key::new(*algorithm, &self.keys.secret)
    }

    /// Returns the claims of a token if its signature is valid and it is within its validity
    /// period.
    pub fn validate(&self, token: &str) -> Option<UserClaims> {
        let cached = self.verified.read().get(token).cloned();
        let claims = match cached {
            Some(claims) => claims,
            None => {
                let claims = self.verify(token)?;
                let mut verified = self.verified.write();
                if verified.len() >= CACHED_TOKENS_MAX {
                    verified.clear();
                }
                verified.insert(token.to_owned(), claims.clone());
                claims
            }
        };
        let now = self.clock.unix_millis() as f64 / 1000.0;
        let is_current = claims.exp.is_none_or(|end| now < end) && claims.nbf.is_none_or(|begin| now >= begin);
        let revision = claims.revision as u64;
        is_current.then(|| UserClaims { user: claims.username.into(), revision, login_revision: Some(revision) })
    }

    fn verify(&self, token: &str) -> Option<Payload> {
        let (signing_input, signature) = token.rsplit_once('.')?;
        let (header, claims) = signing_input.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        let signature = BASE64.decode(signature).ok()?;
        // Accept only the configured algorithm, to prevent algorithm confusion attacks.
        if header.alg != self.name || !self.verify_signature(signing_input.as_bytes(), &signature) {
            return None;
        }
        serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()
    }

    fn verify_signature(&self, signing_input: &[u8], signature: &[u8]) -> bool {
        match self.method {
            Method::Hmac(algorithm) => hmac::verify(&self.hmac_key(algorithm), signing_input, signature).is_ok(),
            Method::Asymmetric(scheme, _) => {
                let verifier = self.keys.public.as_ref().zip(SignatureAlgorithm::from_scheme(scheme));
                verifier.is_some_and(|(key, algorithm)| key.verifies_fixed(algorithm, signing_input, signature))
            }
        }
    }
}

impl Keys {
    fn load_pair(options: &JwtOptions, scheme: SignatureScheme, provider: &CryptoProvider) -> Result<Self, Error> {
        let method = &options.sign_method;
        let invalid = |option: &str, path: &Path, reason: String| Error::Key {
            path: path.to_owned(),
            method: method.clone(),
            reason: format!("{option} {reason}"),
        };
        let mut keys = Self::default();
        if let Some((path, file)) = read_key_file("priv-key", options.private_key.as_deref())? {
            let invalid = |reason| invalid("priv-key", path, reason);
            let (private, public) = key_file::private_key(&file, provider).map_err(invalid)?;
            check_key_type(&public, scheme).map_err(invalid)?;
            (keys.private, keys.public) = (Some(private), Some(public));
        }
        if let Some((path, file)) = read_key_file("pub-key", options.public_key.as_deref())? {
            let invalid = |reason| invalid("pub-key", path, reason);
            let public = key_file::public_key(&file).map_err(invalid)?;
            check_key_type(&public, scheme).map_err(invalid)?;
            if keys.public.is_some_and(|derived| derived != public) {
                return Err(Error::Mismatch);
            }
            keys.public = Some(public);
        }
        if keys.public.is_none() { Err(Error::Missing(method.clone())) } else { Ok(keys) }
    }
}

/// Reads the file of an option. As in etcd, an empty file is the same as no option.
fn read_key_file<'a>(option: &str, path: Option<&'a Path>) -> Result<Option<(&'a Path, Vec<u8>)>, Error> {
    let Some(path) = path else { return Ok(None) };
    let file = startup_files::read(path, || small_file::read(path)).map_err(|error| Error::Io {
        path: path.to_owned(),
        source: std::io::Error::new(error.kind(), format!("cannot read {option}: {error}")),
    })?;
    Ok((!file.is_empty()).then_some((path, file)))
}

fn check_key_type(key: &PublicKey, scheme: SignatureScheme) -> Result<(), String> {
    if SignatureAlgorithm::from_scheme(scheme).is_some_and(|algorithm| key.fits(algorithm)) {
        return Ok(());
    }
    let expected = match scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => "ECDSA on P-256",
        SignatureScheme::ECDSA_NISTP384_SHA384 => "ECDSA on P-384",
        SignatureScheme::ECDSA_NISTP521_SHA512 => "ECDSA on P-521",
        SignatureScheme::ED25519 => "Ed25519",
        _ => "RSA",
    };
    Err(format!("has {key}; expected {expected}"))
}

/// Converts a DER-encoded ECDSA signature to JWT's `r || s`, each padded to `bytes`.
fn ecdsa_der_to_fixed(sequence: &[u8], bytes: usize) -> Option<Vec<u8>> {
    let EcdsaSignature { r, s } = decode(sequence)?;
    let mut out = Vec::with_capacity(2 * bytes);
    for number in [digits(r), digits(s)] {
        out.resize(out.len() + bytes.checked_sub(number.len())?, 0);
        out.extend_from_slice(number);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    fn open(method: &str, private: Option<&Path>, public: Option<&Path>) -> Result<Jwt, Error> {
        let options = JwtOptions {
            sign_method: method.into(),
            private_key: private.map(Path::to_owned),
            public_key: public.map(Path::to_owned),
            ttl: Duration::from_secs(60),
        };
        Jwt::open(&options, &Config::default(), Clock::system())
    }

    #[test]
    fn every_method_verifies_only_its_own_signatures() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, contents: &str| {
            std::fs::write(dir.path().join(name), contents).unwrap();
            dir.path().join(name)
        };
        let secret = file("secret", "a secret");
        let rsa = file("rsa", include_str!("../../../../../../tests/fixtures/rsa-2048.pem"));
        let p_521 = file("p-521", include_str!("../../../../../../tests/fixtures/tls/p521.key"));
        for (method, kind) in [
            ("HS256", None),
            ("HS384", None),
            ("HS512", None),
            ("ES256", Some(&PKCS_ECDSA_P256_SHA256)),
            ("ES384", Some(&PKCS_ECDSA_P384_SHA384)),
            ("ES512", None),
            ("EdDSA", Some(&PKCS_ED25519)),
            ("RS256", None),
            ("RS384", None),
            ("RS512", None),
            ("PS256", None),
            ("PS384", None),
            ("PS512", None),
        ] {
            let pair = kind.map(|kind| KeyPair::generate_for(kind).unwrap());
            let private = match &pair {
                Some(pair) => file("private", &pair.serialize_pem()),
                None if method.starts_with('H') => secret.clone(),
                None if method == "ES512" => p_521.clone(),
                None => rsa.clone(),
            };
            let jwt = open(method, Some(&private), None).unwrap();
            // Sign repeatedly, because `r` or `s` rarely has leading zeros.
            for revision in 0..20 {
                let token = jwt.sign("u", revision).unwrap();
                let claims = jwt.validate(&token).unwrap_or_else(|| panic!("{method}: {token}"));
                assert_eq!((&*claims.user, claims.revision), ("u", revision), "{method}");
                let end = token.len() - 3;
                let tampered = format!(
                    "{}{}{}",
                    &token[..end],
                    if &token[end..=end] == "A" { "B" } else { "A" },
                    &token[end + 1..]
                );
                assert!(jwt.validate(&tampered).is_none(), "{method}");
            }
            if let Some(pair) = pair {
                let public = file("public", &pair.public_key_pem());
                let verifier = open(method, None, Some(&public)).unwrap();
                assert!(verifier.validate(&jwt.sign("u", 7).unwrap()).is_some() && verifier.sign("u", 7).is_none());
                let other = file("other", &KeyPair::generate_for(kind.unwrap()).unwrap().public_key_pem());
                assert!(open(method, None, Some(&other)).unwrap().validate(&jwt.sign("u", 7).unwrap()).is_none());
                assert!(matches!(open(method, Some(&private), Some(&other)), Err(Error::Mismatch)));
            }
        }
    }

    #[test]
    fn wrong_algorithm_and_expired_token_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "a secret").unwrap();
        let (jwt, other) = (open("HS256", Some(&secret), None).unwrap(), open("HS512", Some(&secret), None).unwrap());
        assert!(jwt.validate(&other.sign("u", 1).unwrap()).is_none());
        let none = format!(
            "{}.{}.",
            BASE64.encode(r#"{"alg":"none","typ":"JWT"}"#),
            BASE64.encode(r#"{"username":"root","revision":9}"#)
        );
        assert!(jwt.validate(&none).is_none());
        let expired = Jwt { ttl: Duration::ZERO, ..open("HS256", Some(&secret), None).unwrap() };
        assert!(expired.validate(&expired.sign("u", 1).unwrap()).is_none());
    }

    #[test]
    fn numbers_are_issued_as_integers_and_accepted_as_floats() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "a secret").unwrap();
        let jwt = open("HS256", Some(&secret), None).unwrap();
        let token = jwt.sign("u", 3).unwrap();
        let payload = String::from_utf8(BASE64.decode(token.split('.').nth(1).unwrap()).unwrap()).unwrap();
        assert!(payload.ends_with(r#","revision":3,"username":"u"}"#) && !payload.contains('.'), "{payload}");
        let signing_input =
            [r#"{"alg":"HS256"}"#, r#"{"username":"u","revision":3.0}"#].map(|part| BASE64.encode(part)).join(".");
        let signature = BASE64.encode(jwt.signature(signing_input.as_bytes()).unwrap());
        assert_eq!(jwt.validate(&format!("{signing_input}.{signature}")).unwrap().revision, 3);
    }

    fn fixture(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tls").join(name)
    }

    #[test]
    fn public_key_formats_are_accepted_and_empty_files_ignored() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        let private = fixture("rsa-6144.key");
        let token = open("RS256", Some(&private), Some(empty.path())).unwrap().sign("u", 1).unwrap();
        for public in ["rsa-6144.pkcs1.pub", "rsa-6144.crt"].map(fixture) {
            open("RS256", Some(&private), Some(&public)).unwrap();
            assert!(open("RS256", Some(empty.path()), Some(&public)).unwrap().validate(&token).is_some());
        }
    }

    #[test]
    fn empty_hmac_secret_is_rejected() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(open("HS256", Some(empty.path()), None), Err(Error::Missing(_))));
    }

    #[test]
    fn key_errors_name_the_option_the_file_and_the_expected_form() {
        for (method, private, public, reason) in [
            ("RS256", Some("rsa-1024.key"), None, "priv-key has an RSA key of 1024 bits, which is too short; expected"),
            ("RS256", None, Some("rsa-1024.crt"), "pub-key has an RSA key of 1024 bits, which is too short; expected"),
            ("RS256", None, Some("p521.crt"), "pub-key has an ECDSA key on P-521; expected RSA"),
            ("ES256", Some("p521.key"), None, "priv-key has an ECDSA key on P-521; expected ECDSA on P-256"),
            ("ES512", Some("p521.crt"), None, "priv-key has no private key (the first PEM block is \"CERTIFICATE\")"),
            ("ES512", None, Some("p521.key"), "pub-key has no usable public key"),
            ("ES512", None, Some("missing"), "cannot read pub-key"),
            ("rs256", None, None, "sign-method=\"rs256\"; expected one of HS256, "),
        ] {
            let opened = open(method, private.map(fixture).as_deref(), public.map(fixture).as_deref());
            let error = opened.map(drop).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains(private.or(public).unwrap_or(method)), "{error}");
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        let missing = Path::new("/nowhere");
        assert!(matches!(open("none", None, None), Err(Error::Method(_))));
        assert!(matches!(open("HS256", None, None), Err(Error::Missing(_))));
        assert!(matches!(open("ES256", None, None), Err(Error::Missing(_))));
        assert!(matches!(open("RS256", Some(missing), None), Err(Error::Io { .. })));
    }
}
