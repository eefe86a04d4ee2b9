//! Reads and validates the settings of a bucket. Only the variables in this file are read.

use std::sync::Arc;

use lockstep_tls::ServerTrust;
use object_store::aws::AwsCredential;
use reqwest::Url;
use reqwest::header::{HeaderMap, HeaderValue};
use rustls::ClientConfig;

use super::identity::Identity;

/// The variable that names the file with further trusted certificates.
pub(super) const CA_FILE: &str = "LOCKSTEP_S3_CA_FILE";

/// The partitions of AWS that have a domain of their own, by the prefix of their regions.
const DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
];

/// Returns the value of an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// How to reach a bucket.
#[derive(Debug)]
pub(super) struct Settings {
    /// The URL to which an object's key is appended, without a final slash.
    pub bucket_url: String,
    pub is_virtual_hosted: bool,
    pub region: String,
    pub credentials: Credentials,
    /// The headers that each upload carries.
    pub encryption: HeaderMap,
    pub tls: ClientConfig,
}

/// The source of credentials. The user selects one, and neither stands in for the other.
#[derive(Debug)]
pub(super) enum Credentials {
    Keys(Arc<AwsCredential>),
    Role(Box<Identity>),
}

impl Settings {
    pub fn read(bucket: &str, environment: Environment<'_>) -> Result<Self, String> {
        if bucket.is_empty() || !is_plain(bucket) {
            return Err(format!("{bucket:?} is not a valid bucket name; expected s3://BUCKET/PREFIX"));
        }
        let variables = Variables(environment);
        let uses_role = variables.flag("LOCKSTEP_S3_WORKLOAD_IDENTITY")? == Some(true);
        let keys = if uses_role { None } else { Some(variables.keys()?) };
        let endpoint = variables.url("AWS_ENDPOINT_URL")?;
        let region = match variables.word("AWS_REGION")? {
            Some(region) if is_plain(&region) => region,
            Some(region) => return Err(not_a_region(&region)),
            None if endpoint.is_some() => "us-east-1".to_owned(),
            None => return Err("an S3 store needs AWS_ENDPOINT_URL, or AWS_REGION for Amazon S3".to_owned()),
        };
        let credentials = match keys {
            Some(keys) => Credentials::Keys(keys.into()),
            None => {
                let amazon_region = if endpoint.is_none() { Some(region.as_str()) } else { None };
                Credentials::Role(variables.identity(amazon_region)?.into())
            }
        };
        let is_virtual_hosted = variables.flag("LOCKSTEP_S3_VIRTUAL_HOSTED")? == Some(true);
        let endpoint = match endpoint {
            Some(endpoint) => endpoint,
            None => amazon("s3", &region)?,
        };
        let bucket_url = bucket_url(endpoint, bucket, is_virtual_hosted)?;
        let encryption = variables.encryption()?;
        let tls = variables.trust()?.into_builder().with_no_client_auth();
        Ok(Settings { bucket_url, is_virtual_hosted, region, credentials, encryption, tls })
    }
}

struct Variables<'a>(Environment<'a>);

