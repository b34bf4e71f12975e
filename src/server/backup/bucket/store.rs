//! Builds the `object_store` client for a URL.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::tls::BucketTrust;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::connector::Connector;
use super::credentials::{Identity, aws, azure, google};
use super::environment::Environment;
use super::error::describe;

/// Retries of one request. They are few, because the backup uploader retries as well.
const RETRIES: usize = 3;

/// An object store that can be listed page by page and written part by part.
pub(crate) trait Store: ObjectStore + PaginatedListStore + MultipartStore {}
impl<T: ObjectStore + PaginatedListStore + MultipartStore> Store for T {}

/// Builds a client without contacting the store.
///
/// # Errors
/// If the URL or a variable is invalid.
pub(crate) fn build(scheme: &str, url: &str, mut env: Environment) -> Result<(Arc<dyn Store>, Identity), String> {
    // A time limit would deny retries to exactly those transfers that are slow.
    let retry = RetryConfig { max_retries: RETRIES, retry_timeout: Duration::MAX, ..RetryConfig::default() };
    // Plain HTTP is used only if the operator configures an `http://` endpoint.
    let options = ClientOptions::new().with_allow_http(true);
    let failed = |error: object_store::Error| describe(&error);
    match scheme {
        "s3" => {
            env.check_characters("AWS_")?;
            let identity = aws::resolve(&mut env)?;
            let connector = Connector::new(&env, "AWS_", &BucketTrust::AWS)?;
            let signer = connector.signer.clone();
            let builder = env
                .settings("AWS_")
                .fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value));
            let builder = builder.with_url(url).with_client_options(options).with_retry(retry);
            // Not every S3-compatible server implements bulk deletes.
            let store =
                builder.with_disable_bulk_delete(true).with_http_connector(connector).build().map_err(failed)?;
            signer.attach(store.credentials());
            Ok((Arc::new(store), identity))
        }
        "gs" => {
            env.check_characters("GOOGLE_")?;
            let identity = google::resolve(&mut env)?;
            let connector = Connector::new(&env, "GOOGLE_", &BucketTrust::GOOGLE)?;
            let builder = env
                .settings("GOOGLE_")
                .fold(GoogleCloudStorageBuilder::new(), |builder, (key, value)| builder.with_config(key, value));
            let builder = builder.with_url(url).with_client_options(options).with_retry(retry);
            // Emulators and proxies may lack the batch endpoint.
            let builder = builder.with_disable_bulk_delete(true);
            Ok((Arc::new(builder.with_http_connector(connector).build().map_err(failed)?), identity))
        }
        "az" | "abfs" | "abfss" => {
            env.check_characters("AZURE_")?;
            let identity = azure::resolve(&mut env)?;
            let connector = Connector::new(&env, "AZURE_", &BucketTrust::AZURE)?;
            let builder = env
                .settings("AZURE_")
                .fold(MicrosoftAzureBuilder::new(), |builder, (key, value)| builder.with_config(key, value));
            let builder = builder.with_url(url).with_client_options(options).with_retry(retry);
            Ok((Arc::new(builder.with_http_connector(connector).build().map_err(failed)?), identity))
        }
        _ => Err("backups go to s3://, gs://, az:// or file://".to_owned()),
    }
}
