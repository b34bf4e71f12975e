//! In place of profiles where they are left out.

use http::StatusCode;

use super::response::{self, Page, Query};

/// Where the pages would be.
pub const PATH: &str = "/debug/pprof";

/// Says that there are none.
pub async fn handle(_: &str, _: &Query) -> Page {
    response::error(StatusCode::NOT_FOUND, &crate::config::missing_feature("profiles"))
}
