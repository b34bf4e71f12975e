//! The identity that a valid token or certificate establishes. Shared by the token providers.

use std::sync::Arc;

/// An authenticated user.
#[derive(Clone, Debug)]
pub struct UserClaims {
    /// The user name.
    pub user: Arc<str>,
    /// The auth revision at which the user's requests are checked.
    pub revision: u64,
    /// The auth revision at login; `None` for certificate authentication.
    pub(crate) login_revision: Option<u64>,
}
