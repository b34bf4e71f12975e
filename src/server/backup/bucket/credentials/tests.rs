//! Credential selection on made-up environments. No store is built, so nothing is contacted.

use super::*;

type Resolve = fn(&mut Environment) -> Result<Identity, String>;

fn environment(line: &str) -> Environment {
    line.split(' ').filter_map(|variable| variable.split_once('=')).collect()
}

/// Each case is an environment with either the selected source or a part of the error.
fn check(resolve: Resolve, cases: &[(&str, Result<&str, &str>)]) {
    for (line, expected) in cases {
        match (resolve(&mut environment(line)), expected) {
            (Ok(identity), Ok(source)) => assert_eq!(identity.source, *source, "{line}"),
            (Err(error), Err(part)) => assert!(error.contains(part) && !error.contains("hunter2"), "{line}: {error}"),
            (found, _) => panic!("{line}: {found:?}"),
        }
    }
}

#[test]
fn aws_settings_are_used_or_rejected_by_name() {
    let keys = |more| format!("AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=hunter2 {more}");
    check(
        aws::resolve,
        &[
            ("", Ok("instance role")),
            (&keys(""), Ok("access key")),
            ("AWS_ROLE_ARN=r AWS_WEB_IDENTITY_TOKEN_FILE=f AWS_ACCESS_KEY_ID=", Ok("web identity")),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/x", Ok("ECS task role")),
            ("AWS_SKIP_SIGNATURE=true AWS_PROFILE=p", Ok("anonymous")),
            ("AWS_PROFILE=p", Err("AWS_PROFILE is not supported")),
            (&keys("AWS_ROLE_ARN=r"), Err("AWS_ROLE_ARN")),
            ("AWS_WEB_IDENTITY_TOKEN_FILE=f", Err("AWS_ROLE_ARN is not")),
            ("AWS_SESSION_TOKEN=hunter2", Err("AWS_ACCESS_KEY_ID is not")),
            ("AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=", Err("AWS_ACCESS_KEY_ID is empty")),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI=http://localhost", Err("AUTHORIZATION_TOKEN_FILE is not")),
            ("AWS_EC2_METADATA_DISABLED=true", Err("AWS_EC2_METADATA_DISABLED")),
            (&keys("AWS_SESSION_TOKEN=hunter2\n"), Err("AWS_SESSION_TOKEN contains a line break")),
            (&keys("AWS_ENDPOINT_URL=localhost:9000"), Err("AWS_ENDPOINT_URL: \"localhost:9000\"")),
        ],
    );
    assert_eq!(aws::resolve(&mut environment(&keys("AWS_PROFILE=p"))).unwrap().overridden, ["AWS_PROFILE"]);
}

#[test]
fn a_default_aws_profile_is_not_replaced_by_the_instance_role() {
    let home = tempfile::tempdir().unwrap();
    let (dir, line) = (home.path().join(".aws"), format!("HOME={}", home.path().display()));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("config"), "[default]\nregion = x\n[profile other]\nrole_arn = r\n").unwrap();
    check(aws::resolve, &[(&line, Ok("instance role"))]);
    std::fs::write(dir.join("credentials"), "[default] # mine\r\nAWS_ACCESS_KEY_ID=hunter2\r\n").unwrap();
    check(
        aws::resolve,
        &[
            (&line, Err(".aws/credentials sets aws_access_key_id")),
            (&format!("{line} AWS_SHARED_CREDENTIALS_FILE=/dev/null"), Ok("instance role")),
            (&format!("{line} AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b"), Ok("access key")),
            (&format!("AWS_CONFIG_FILE={}/missing", dir.display()), Err("AWS_CONFIG_FILE: cannot read")),
        ],
    );
}

#[test]
fn azure_settings_are_used_or_rejected_by_name() {
    check(
        azure::resolve,
        &[
            ("AZURE_CLIENT_ID=c", Ok("managed identity")),
            ("AZURE_STORAGE_ACCOUNT=a AZURE_STORAGE_KEY=k", Ok("account key")),
            ("AZURE_STORAGE_ACCOUNT_NAME=a AZURE_STORAGE_ACCOUNT_KEY=k AZURE_STORAGE_KEY=other", Ok("account key")),
            ("AZURE_STORAGE_CLIENT_ID=c AZURE_AUTHORITY_ID=t AZURE_CLIENT_SECRET=s", Ok("client secret")),
            (
                "AZURE_STORAGE_CONNECTION_STRING=BlobEndpoint=https://a.test;SharedAccessSignature=sig=x",
                Ok("SAS token"),
            ),
            ("AZURE_STORAGE_CONNECTION_STRING=UseDevelopmentStorage=true", Ok("emulator")),
            ("AZURE_STORAGE_CONNECTION_STRING=hunter2", Err("expected the form")),
            ("AZURE_STORAGE_CONNECTION_STRING=AccountName=a", Err("neither AccountKey")),
            ("AZURE_STORAGE_ACCOUNT=a AZURE_STORAGE_ACCOUNT_NAME=b", Err("conflicts")),
            ("AZURE_CLIENT_ID=c AZURE_CLIENT_SECRET=hunter2", Err("AZURE_TENANT_ID is not")),
            ("AZURE_CLIENT_CERTIFICATE_PATH=f", Err("AZURE_CLIENT_CERTIFICATE_PATH is not supported")),
            ("AZURE_STORAGE_KEY=", Err("AZURE_STORAGE_KEY is empty")),
        ],
    );
    let mut env = environment("AZURE_STORAGE_CONNECTION_STRING=AccountName=a;accountkey=aw==;EndpointSuffix=test;");
    azure::resolve(&mut env).unwrap();
    let found = ["ACCOUNT_NAME", "ACCOUNT_KEY", "ENDPOINT"].map(|name| env.get(&format!("AZURE_STORAGE_{name}")));
    assert_eq!(found, ["a", "aw==", "https://a.blob.test"].map(Some));
}

#[test]
fn google_settings_are_used_or_rejected_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = |kind: &str| {
        std::fs::write(dir.path().join(kind), format!(r#"{{"type":"{kind}","secret":"hunter2"}}"#)).unwrap();
        format!("GOOGLE_APPLICATION_CREDENTIALS={}/{kind}", dir.path().display())
    };
    check(
        google::resolve,
        &[
            ("", Ok("attached service account")),
            ("SERVICE_ACCOUNT=f", Ok("service account key")),
            (&file("service_account"), Ok("application default credentials")),
            (&file("external_account"), Err("has the type \"external_account\"")),
            ("GOOGLE_OAUTH_ACCESS_TOKEN=hunter2", Err("GOOGLE_OAUTH_ACCESS_TOKEN is not supported")),
            (
                "GOOGLE_SERVICE_ACCOUNT=f GOOGLE_IMPERSONATE_SERVICE_ACCOUNT=a",
                Err("GOOGLE_IMPERSONATE_SERVICE_ACCOUNT"),
            ),
        ],
    );
}
