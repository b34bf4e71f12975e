//! A login that was verified when a long-running call began. It stands in for the token, which may
//! expire during the call. Permissions are still checked against the current roles.

use std::sync::Arc;

use kelson_store::state::auth::Auth;

use super::claims::UserClaims;

/// The event that ends a verified login. Disabling authentication always does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ValidUntil {
    /// A password change, or the deletion of the user. For acquiring a lock or creating a watch.
    PasswordChange,
    /// The deletion of the user. For streams that already deliver events.
    UserDeletion,
}

/// The user whose token was valid when the call began.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct VerifiedLogin {
    user: Arc<str>,
    /// The auth revision of the login.
    login: u64,
}

impl VerifiedLogin {
    /// Returns `None` without a token, and for a JWT of an old auth revision.
    pub(crate) fn new(claims: &UserClaims, auth: &Auth) -> Option<Self> {
        let login = claims.login_revision.filter(|_| claims.revision >= auth.revision())?;
        Some(Self { user: claims.user.clone(), login })
    }

    /// Returns the user at the current auth revision, unless the login has ended.
    pub(crate) fn claims(&self, auth: &Auth, until: ValidUntil) -> Option<UserClaims> {
        let is_valid = match until {
            ValidUntil::PasswordChange => auth.is_login_valid(&self.user, self.login),
            ValidUntil::UserDeletion => auth.is_same_account(&self.user, self.login),
        };
        is_valid.then(|| UserClaims { user: self.user.clone(), revision: auth.revision(), login_revision: None })
    }
}
