//! Decides whether a certificate that the peer ports accept proves that its holder is a member. The
//! autopilot asks before it admits an unknown member.

use std::path::Path;

use kelson_base::config::tls::TlsConfig;
use kelson_base::small_file;

use super::anchors;
use super::x509::Certificate;

/// Returns true if the peer ports require a name, or their CAs are provably unrelated to those of
/// the client ports. Blocks, because the CA files may have been rotated.
pub(crate) fn peer_trust_excludes_clients(peer: &TlsConfig, client: &TlsConfig) -> bool {
    let Some(peer_file) = &peer.trusted_ca_file else { return false };
    let requires_name = !peer.allowed_cns.is_empty() || !peer.allowed_hostnames.is_empty();
    let Some(client_file) = client.trusted_ca_file.as_ref().filter(|_| !requires_name) else { return true };
    match (read(peer_file), read(client_file)) {
        (Ok(peers), Ok(clients)) => peers.iter().all(|peer| clients.iter().all(|client| are_unrelated(peer, client))),
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(error, "cannot compare the peer CA with the client CA");
            false
        }
    }
}

fn read(path: &Path) -> Result<Vec<Certificate>, String> {
    let parsed = small_file::read(path).map_err(|error| error.to_string()).and_then(|file| anchors::parse(path, &file));
    parsed.map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns true for two different roots, or two intermediates of one issuer. In any other pair, one
/// may descend from the other through a certificate that is in neither file.
fn are_unrelated(one: &Certificate, other: &Certificate) -> bool {
    let is_root = |certificate: &Certificate| certificate.verify_signature(&certificate.key).is_ok();
    let are_siblings = one.issuer == other.issuer && one.issuer != one.subject && other.issuer != other.subject;
    one.key != other.key && (is_root(one) && is_root(other) || are_siblings)
}
