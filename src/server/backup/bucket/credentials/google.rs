//! Credential selection for `gs://`.

use std::path::Path;

use kelson_base::small_file;

use super::Source::{self, Supported, Unsupported};
use super::{Environment, Identity, check_header_values, check_urls, select};

const FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
const SERVICE_ACCOUNT: &str = "GOOGLE_SERVICE_ACCOUNT";
const DEFAULT_CREDENTIALS: &str = "application default credentials";
const ADVICE: &str = "set GOOGLE_APPLICATION_CREDENTIALS to a service account key, or use the attached service account";

const SOURCES: &[Source] = &[
    Supported { name: "bearer token", selected_by: &["GOOGLE_BEARER_TOKEN"], requires: &[] },
    Unsupported(&["GOOGLE_IMPERSONATE_SERVICE_ACCOUNT", "CLOUDSDK_AUTH_IMPERSONATE_SERVICE_ACCOUNT"]),
    Supported {
        name: "service account key",
        selected_by: &[SERVICE_ACCOUNT, "GOOGLE_SERVICE_ACCOUNT_KEY"],
        requires: &[],
    },
    Supported { name: DEFAULT_CREDENTIALS, selected_by: &[FILE], requires: &[] },
    Unsupported(&[
        "CLOUDSDK_AUTH_ACCESS_TOKEN",
        "CLOUDSDK_AUTH_ACCESS_TOKEN_FILE",
        "CLOUDSDK_AUTH_CREDENTIAL_FILE_OVERRIDE",
        "CLOUDSDK_CONFIG",
        "GOOGLE_CREDENTIALS",
        "GOOGLE_OAUTH_ACCESS_TOKEN",
        "STORAGE_EMULATOR_HOST",
    ]),
];

/// Selects the identity.
///
/// # Errors
/// Names the variable or file that is unsupported or malformed.
pub(crate) fn resolve(env: &mut Environment) -> Result<Identity, String> {
    env.alias(SERVICE_ACCOUNT, &["GOOGLE_SERVICE_ACCOUNT_PATH"])?;
    if !env.has(SERVICE_ACCOUNT) {
        env.alias(SERVICE_ACCOUNT, &["SERVICE_ACCOUNT"])?;
    }
    check_header_values(env, &["GOOGLE_BEARER_TOKEN"])?;
    check_urls(env, &["GOOGLE_BASE_URL"])?;
    if env.is_on("GOOGLE_SKIP_SIGNATURE") {
        return Ok("anonymous".into());
    }
    if let Some(identity) = select(env, SOURCES, ADVICE)? {
        if let Some(path) = env.get(FILE).filter(|_| identity.source == DEFAULT_CREDENTIALS) {
            check_file(Path::new(path)).map_err(|reason| format!("{FILE}: {reason}"))?;
        }
        return Ok(identity);
    }
    let path = env.get("HOME").map(|home| Path::new(home).join(".config/gcloud/application_default_credentials.json"));
    match path.filter(|path| path.exists()) {
        Some(path) => check_file(&path).map(|()| DEFAULT_CREDENTIALS.into()),
        None => Ok("attached service account".into()),
    }
}

fn check_file(path: &Path) -> Result<(), String> {
    let name = path.display();
    let bytes = small_file::read(path).map_err(|error| format!("cannot read {name}: {error}"))?;
    if encoding_rs::Encoding::for_bom(&bytes).is_some() {
        return Err(format!("{name} starts with a byte order mark: save it as UTF-8 without one"));
    }
    let file: serde_json::Value =
        serde_json::from_slice(&bytes).map_err(|error| format!("{name} is not JSON: {error}"))?;
    match file["type"].as_str().unwrap_or_default() {
        "service_account" | "authorized_user" => Ok(()),
        other => Err(format!("{name} has the type {other:?}; only service_account and authorized_user are supported")),
    }
}
