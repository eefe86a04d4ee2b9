//! The address and the credentials of the etcd to import.

use std::fmt;
use std::sync::Arc;

use lockstep_tls::ServerTrust;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tonic::transport::Uri;

/// A running etcd. Certificates and keys are PEM text.
#[derive(Clone)]
#[non_exhaustive]
pub struct Source {
    /// The client URL of one member. Without a scheme, the connection uses TLS if there is a CA.
    pub url: String,
    /// The CA certificates that the member's certificate must come from.
    pub ca: Option<String>,
    /// The client certificate and its key.
    pub identity: Option<(String, String)>,
    /// The name and the password of a user who may read all keys.
    pub user: Option<(String, String)>,
}

impl Source {
    /// Creates a source without credentials.
    pub fn new(url: impl Into<String>) -> Self {
        Source { url: url.into(), ca: None, identity: None, user: None }
    }

    /// Returns `host:port`, after checking that the scheme agrees with the certificates.
    pub(super) fn address(&self) -> Result<String, String> {
        // The URL is not quoted, because it may contain a password.
        let malformed =
            || "the address of etcd must be one URL such as http://HOST:2379 or https://HOST:2379".to_owned();
        let uri: Uri = self.url.trim().parse().map_err(|_| malformed())?;
        let address = uri.authority().ok_or_else(malformed)?;
        let has_user_or_list = address.as_str().contains(['@', ',']);
        let has_path = !matches!(uri.path(), "" | "/");
        if address.port().is_none() || has_user_or_list || has_path {
            return Err(malformed());
        }
        match (uri.scheme_str(), &self.ca) {
            (Some("http"), Some(_)) => Err("certificates were given, but the URL of etcd is not https".to_owned()),
            (Some("https"), None) => Err("an https URL needs etcd's CA certificate; pass --from-cacert".to_owned()),
            (Some("http" | "https") | None, _) => Ok(address.to_string()),
            (Some(_), _) => Err(malformed()),
        }
    }

    /// Returns the TLS settings, or `None` for plaintext.
    pub(super) fn tls(&self) -> Result<Option<Arc<ClientConfig>>, String> {
        let Some(ca) = &self.ca else { return Ok(None) };
        let trust = ServerTrust::from_pem("the CA file", ca.as_bytes()).map_err(|error| error.to_string())?;
        let builder = trust.into_builder();
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => {
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
                let key = key.map_err(|_| "the file of the client key contains no unencrypted PEM key")?;
                let config = builder.with_client_auth_cert(certificates(chain)?, key);
                config.map_err(|error| format!("cannot use the client certificate with its key: {error}"))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Some(Arc::new(config)))
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("address", &self.address()).finish_non_exhaustive()
    }
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    // A bundle that was concatenated from several files can have a byte order mark before each certificate.
    let pem = pem.replace('\u{feff}', "");
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err("the file of the client certificate contains no PEM certificate".into()),
        found => found.map_err(|error| format!("the client certificate is invalid: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_names_one_member_and_agrees_with_the_certificates() {
        let with_ca = |url| Source { ca: Some(String::new()), ..Source::new(url) };
        for source in [Source::new("a:1"), Source::new(" http://a:1/"), with_ca("a:1"), with_ca("https://a:1")] {
            assert_eq!(source.address().as_deref(), Ok("a:1"));
        }
        for url in ["", "a", "http://a", "http://a:1/v3", "a:1,b:2", "http://a:1,http://b:2", "ftp://a:1", "u:p@a:1"] {
            assert!(Source::new(url).address().unwrap_err().contains("one URL"), "{url}");
        }
        assert!(Source::new("https://a:1").address().unwrap_err().contains("--from-cacert"));
        assert!(with_ca("http://a:1").address().unwrap_err().contains("not https"));
        assert!(with_ca("a:1").tls().unwrap_err().contains("no PEM certificate"));
    }
}
