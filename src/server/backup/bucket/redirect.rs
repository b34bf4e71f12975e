//! HTTP middleware that follows redirects with the same method and body. reqwest cannot replay a
//! streamed upload, and an S3 signature is valid for one host and path only.

use std::sync::{Arc, OnceLock, Weak};

use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RANGE};
use object_store::CredentialProvider;
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use reqwest::Url;

use super::error::permanent;

const REDIRECTS_MAX: usize = 10;

/// An HTTP layer that follows up to `REDIRECTS_MAX` redirects.
#[derive(Debug)]
pub(crate) struct Redirects {
    /// The next layer.
    pub inner: HttpClient,
    /// Signs redirected S3 requests.
    pub(crate) signer: Signer,
}

#[tonic::async_trait]
impl HttpService for Redirects {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut url = Url::parse(&request.uri().to_string()).map_err(permanent)?;
        for _ in 0..=REDIRECTS_MAX {
            let response = self.inner.execute(request.clone()).await?;
            let (301 | 302 | 307 | 308, Some(location)) =
                (response.status().as_u16(), response.headers().get(LOCATION))
            else {
                return Ok(response);
            };
            let target = url.join(location.to_str().map_err(permanent)?).map_err(permanent)?;
            if target.scheme() != "https" && target.scheme() != url.scheme() {
                return Err(permanent(format!("rejected a redirect from {} to {}", url.scheme(), target.scheme())));
            }
            *request.uri_mut() = target.as_str().parse().map_err(permanent)?;
            if shares_credentials(url.host_str().unwrap_or_default(), target.host_str().unwrap_or_default()) {
                self.signer.sign_again(&mut request).await?;
            } else {
                let headers = std::mem::take(request.headers_mut());
                for name in [CONTENT_LENGTH, CONTENT_TYPE, RANGE] {
                    request.headers_mut().extend(headers.get(&name).map(|value| (name.clone(), value.clone())));
                }
            }
            url = target;
        }
        Err(permanent(format!("more than {REDIRECTS_MAX} redirects")))
    }
}

/// Credentials follow a redirect to the same host, to a subdomain, and between AWS's endpoints.
fn shares_credentials(from: &str, to: &str) -> bool {
    from == to || to.ends_with(&format!(".{from}")) || [from, to].iter().all(|host| host.ends_with(".amazonaws.com"))
}

/// The credentials of an S3 store. The reference is weak, because the provider owns an HTTP client.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signer(Arc<OnceLock<Weak<dyn CredentialProvider<Credential = AwsCredential>>>>);

impl Signer {
    /// Supplies the credentials, which exist only after the store has been built.
    pub(crate) fn attach(&self, provider: &AwsCredentialProvider) {
        self.0.get_or_init(|| Arc::downgrade(provider));
    }

    /// Replaces a request's Signature Version 4, if it has one.
    async fn sign_again(&self, request: &mut HttpRequest) -> Result<(), HttpError> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // The header has the form `… Credential=KEY/DATE/REGION/s3/aws4_request, …`.
        let scope = header("authorization").split_once("/s3/aws4_request");
        let region = scope.and_then(|(scope, _)| scope.rsplit('/').next()).map(str::to_owned);
        let (Some(region), Some(provider)) = (region, self.0.get().and_then(Weak::upgrade)) else { return Ok(()) };
        // `None` for `UNSIGNED-PAYLOAD`.
        let hex = header("x-amz-content-sha256");
        let digest: Option<Vec<u8>> =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok()).collect();
        let credential = provider.get_credential().await.map_err(permanent)?;
        request.headers_mut().remove(AUTHORIZATION);
        let authorizer = AwsAuthorizer::new(&credential, "s3", &region).with_sign_payload(digest.is_some());
        authorizer.try_authorize(request, digest.as_deref()).map_err(permanent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Redirects `/start`, and echoes the headers of any other request. It opens no connection.
    #[derive(Debug)]
    struct RedirectTo(&'static str);

    #[tonic::async_trait]
    impl HttpService for RedirectTo {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let status = if request.uri().path() == "/start" { 307 } else { 200 };
            let body = format!("{:?}", request.headers()).into();
            Ok(http::Response::builder().status(status).header(LOCATION, self.0).body(body).unwrap())
        }
    }

    #[tokio::test]
    async fn redirects_are_limited_and_do_not_leak_credentials() {
        let tokens_sent = async |location| {
            let request = http::Request::get("https://store.test/start").header(AUTHORIZATION, "Bearer hunter2");
            let request = request.header("x-amz-security-token", "hunter2").body(String::new().into()).unwrap();
            let client = Redirects { inner: HttpClient::new(RedirectTo(location)), signer: Signer::default() };
            let response = client.call(request).await.map_err(|error| error.to_string())?;
            let headers = response.into_body().bytes().await.unwrap();
            Ok::<_, String>(String::from_utf8_lossy(&headers).matches("hunter2").count())
        };
        assert_eq!(tokens_sent("/next").await, Ok(2));
        assert_eq!(tokens_sent("https://eu.store.test/").await, Ok(2));
        assert_eq!(tokens_sent("https://otherstore.test/").await, Ok(0));
        assert!(tokens_sent("http://store.test/").await.unwrap_err().contains("from https to http"));
        assert!(tokens_sent("/start").await.unwrap_err().contains("more than 10 redirects"));
    }
}
