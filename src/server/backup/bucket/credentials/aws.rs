//! Credential selection for `s3://`.

use std::path::PathBuf;

use kelson_base::small_file;

use super::Source::{self, Supported, Unsupported};
use super::{Environment, Identity, check_header_values, check_urls, select};

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const ROLE: &str = "AWS_ROLE_ARN";
const WEB_TOKEN: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const ADVICE: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use a web identity, container or instance role";

const SOURCES: &[Source] = &[
    Supported { name: "access key", selected_by: &[KEY_ID, SECRET, SESSION_TOKEN], requires: &[KEY_ID, SECRET] },
    Unsupported(&["AWS_ACCESS_KEY", "AWS_SECRET_KEY", "AWS_SECURITY_TOKEN", "AWS_PROFILE", "AWS_DEFAULT_PROFILE"]),
    Supported { name: "web identity", selected_by: &[WEB_TOKEN, ROLE], requires: &[WEB_TOKEN, ROLE] },
    Supported { name: "ECS task role", selected_by: &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"], requires: &[] },
    Unsupported(&["AWS_CONTAINER_AUTHORIZATION_TOKEN"]),
    Supported { name: "EKS Pod Identity", selected_by: POD_IDENTITY, requires: POD_IDENTITY },
];
const POD_IDENTITY: &[&str] = &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];

/// Settings with which a profile chooses an identity.
const PROFILE_IDENTITIES: [&str; 6] =
    ["aws_access_key_id", "role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"];

/// Selects the identity, and translates AWS's variable names to those of `object_store`.
///
/// # Errors
/// Names the variable or file that is unsupported, incomplete or malformed.
pub(crate) fn resolve(env: &mut Environment) -> Result<Identity, String> {
    env.alias(SESSION_TOKEN, &["AWS_TOKEN"])?;
    env.alias("AWS_METADATA_ENDPOINT", &["AWS_EC2_METADATA_SERVICE_ENDPOINT"])?;
    check_header_values(env, &[KEY_ID, SECRET, SESSION_TOKEN, "AWS_REGION", "AWS_DEFAULT_REGION"])?;
    check_urls(env, &["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"])?;
    check_urls(
        env,
        &["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT", "AWS_CONTAINER_CREDENTIALS_FULL_URI"],
    )?;
    if env.is_on("AWS_SKIP_SIGNATURE") {
        return Ok("anonymous".into());
    }
    if env.has(ROLE) && !env.has(WEB_TOKEN) {
        return Err(format!("{ROLE} is supported only with {WEB_TOKEN}: unset it and {ADVICE}"));
    }
    let selected = select(env, SOURCES, ADVICE)?;
    // AWS's tools prefer the default profile to container and instance roles.
    if !env.has(KEY_ID) && !env.has(WEB_TOKEN) {
        reject_default_profile(env, "AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")?;
        reject_default_profile(env, "AWS_CONFIG_FILE", ".aws/config")?;
    }
    if selected.is_none() && env.is_on("AWS_EC2_METADATA_DISABLED") {
        return Err(format!(
            "no credentials are set, and AWS_EC2_METADATA_DISABLED forbids the instance role: set {KEY_ID} and {SECRET}"
        ));
    }
    Ok(selected.unwrap_or_else(|| "instance role".into()))
}

fn reject_default_profile(env: &Environment, variable: &str, below_home: &str) -> Result<(), String> {
    let default = || env.get("HOME").map(|home| PathBuf::from(home).join(below_home));
    let Some(path) = env.get(variable).map(PathBuf::from).or_else(default) else { return Ok(()) };
    let bytes = match small_file::read(&path) {
        Ok(bytes) => bytes,
        // A service often has no home directory, or no access to it.
        Err(_) if !env.has(variable) && !path.exists() => return Ok(()),
        Err(error) => return Err(format!("{variable}: cannot read {}: {error}", path.display())),
    };
    let mut is_default = false;
    for line in kelson_base::config::text::decode_lines(&bytes).to_ascii_lowercase().lines().map(str::trim) {
        let setting = line.split(['=', ':']).next().unwrap_or_default().trim();
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_default = section.trim().trim_start_matches("profile ").trim() == "default";
        } else if is_default && PROFILE_IDENTITIES.contains(&setting) {
            return Err(format!(
                "the default profile in {} sets {setting}, but profiles are not supported: set {KEY_ID} and {SECRET}, \
                 or set {variable}=/dev/null to use the container or instance role",
                path.display()
            ));
        }
    }
    Ok(())
}
