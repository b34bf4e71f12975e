//! Computes cluster and member IDs with etcd's algorithm, so that IDs known to tools and operators
//! stay valid after a migration.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{Config, Url};

/// Computes a member ID: the first eight bytes of the SHA-1 of the sorted, concatenated peer URLs
/// followed by the cluster token.
///
/// `added_unix_seconds` is set for a member that is added at runtime, so that a replacement with
/// the same URLs gets a different ID.
pub fn member_id(peer_urls: &[Url], token: &str, added_unix_seconds: Option<i64>) -> u64 {
    let mut urls: Vec<_> = peer_urls.iter().map(ToString::to_string).collect();
    urls.sort();
    let mut text = urls.concat() + token;
    if let Some(seconds) = added_unix_seconds {
        text += &seconds.to_string();
    }
    truncated_sha1(text.as_bytes())
}

/// Computes a cluster ID: the first eight bytes of the SHA-1 of the initial members' sorted IDs.
pub fn cluster_id(member_ids: &[u64]) -> u64 {
    let mut ids = member_ids.to_vec();
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
    truncated_sha1(&bytes)
}

impl Config {
    /// Returns the ID that this member gets when it bootstraps a new cluster.
    pub fn member_id(&self) -> u64 {
        let urls = self.initial_cluster.get(&self.name).unwrap_or(&self.initial_advertise_peer_urls);
        member_id(urls, &self.initial_cluster_token, None)
    }

    /// Returns the ID of the cluster that `initial_cluster` describes.
    pub fn cluster_id(&self) -> u64 {
        let ids: Vec<_> =
            self.initial_cluster.values().map(|urls| member_id(urls, &self.initial_cluster_token, None)).collect();
        cluster_id(&ids)
    }
}

fn truncated_sha1(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("the slice is 8 bytes long"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ids_match_etcd() {
        let config = Config::default();
        assert_eq!(format!("{:x}", config.member_id()), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", config.cluster_id()), "cdf818194e3a8c32");
    }

    #[test]
    fn member_id_depends_on_join_time_and_token() {
        let urls = [Url::parse("http://localhost:2380").unwrap()];
        let first = member_id(&urls, "etcd-cluster", None);
        assert_ne!(first, member_id(&urls, "etcd-cluster", Some(1_700_000_000)));
        assert_ne!(first, member_id(&urls, "another", None));
    }

    #[test]
    fn ids_are_independent_of_input_order() {
        let urls = ["http://10.0.0.1:2380", "http://10.0.0.2:2380"].map(|text| Url::parse(text).unwrap());
        let reversed = [urls[1].clone(), urls[0].clone()];
        assert_eq!(member_id(&urls, "t", None), member_id(&reversed, "t", None));
        assert_eq!(cluster_id(&[1, 2, 3]), cluster_id(&[3, 1, 2]));
    }
}
