//! Connects to an S3 bucket with settings from the environment.
//!
//! `object_store` builds the requests, parses the responses and retries. It has neither credentials nor an HTTP client
//! of its own, because it would ask an instance metadata service for missing credentials. Every request passes through
//! the `transport`, which sends it only to the bucket.
//!
//! | Module | Contents |
//! |---|---|
//! | `settings` | The variables, and their validation |
//! | `transport` | Signs and sends requests |
//! | `identity` | Exchanges a token for temporary credentials |
//! | `lock` | Reads and extends the retention of Object Lock |
//! | `failure` | Finds the cause and the remedy of a refusal |

mod failure;
mod identity;
mod lock;
mod settings;
mod transport;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::{RetryConfig, StaticCredentialProvider};

pub(crate) use failure::{Failure, summary};
pub(crate) use lock::Lock;
pub use settings::Environment;
use settings::Settings;
use transport::Transport;

/// The timeout of one request, and the time after which a failed request is not repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of times that a request is repeated after a server error or a broken connection.
const RETRIES: usize = 6;

/// Creates the client of a bucket, and a flag that is set once a deletion has left a version behind. This sends no
/// request.
pub(crate) fn connect(bucket: &str, environment: Environment<'_>) -> Result<(AmazonS3, Arc<AtomicBool>), String> {
    let settings = Settings::read(bucket, environment)?;
    let keeps_versions = Arc::default();
    let unused = AwsCredential { key_id: String::new(), secret_key: String::new(), token: None };
    let builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        // This only says that the endpoint has the bucket's name already, in its host or in its path.
        .with_virtual_hosted_style_request(true)
        .with_endpoint(&settings.bucket_url)
        .with_skip_signature(true)
        .with_credentials(Arc::new(StaticCredentialProvider::new(unused)))
        // Some providers do not implement DeleteObjects.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: RETRIES, retry_timeout: REQUEST_TIMEOUT, ..RetryConfig::default() })
        .with_http_connector(Transport::new(settings, Arc::clone(&keeps_versions))?);
    let client = builder.build().map_err(|error| crate::store::describe(&error))?;
    Ok((client, keeps_versions))
}
