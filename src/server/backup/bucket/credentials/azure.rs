//! Credential selection for `az://`.

use std::collections::BTreeMap;

use reqwest::Url;

use super::Source::{self, Supported, Unsupported};
use super::{Environment, Identity, check_header_values, check_urls, select};

const ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
const KEY: &str = "AZURE_STORAGE_ACCOUNT_KEY";
const SAS: &str = "AZURE_STORAGE_SAS_TOKEN";
const ENDPOINT: &str = "AZURE_STORAGE_ENDPOINT";
const EMULATOR: &str = "AZURE_STORAGE_USE_EMULATOR";
const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";
const CLIENT: &str = "AZURE_CLIENT_ID";
const TENANT: &str = "AZURE_TENANT_ID";
const ADVICE: &str =
    "set AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN or AZURE_CLIENT_SECRET, or use a workload or managed identity";

const SOURCES: &[Source] = &[
    Supported {
        name: "Fabric session",
        selected_by: &["AZURE_FABRIC_SESSION_TOKEN"],
        requires: &["AZURE_FABRIC_TOKEN_SERVICE_URL", "AZURE_FABRIC_WORKLOAD_HOST", "AZURE_FABRIC_CLUSTER_IDENTIFIER"],
    },
    Supported { name: "bearer token", selected_by: &["AZURE_STORAGE_TOKEN"], requires: &[] },
    Supported { name: "account key", selected_by: &[KEY, "AZURE_STORAGE_KEY"], requires: &[] },
    Supported { name: "workload identity", selected_by: &["AZURE_FEDERATED_TOKEN_FILE"], requires: &[CLIENT, TENANT] },
    Supported { name: "client secret", selected_by: &["AZURE_CLIENT_SECRET"], requires: &[CLIENT, TENANT] },
    Supported { name: "SAS token", selected_by: &[SAS], requires: &[] },
    Unsupported(&["AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_USERNAME", "AZURE_PASSWORD"]),
];

/// Selects the identity, and translates the Azure CLI's variables to those of `object_store`.
///
/// # Errors
/// Names the variable that is unsupported, incomplete or malformed.
pub(crate) fn resolve(env: &mut Environment) -> Result<Identity, String> {
    env.alias(KEY, &["AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY"])?;
    env.alias(SAS, &["AZURE_STORAGE_SAS_KEY"])?;
    env.alias(ENDPOINT, &["AZURE_ENDPOINT"])?;
    env.alias(CLIENT, &["AZURE_STORAGE_CLIENT_ID"])?;
    env.alias("AZURE_CLIENT_SECRET", &["AZURE_STORAGE_CLIENT_SECRET"])?;
    env.alias(TENANT, &["AZURE_STORAGE_TENANT_ID", "AZURE_STORAGE_AUTHORITY_ID", "AZURE_AUTHORITY_ID"])?;
    env.alias("AZURE_MSI_ENDPOINT", &["IDENTITY_ENDPOINT", "AZURE_IDENTITY_ENDPOINT"])?;
    let mut overridden = Vec::new();
    if env.has(ACCOUNT) && env.has(KEY) {
        // The CLI's variables may describe another account, and must not be mixed with this one.
        let cli = ["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_KEY", "AZURE_STORAGE_SERVICE_ENDPOINT", CONNECTION_STRING];
        overridden.extend(cli.into_iter().filter(|name| env.has(name)));
    } else {
        expand_connection_string(env)?;
        env.alias(ACCOUNT, &["AZURE_STORAGE_ACCOUNT"])?;
        env.alias(KEY, &["AZURE_STORAGE_KEY"])?;
        env.alias(ENDPOINT, &["AZURE_STORAGE_SERVICE_ENDPOINT"])?;
    }
    check_header_values(env, &[ACCOUNT, "AZURE_STORAGE_TOKEN"])?;
    check_urls(env, &[ENDPOINT, "AZURE_MSI_ENDPOINT"])?;
    let mut identity = identity(env)?;
    identity.overridden.extend(overridden);
    Ok(identity)
}

fn identity(env: &Environment) -> Result<Identity, String> {
    if env.is_on("AZURE_SKIP_SIGNATURE") {
        return Ok("anonymous".into());
    }
    if env.is_on(EMULATOR) {
        return Ok("emulator".into());
    }
    // With an explicit type, `object_store` reports missing settings itself.
    if env.get("AZURE_CREDENTIAL_TYPE").is_some_and(|kind| kind != "auto") {
        return Ok("AZURE_CREDENTIAL_TYPE".into());
    }
    if let Some(identity) = select(env, SOURCES, ADVICE)? {
        return Ok(identity);
    }
    if env.is_on("AZURE_USE_AZURE_CLI") {
        return Ok("Azure CLI".into());
    }
    if env.is_blank(CONNECTION_STRING) {
        return Err(format!(
            "{CONNECTION_STRING} is empty: give it a value, or unset it to use the machine's identity"
        ));
    }
    if !env.has("AZURE_MSI_ENDPOINT") {
        select(env, &[Unsupported(&["MSI_ENDPOINT", "AZURE_STORAGE_AUTH_MODE"])], ADVICE)?;
    }
    Ok("managed identity".into())
}

/// Turns `Name=value;Name=value` into variables. Errors never quote it, because it holds a secret.
fn expand_connection_string(env: &mut Environment) -> Result<(), String> {
    let Some(text) = env.get(CONNECTION_STRING).map(str::to_owned) else { return Ok(()) };
    let mut fields = BTreeMap::new();
    for field in text.split(';').filter(|field| !field.trim().is_empty()) {
        let malformed = || format!("{CONNECTION_STRING}: expected the form AccountName=NAME;AccountKey=KEY");
        let (name, value) = field.split_once('=').ok_or_else(malformed)?;
        fields.insert(name.trim().to_ascii_lowercase(), value.trim());
    }
    let field = |name: &str| fields.get(name).copied().filter(|value| !value.is_empty());
    if field("usedevelopmentstorage").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return env.derive(EMULATOR, "true", CONNECTION_STRING);
    }
    match (field("accountkey"), field("sharedaccesssignature")) {
        (Some(key), _) => env.derive(KEY, key, CONNECTION_STRING)?,
        (None, Some(sas)) => env.derive(SAS, sas, CONNECTION_STRING)?,
        (None, None) => return Err(format!("{CONNECTION_STRING} has neither AccountKey nor SharedAccessSignature")),
    }
    let url = field("blobendpoint").and_then(|endpoint| Url::parse(endpoint).ok());
    let account = field("accountname").or_else(|| url.as_ref()?.host_str()?.split('.').next());
    let account =
        account.ok_or_else(|| format!("{CONNECTION_STRING} has neither AccountName nor a valid BlobEndpoint"))?;
    env.derive(ACCOUNT, account, CONNECTION_STRING)?;
    match field("blobendpoint") {
        Some(endpoint) => env.derive(ENDPOINT, endpoint, CONNECTION_STRING),
        None if env.has(ENDPOINT) || env.has("AZURE_STORAGE_SERVICE_ENDPOINT") => Ok(()),
        None => {
            let scheme = field("defaultendpointsprotocol").unwrap_or("https");
            let suffix = field("endpointsuffix").unwrap_or("core.windows.net");
            env.derive(ENDPOINT, &format!("{scheme}://{account}.blob.{suffix}"), CONNECTION_STRING)
        }
    }
}