impl Variables<'_> {
    fn keys(&self) -> Result<AwsCredential, String> {
        // A cluster may inject a role into every pod, so its presence selects nothing.
        let or_role = match self.path("AWS_ROLE_ARN") {
            Some(_) => ", or LOCKSTEP_S3_WORKLOAD_IDENTITY=true to assume the role in AWS_ROLE_ARN",
            None => "",
        };
        let required =
            |name| self.word(name)?.ok_or_else(|| format!("an S3 store needs credentials: set {name}{or_role}"));
        let key_id = required("AWS_ACCESS_KEY_ID")?;
        let secret_key = required("AWS_SECRET_ACCESS_KEY")?;
        Ok(AwsCredential { key_id, secret_key, token: self.word("AWS_SESSION_TOKEN")? })
    }

    /// `region` is given only for Amazon S3, so that a token for another provider never goes to AWS.
    fn identity(&self, region: Option<&str>) -> Result<Identity, String> {
        let missing = |name: &str| format!("LOCKSTEP_S3_WORKLOAD_IDENTITY needs {name}");
        let role = self.word("AWS_ROLE_ARN")?.ok_or_else(|| missing("AWS_ROLE_ARN"))?;
        let file = self.path("AWS_WEB_IDENTITY_TOKEN_FILE").ok_or_else(|| missing("AWS_WEB_IDENTITY_TOKEN_FILE"))?;
        let endpoint = match (self.url("AWS_ENDPOINT_URL_STS")?, region) {
            (Some(url), _) => url,
            (None, Some(region)) => amazon("sts", region)?,
            (None, None) => {
                return Err(missing("AWS_ENDPOINT_URL_STS beside AWS_ENDPOINT_URL; they are often the same"));
            }
        };
        let session_name = self.word("AWS_ROLE_SESSION_NAME")?.unwrap_or_else(|| "lockstep".to_owned());
        Identity::new(endpoint, role, session_name, file)
    }

    fn encryption(&self) -> Result<HeaderMap, String> {
        let algorithm = self.word("LOCKSTEP_S3_ENCRYPTION")?;
        let key = self.word("LOCKSTEP_S3_KMS_KEY_ID")?;
        let bucket_key = self.flag("LOCKSTEP_S3_BUCKET_KEY")?.map(|is_enabled| is_enabled.to_string());
        match algorithm.as_deref() {
            Some("aws:kms") => {}
            Some("AES256") | None if key.is_none() && bucket_key.is_none() => {}
            Some("AES256") | None => {
                return Err(
                    "LOCKSTEP_S3_KMS_KEY_ID and LOCKSTEP_S3_BUCKET_KEY need LOCKSTEP_S3_ENCRYPTION=aws:kms".into()
                );
            }
            Some(other) => return Err(format!("LOCKSTEP_S3_ENCRYPTION is {other:?}; expected AES256 or aws:kms")),
        }
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("x-amz-server-side-encryption", algorithm),
            ("x-amz-server-side-encryption-aws-kms-key-id", key),
            ("x-amz-server-side-encryption-bucket-key-enabled", bucket_key),
        ] {
            if let Some(value) = value {
                headers.insert(name, HeaderValue::try_from(value).expect("a word is printable"));
            }
        }
        Ok(headers)
    }

    fn trust(&self) -> Result<ServerTrust, String> {
        let Some(file) = self.path(CA_FILE) else { return Ok(ServerTrust::system()) };
        let unusable = |cause: String| format!("failed to read {file} ({CA_FILE}): {cause}");
        let pem = std::fs::read(&file).map_err(|error| unusable(error.to_string()))?;
        let trust = ServerTrust::from_pem("the file", &pem).map_err(|error| unusable(error.to_string()))?;
        Ok(trust.and_system())
    }

    fn path(&self, name: &str) -> Option<String> {
        self.0(name).filter(|path| !path.is_empty())
    }

    /// Returns a variable that goes into a header or a URL. A Secret made from a file often ends in a newline.
    fn word(&self, name: &str) -> Result<Option<String>, String> {
        match self.0(name).unwrap_or_default().trim_start_matches('\u{feff}').trim() {
            "" => Ok(None),
            word if is_word(word) => Ok(Some(word.to_owned())),
            _ => Err(format!("{name} contains a space or a character that is not printable ASCII")),
        }
    }

    fn flag(&self, name: &str) -> Result<Option<bool>, String> {
        let Some(word) = self.word(name)? else { return Ok(None) };
        match word.to_ascii_lowercase().as_str() {
            "true" | "1" => Ok(Some(true)),
            "false" | "0" => Ok(Some(false)),
            _ => Err(format!("{name} is {word:?}; expected true or false")),
        }
    }

    fn url(&self, name: &str) -> Result<Option<Url>, String> {
        let is_host = |host: &str| is_plain(host) || host.starts_with('[');
        let is_valid = |url: &Url| {
            let has_extras = url.query().is_some() || url.fragment().is_some() || url.authority().contains('@');
            matches!(url.scheme(), "http" | "https") && url.host_str().is_some_and(is_host) && !has_extras
        };
        let Some(text) = self.word(name)? else { return Ok(None) };
        match Url::parse(&text) {
            Ok(url) if is_valid(&url) => Ok(Some(url)),
            // The value is not quoted, because it may contain a password.
            _ => Err(format!("{name} is not of the form https://HOST[:PORT] or http://HOST[:PORT]")),
        }
    }
}

