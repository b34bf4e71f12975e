//! The status page, for `--enable-ui`: files for a browser, which then asks the other pages and the JSON gateway as any
//! client does, so that they hold no data and need no rules of their own. `kelson dev` serves them, too.

use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};
use sha2::{Digest, Sha256};

use super::response::{self, HttpResponse, Query};
use crate::metrics::History;

const STYLE: &str = include_str!("ui.css");

/// The scripts, which a browser fetches when it has shown something.
const SCRIPTS: [(&str, &str); 7] = [
    ("/ui/ui.js", include_str!("ui.js")),
    ("/ui/ask.js", include_str!("ask.js")),
    ("/ui/status.js", include_str!("status.js")),
    ("/ui/keys.js", include_str!("keys.js")),
    ("/ui/faults.js", include_str!("faults.js")),
    ("/ui/plots.js", include_str!("plots.js")),
    ("/ui/values.js", include_str!("values.js")),
];

/// For systems whose own font is none to look at; its license is beside it.
const FONT: &[u8] = include_bytes!("inter.woff2");

/// The files of the page.
pub struct Ui {
    /// With its style in it, so that a browser can show something when it has this.
    index: String,
    /// Nothing but our own files runs; any member may be asked, wherever it is.
    policy: HeaderValue,
}

impl Ui {
    /// With buttons for faults, if `control` is where `kelson dev` takes them.
    pub fn new(control_url: Option<&str>) -> Self {
        let hash = BASE64_STANDARD.encode(Sha256::digest(STYLE));
        let policy = format!(
            "default-src 'none'; script-src 'self'; style-src 'sha256-{hash}'; font-src 'self'; img-src data:; connect-src *; base-uri 'none'; \
             form-action 'none'; frame-ancestors 'none'"
        );
        let index = include_str!("index.html").replace("/* ui.css */", STYLE).replace(
            "name=\"control\" content=\"\"",
            &format!("name=\"control\" content=\"{}\"", control_url.unwrap_or_default()),
        );
        Self { index, policy: HeaderValue::try_from(policy).expect("the policy is ASCII") }
    }

    /// A file; `None` if there is none.
    pub fn asset(&self, path: &str) -> Option<HttpResponse> {
        let mut response = match SCRIPTS.iter().find(|(name, _)| *name == path) {
            Some((_, script)) => response::typed(*script, "text/javascript; charset=utf-8"),
            None if path == "/ui/inter.woff2" => response::typed(FONT, "font/woff2"),
            None if ["/ui", "/ui/"].contains(&path) => response::typed(self.index.clone(), "text/html; charset=utf-8"),
            None => return None,
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, self.policy.clone());
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        // After an upgrade the page is the new one.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        Some(response::no_sniff(response))
    }

    /// A file of the page, or what the member did in the last hour (`/ui/history`, with `?after=UNIX_SECONDS` only what is newer).
    pub(super) fn handle(&self, path: &str, query: &Query, history: &History) -> HttpResponse {
        if path == "/ui/history" {
            let after = query.values("after").next().and_then(|after| after.parse().ok());
            return response::json(history.json_after(after.unwrap_or(0)), "application/json; charset=utf-8");
        }
        self.asset(path).unwrap_or_else(response::not_found)
    }
}

/// Whether a path is the page's.
pub(super) fn is_ui_path(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}
