//! Signs the requests of `object_store`, and sends them to the bucket and nowhere else.
//!
//! Every upload has a `Content-MD5` header, because a bucket with Object Lock takes none without a checksum. The
//! `x-amz-checksum` headers that `object_store` offers would satisfy it too, but some providers reject them. The header
//! must be signed, which is why the signature is made here. Objects are small, so there are no multipart uploads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};
use reqwest::header::HeaderValue;
use reqwest::{Method, redirect};

use super::failure::{Failure, Refusal, document, element, handshake_failure};
use super::settings::{Credentials, Settings};
use super::{Lock, REQUEST_TIMEOUT};

/// The time within which a connection must be established.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: reqwest::Client,
    settings: Arc<Settings>,
    keeps_versions: Arc<AtomicBool>,
}

impl Transport {
    pub fn new(settings: Settings, keeps_versions: Arc<AtomicBool>) -> Result<Self, String> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(settings.tls.clone())
            .user_agent(concat!("lockstep/", env!("CARGO_PKG_VERSION")))
            // A signature is valid for only one address, and a token must not reach another.
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build();
        let client = client.map_err(|error| format!("failed to create an HTTP client: {error}"))?;
        Ok(Transport { client, settings: settings.into(), keeps_versions })
    }

    async fn sign(&self, request: HttpRequest) -> Result<HttpRequest, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.method == Method::PUT {
            let checksum = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body)));
            head.headers.insert("content-md5", checksum.expect("base 64 is printable"));
        }
        let credential = match &self.settings.credentials {
            Credentials::Keys(keys) => Arc::clone(keys),
            Credentials::Role(identity) => identity.credential(&self.client).await?,
        };
        let mut request = HttpRequest::from_parts(head, body.into());
        let signed = AwsAuthorizer::new(&credential, "s3", &self.settings.region).try_authorize(&mut request, None);
        signed.map_err(|error| Failure::Final(format!("failed to sign the request: {error}")))?;
        Ok(request)
    }

    /// Turns an error response into a [`Failure`], unless `object_store` should handle it.
    async fn check_refusal(&self, method: &Method, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let (head, body) = response.into_parts();
        let body = document(body).await?;
        let refusal = Refusal::new(method, head.status, &head.headers, &body);
        if let Credentials::Role(identity) = &self.settings.credentials
            && refusal.is_expiry()
        {
            identity.forget().await;
            return Err(Failure::Transient(refusal.summary).into());
        }
        match refusal.explain(&self.settings) {
            Some(failure) => Err(failure.into()),
            None => Ok(HttpResponse::from_parts(head, body.into())),
        }
    }
}

/// Fails if a server has ignored the bucket in the host name. Its list of buckets would pass for an empty bucket.
async fn check_listing(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    if element(&String::from_utf8_lossy(&body), "ListAllMyBucketsResult").is_some() {
        let cause = "the server does not take the bucket from this host name; unset LOCKSTEP_S3_VIRTUAL_HOSTED";
        return Err(Failure::Final(cause.to_owned()).into());
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let method = request.method().clone();
        let url = request.uri().to_string();
        let Some(rest) = url.strip_prefix(&self.settings.bucket_url).filter(|rest| rest.starts_with(['/', '?'])) else {
            return Err(Failure::Final(format!("{url} is outside the bucket")).into());
        };
        let new_lock = request.extensions().get::<Lock>().copied();
        match new_lock {
            Some(lock) => lock.rewrite(&mut request),
            None if method == Method::PUT => request.headers_mut().extend(self.settings.encryption.clone()),
            None => {}
        }

        let signed = self.sign(request).await?;
        let mut response = self.client.call(signed).await.map_err(handshake_failure)?;
        if !response.status().is_success() {
            return self.check_refusal(&method, response).await;
        }

        if response.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            self.keeps_versions.store(true, Ordering::Relaxed);
        }
        if new_lock.is_some() {
            Lock::complete(&mut response);
        } else if let Some(lock) = Lock::of(&response) {
            response.extensions_mut().insert(lock);
        }
        let is_virtual_listing = self.settings.is_virtual_hosted && rest.contains("list-type=");
        if is_virtual_listing { check_listing(response).await } else { Ok(response) }
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::TcpListener;

    use object_store::client::HttpRequestBody;

    use super::*;

    #[tokio::test]
    async fn request_outside_the_bucket_is_not_sent() {
        let [store, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [own, foreign] = [&store, &other].map(|it| format!("http://{}", it.local_addr().unwrap()));
        let environment = |name: &str| match name {
            "AWS_ENDPOINT_URL" => Some(own.clone()),
            _ => name.contains("ACCESS_KEY").then(|| "key".to_owned()),
        };
        let transport = Transport::new(Settings::read("b", &environment).unwrap(), Arc::default()).unwrap();
        for url in [format!("{foreign}/b/key"), format!("{own}/b2/key"), format!("{own}/credentials")] {
            let mut request = HttpRequest::new(HttpRequestBody::empty());
            *request.uri_mut() = url.parse().unwrap();
            assert!(transport.call(request).await.unwrap_err().to_string().contains("outside the bucket"), "{url}");
        }
        for listener in [store, other] {
            listener.set_nonblocking(true).unwrap();
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        }
    }
}