fn bucket_url(mut endpoint: Url, bucket: &str, is_virtual_hosted: bool) -> Result<String, String> {
    if !is_virtual_hosted {
        return Ok(format!("{}/{bucket}", endpoint.as_str().trim_end_matches('/')));
    }
    let domain = endpoint
        .domain()
        .ok_or("LOCKSTEP_S3_VIRTUAL_HOSTED needs a host name in AWS_ENDPOINT_URL, not an IP address")?;
    let host = format!("{bucket}.{domain}");
    match endpoint.set_host(Some(&host)) {
        Ok(()) if endpoint.domain() == Some(&host) => Ok(endpoint.as_str().trim_end_matches('/').to_owned()),
        _ => Err(format!("LOCKSTEP_S3_VIRTUAL_HOSTED needs a bucket whose name fits into a host name, not {bucket}")),
    }
}

/// Returns the endpoint of a service of AWS in a region.
fn amazon(service: &str, region: &str) -> Result<Url, String> {
    let partition = DOMAINS.iter().find(|(prefix, _)| region.starts_with(prefix));
    let domain = partition.map_or("amazonaws.com", |&(_, domain)| domain);
    Url::parse(&format!("https://{service}.{region}.{domain}")).map_err(|_| not_a_region(region))
}

fn not_a_region(text: &str) -> String {
    format!("AWS_REGION is {text:?}, which is not the name of a region")
}

fn is_plain(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns true if the text can be the value of a header.
pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_endpoint_has_the_domain_of_its_partition() {
        for (service, region, host) in [
            ("s3", "cn-north-1", "s3.cn-north-1.amazonaws.com.cn"),
            ("sts", "cn-northwest-1", "sts.cn-northwest-1.amazonaws.com.cn"),
            ("s3", "eusc-de-east-1", "s3.eusc-de-east-1.amazonaws.eu"),
            ("sts", "us-isob-east-1", "sts.us-isob-east-1.sc2s.sgov.gov"),
            ("sts", "us-gov-west-1", "sts.us-gov-west-1.amazonaws.com"),
        ] {
            assert_eq!(amazon(service, region).unwrap().host_str(), Some(host));
        }
    }

    #[test]
    fn bucket_is_in_the_path_or_in_the_host() {
        for (endpoint, is_virtual_hosted, url) in [
            ("", "", "https://s3.eu-west-1.amazonaws.com/b"),
            ("", "true", "https://b.s3.eu-west-1.amazonaws.com"),
            ("http://[::1]:9000/s3/", "0", "http://[::1]:9000/s3/b"),
            ("https://S3.example:9000/s3/", "True\r\n", "https://b.s3.example:9000/s3"),
        ] {
            let environment = |name: &str| match name {
                "AWS_ENDPOINT_URL" => Some(endpoint.to_owned()),
                "LOCKSTEP_S3_VIRTUAL_HOSTED" => Some(is_virtual_hosted.to_owned()),
                "AWS_REGION" | "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("eu-west-1".to_owned()),
                _ => None,
            };
            assert_eq!(Settings::read("b", &environment).unwrap().bucket_url, url);
        }
    }
}
