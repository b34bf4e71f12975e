//! What a token says.

use std::sync::Arc;

/// Whose a token is.
#[derive(Clone, Debug)]
pub struct UserClaims {
    /// The user.
    pub user: Arc<str>,
    /// The revision of users and roles by which he acts.
    pub revision: u64,
    /// The one by which he logged in; `None` without a login.
    pub login_revision: Option<u64>,
}
