//! Connects to an S3 bucket with settings from the environment.
//!
//! Only the variables in this file are read, and the credentials must be among them. Without static credentials,
//! `object_store` would ask an instance metadata service.

use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::{Certificate, ClientOptions, RetryConfig};
use reqwest::Url;

/// The timeout of one request, and the time after which a failed request is not repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of times that a request is repeated after a server error or a broken connection.
const RETRIES: usize = 6;

/// Returns the value of an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Creates the client of a bucket. This sends no request.
pub(crate) fn connect(bucket: &str, environment: Environment<'_>) -> Result<AmazonS3, String> {
    if bucket.is_empty() || !is_plain(bucket) {
        return Err(format!("{bucket:?} is not a valid bucket name; expected s3://BUCKET/PREFIX"));
    }
    let required = |name| word(environment, name)?.ok_or_else(|| format!("an S3 store needs credentials: set {name}"));
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_access_key_id(required("AWS_ACCESS_KEY_ID")?)
        .with_secret_access_key(required("AWS_SECRET_ACCESS_KEY")?)
        // Some providers do not implement DeleteObjects.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: RETRIES, retry_timeout: REQUEST_TIMEOUT, ..RetryConfig::default() });
    if let Some(token) = word(environment, "AWS_SESSION_TOKEN")? {
        builder = builder.with_token(token);
    }
    let endpoint = word(environment, "AWS_ENDPOINT_URL")?.map(|text| endpoint(&text)).transpose()?;
    match word(environment, "AWS_REGION")? {
        Some(region) if is_plain(&region) => builder = builder.with_region(region),
        Some(region) => return Err(format!("AWS_REGION is {region:?}, which is not the name of a region")),
        None if endpoint.is_some() => {}
        None => return Err("an S3 store needs AWS_ENDPOINT_URL, or AWS_REGION for Amazon S3".to_owned()),
    }
    let is_http = endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
    let options = ClientOptions::new()
        .with_timeout(REQUEST_TIMEOUT)
        .with_allow_http(is_http)
        .with_no_system_certificates(is_http);
    let options = authorities(environment)?.into_iter().fold(options, ClientOptions::with_root_certificate);
    if let Some(url) = endpoint {
        builder = builder.with_endpoint(url);
    }
    // The error says that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    builder.with_client_options(options).build().map_err(|error| crate::store::describe(&error))
}

fn is_plain(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns a variable that goes into a header or a URL. A Secret made from a file often ends in a newline.
fn word(environment: Environment<'_>, name: &str) -> Result<Option<String>, String> {
    let value = environment(name).unwrap_or_default();
    match value.trim_start_matches('\u{feff}').trim() {
        "" => Ok(None),
        word if word.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(Some(word.to_owned())),
        _ => Err(format!("{name} contains a space or a character that is not printable ASCII")),
    }
}

fn endpoint(text: &str) -> Result<Url, String> {
    let is_host = |host: &str| is_plain(host) || host.starts_with('[');
    let is_valid = |url: &Url| {
        let has_extras = url.query().is_some() || url.fragment().is_some() || url.authority().contains('@');
        matches!(url.scheme(), "http" | "https") && url.host_str().is_some_and(is_host) && !has_extras
    };
    // The value is not quoted, because it may contain a password.
    let invalid = || "AWS_ENDPOINT_URL is not of the form https://HOST[:PORT] or http://HOST[:PORT]".to_owned();
    Url::parse(text).ok().filter(is_valid).ok_or_else(invalid)
}

/// Returns the certificates that are trusted in addition to those of the system.
fn authorities(environment: Environment<'_>) -> Result<Vec<Certificate>, String> {
    let Some(file) = environment("LOCKSTEP_S3_CA_FILE").filter(|file| !file.is_empty()) else { return Ok(Vec::new()) };
    let unusable = |cause: String| format!("failed to read {file} (LOCKSTEP_S3_CA_FILE): {cause}");
    let pem = std::fs::read(&file).map_err(|error| unusable(error.to_string()))?;
    match Certificate::from_pem_bundle(pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem)) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(unusable("it contains no valid certificate in PEM format".to_owned())),
    }
}
