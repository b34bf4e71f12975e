//! A login that was verified when a long-running call began. It stands in for the token, which may
//! expire during the call. Permissions are still checked against the current roles.

use std::sync::Arc;

use super::claims::Found;
use crate::state::auth::Auth;

/// The event that ends a verified login. Disabling authentication always does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Until {
    /// A password change, or the deletion of the user. For acquiring a lock or creating a watch.
    PasswordChange,
    /// The deletion of the user. For streams that already deliver events.
    UserDeletion,
}

/// The owner of a token that was valid.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Verified {
    user: Arc<str>,
    /// The auth revision of the login.
    login: u64,
}

impl Verified {
    /// Returns `None` without a token, and for a JWT of an old auth revision.
    pub fn new(found: &Found, auth: &Auth) -> Option<Self> {
        let login = found.login.filter(|_| found.revision >= auth.revision())?;
        Some(Self { user: found.user.clone(), login })
    }

    /// Returns the user at the current auth revision, unless the login has ended.
    pub fn find(&self, auth: &Auth, until: Until) -> Option<Found> {
        let is_valid = match until {
            Until::PasswordChange => auth.holds(&self.user, self.login),
            Until::UserDeletion => auth.is_same_account(&self.user, self.login),
        };
        is_valid.then(|| Found { user: self.user.clone(), revision: auth.revision(), login: None })
    }
}
