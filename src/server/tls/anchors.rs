//! Trust anchors for `verify`: those of a CA file, or those of the operating system.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use kelson_base::os;
use kelson_base::small_file;

use super::key_file::no_certificate;
use super::pem::{self, CERTIFICATE};
use super::x509::Certificate;

/// The CA bundles of Linux distributions, in Go's order. `SSL_CERT_FILE` replaces them.
const SYSTEM_FILES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The directories that Go reads in addition. `SSL_CERT_DIR` replaces them.
const SYSTEM_DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// Distinct certificates in DER.
type DerSet = BTreeSet<Vec<u8>>;

/// Parses the CA file at `path`. As in etcd, a certificate counts under any PEM label.
///
/// etcd fails on any other block. Released versions start with a key or a nonconforming certificate
/// in the bundle, so those are skipped with a warning.
///
/// # Errors
/// Fails if a certificate is corrupt or none is usable. The message is phrased to follow the path.
pub(crate) fn parse(path: &Path, file: &[u8]) -> Result<Vec<Certificate>, String> {
    let (mut anchors, mut skipped) = (Vec::new(), None);
    for (number, block) in (1_usize..).zip(pem::blocks(file)) {
        match Certificate::parse(&block.der) {
            Ok(anchor) => anchors.push(anchor),
            Err(error) => {
                if block.label == CERTIFICATE {
                    let reason = format!("has an invalid certificate in PEM block {number}: {error}");
                    if !Certificate::has_envelope(&block.der) {
                        return Err(reason);
                    }
                    skipped.get_or_insert(reason);
                }
                tracing::warn!(path = %path.display(), block = number, error, "skipping a PEM block of the CA file");
            }
        }
    }
    if anchors.is_empty() { Err(skipped.unwrap_or_else(|| no_certificate(file))) } else { Ok(anchors) }
}

/// Returns true if `path` names the CA bundle of a distribution.
pub(crate) fn is_system_file(path: &Path) -> bool {
    SYSTEM_FILES.iter().any(|file| path == Path::new(file))
}

/// Loads the system's CAs. Like Go, it skips certificates that it cannot parse.
pub(crate) fn system() -> Vec<Certificate> {
    let keychain = (!os::is_linux()).then_some(read_keychain);
    let distinct = read_system(env::var_os("SSL_CERT_FILE"), env::var_os("SSL_CERT_DIR"), keychain);
    distinct.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
}

/// Reads the Keychain if the system has one, unless a variable selects files. The two are never
/// merged, because the bundle may hold a CA that the Keychain distrusts.
fn read_system(
    bundle: Option<OsString>,
    directories: Option<OsString>,
    keychain: Option<impl FnOnce() -> DerSet>,
) -> DerSet {
    match keychain {
        Some(read) if bundle.is_none() && directories.is_none() => read(),
        _ => read_files(bundle.filter(|path| !path.is_empty()), directories.filter(|paths| !paths.is_empty())),
    }
}

/// Reads the CAs that macOS's user, administrator and system settings trust for TLS.
fn read_keychain() -> DerSet {
    let loaded = rustls_native_certs::load_native_certs();
    for error in &loaded.errors {
        tracing::warn!(%error, "cannot read system CAs");
    }
    loaded.certs.iter().map(|der| der.to_vec()).collect()
}

fn read_files(bundle: Option<OsString>, directories: Option<OsString>) -> DerSet {
    let bundle = bundle.map(PathBuf::from);
    let mut paths =
        Vec::from_iter(bundle.or_else(|| SYSTEM_FILES.iter().map(PathBuf::from).find(|path| path.exists())));
    let warn = |path: &Path, error: io::Error| tracing::warn!(%error, path = %path.display(), "cannot read system CAs");
    for directory in env::split_paths(&directories.unwrap_or_else(|| SYSTEM_DIRECTORIES.into())) {
        match fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => paths.extend(entries.iter().map(fs::DirEntry::path).filter(|path| path.is_file())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn(&directory, error),
        }
    }
    let mut distinct = BTreeSet::new();
    for path in paths {
        match small_file::read(&path).map(|file| pem::blocks(&file).into_iter()) {
            Ok(blocks) => distinct.extend(blocks.filter(|block| block.label == CERTIFICATE).map(|block| block.der)),
            Err(error) => warn(&path, error),
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keychain_replaces_the_bundle_unless_a_variable_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        fs::write(&file, "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n").unwrap();
        let keychain = || DerSet::from([vec![9]]);
        assert_eq!(read_system(None, None, Some(keychain)), keychain());
        assert!(read_system(None, None, Some(DerSet::new)).is_empty());
        for (bundle, directories) in [(Some(file.into()), None), (None, Some(dir.path().into()))] {
            let found = read_system(bundle, directories, Some(keychain));
            assert!(found.contains([1, 2, 3].as_slice()) && found.is_disjoint(&keychain()));
        }
    }
}
