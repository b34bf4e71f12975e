//! In place of signed tokens where they are left out: members remember theirs.

use std::convert::Infallible;

use super::claims::Found;
use crate::base::clock::Clock;
use crate::config::{self, Config, JwtOptions};

/// Nobody signs.
#[derive(Debug, thiserror::Error)]
#[error("{}", config::missing_feature("signed tokens (--auth-token jwt)"))]
pub struct Error;

/// There is none.
pub struct Jwt(Infallible);

impl Jwt {
    /// Refuses.
    ///
    /// # Errors
    /// Always.
    pub fn open(_: &JwtOptions, _: &Config, _: Clock) -> Result<Self, Error> {
        Err(Error)
    }

    /// Never called.
    pub fn sign(&self, _: &str, _: u64) -> Option<String> {
        match self.0 {}
    }

    /// Never called.
    pub fn validate(&self, _: &str) -> Option<Found> {
        match self.0 {}
    }
}
