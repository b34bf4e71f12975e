//! Trust anchors for `verify`: those of a CA file, or those of the operating system.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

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

/// Parses the CA file at `path`. As in etcd, a certificate counts under any PEM label.
///
/// etcd fails on any other block. Released versions start with a key or a nonconforming certificate
/// in the bundle, so those are skipped with a warning.
///
/// # Errors
/// Fails if a certificate is corrupt or none is usable. The message is phrased to follow the path.
pub fn parse(path: &Path, file: &[u8]) -> Result<Vec<Certificate>, String> {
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
pub fn is_system_file(path: &Path) -> bool {
    SYSTEM_FILES.iter().any(|file| path == Path::new(file))
}

/// Loads the system's CAs. Like Go, it skips certificates that it cannot parse.
pub fn system() -> Vec<Certificate> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let bundle = variable("SSL_CERT_FILE").map(PathBuf::from);
    let mut paths =
        Vec::from_iter(bundle.or_else(|| SYSTEM_FILES.iter().map(PathBuf::from).find(|path| path.exists())));
    let warn = |path: &Path, error: io::Error| tracing::warn!(%error, path = %path.display(), "cannot read system CAs");
    for directory in env::split_paths(&variable("SSL_CERT_DIR").unwrap_or_else(|| SYSTEM_DIRECTORIES.into())) {
        match fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => paths.extend(entries.iter().map(fs::DirEntry::path).filter(|path| path.is_file())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn(&directory, error),
        }
    }
    let mut distinct = BTreeSet::new();
    for path in paths {
        match fs::read(&path).map(|file| pem::blocks(&file).into_iter()) {
            Ok(blocks) => distinct.extend(blocks.filter(|block| block.label == CERTIFICATE).map(|block| block.der)),
            Err(error) => warn(&path, error),
        }
    }
    distinct.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
}
