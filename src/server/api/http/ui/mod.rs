//! Static assets of the status page, served with `--enable-ui` and by `kelson dev`.
//!
//! The page calls the HTTP endpoints and the JSON gateway like any other client, so the assets
//! contain no data and need no access control.

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};
use kelson_base::config::Config;
use kelson_base::metrics::History;

use super::response::{self, HttpResponse, Query};

const STYLE: &str = include_str!("ui.css");

/// Scripts, loaded after the first paint.
const SCRIPTS: [(&str, &str); 11] = [
    ("/ui/ui.js", include_str!("ui.js")),
    ("/ui/ask.js", include_str!("ask.js")),
    ("/ui/status.js", include_str!("status.js")),
    ("/ui/keys.js", include_str!("keys.js")),
    ("/ui/faults.js", include_str!("faults.js")),
    ("/ui/plots.js", include_str!("plots.js")),
    ("/ui/values.js", include_str!("values.js")),
    ("/ui/detail.js", include_str!("detail.js")),
    ("/ui/overview.js", include_str!("overview.js")),
    ("/ui/replay.js", include_str!("replay.js")),
    ("/ui/undo.js", include_str!("undo.js")),
];

/// Fallback for systems without a suitable UI font. Its license is in the same directory.
const FONT: &[u8] = include_bytes!("inter.woff2");

/// The status page's assets.
pub struct Ui {
    /// `index.html` with the stylesheet inlined, so that it renders after one request.
    index: String,
    /// Content Security Policy: runs only these scripts, but may connect to members on any host.
    policy: HeaderValue,
}

impl Ui {
    /// Prepares the assets. `control_url` is the fault injection API of `kelson dev`; it enables
    /// the fault buttons.
    pub fn new(control_url: Option<&str>) -> Self {
        let hash = BASE64_STANDARD.encode(digest(&SHA256, STYLE.as_bytes()));
        let policy = format!(
            "default-src 'none'; script-src 'self'; style-src 'sha256-{hash}'; font-src 'self'; img-src data:; \
             connect-src *; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        );
        let index = include_str!("index.html").replace("/* ui.css */", STYLE).replace(
            "name=\"control\" content=\"\"",
            &format!("name=\"control\" content=\"{}\"", control_url.unwrap_or_default()),
        );
        Self { index, policy: HeaderValue::try_from(policy).expect("the policy is ASCII") }
    }

    /// Tells a page on a metrics port the scheme and port of the client listener, which it proposes.
    pub(super) fn with_client_port(mut self, config: &Config) -> Self {
        let mut urls = config.listen_client_http_urls.iter().chain(&config.listen_client_urls);
        if let Some((scheme, port)) = urls.find_map(|url| Some((url.scheme().name(), url.port()?))) {
            self.index = self.index.replace("content=\"http 2379\"", &format!("content=\"{scheme} {port}\""));
        }
        self
    }

    /// Returns the asset at `path`, if there is one.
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
        // Make browsers pick up new assets after an upgrade.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        Some(response::no_sniff(response))
    }

    /// Serves an asset or `/ui/history`, the last hour of metrics. `?after=UNIX_SECONDS` returns
    /// only newer samples.
    pub(super) fn handle(&self, path: &str, query: &Query, history: &History) -> HttpResponse {
        if path == "/ui/history" {
            let after = query.values("after").next().and_then(|after| after.parse().ok());
            return response::json(history.json_after(after.unwrap_or(0)), "application/json; charset=utf-8");
        }
        self.asset(path).unwrap_or_else(response::not_found)
    }
}

/// Returns true if `path` belongs to the status page.
pub(super) fn is_ui_path(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}
