//! One place for all settings of a [`Client`]. New settings go here, because [`ClientOptions`] cannot gain a field.

use std::time::Duration;

use lockstep_tls::Certificates;
use lockstep_types::ServiceId;

use crate::{Client, ClientError, ClientOptions, Credentials, Routes, SigningOptions};

/// Configures a [`Client`] of either fault model. The methods can be called in any order.
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    options: ClientOptions,
    tls: Option<Certificates>,
    credentials: Option<Credentials>,
    signing: SigningOptions,
}

impl Client {
    /// Starts to configure a client. The endpoints are the `host:port` addresses of replicas or of the service. If a
    /// name resolves to several addresses, all are used.
    pub fn builder(endpoints: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder {
        ClientBuilder {
            options: ClientOptions::new(endpoints),
            tls: None,
            credentials: None,
            signing: SigningOptions::default(),
        }
    }
}

impl ClientBuilder {
    /// Sets how long a call waits for its outcome, including retries. The default is [`TIMEOUT`](crate::TIMEOUT).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Refuses the replicas of any other service. By default, the client uses the one that most endpoints name.
    pub fn service_id(mut self, service: ServiceId) -> Self {
        self.options.service_id = Some(service);
        self
    }

    /// Overrides the addresses of replicas. Certificates in `routes` apply unless the builder has some already.
    pub fn routes(mut self, routes: Routes) -> Self {
        self.tls = self.tls.or(routes.tls().cloned());
        self.options.routes = routes;
        self
    }

    /// Makes every connection use mutual TLS. See [`Routes::with_tls`].
    pub fn tls(self, certificates: Certificates) -> Self {
        ClientBuilder { tls: Some(certificates), ..self }
    }

    /// Makes the client sign its requests and verify their receipts. See [`Client::connect_signed`].
    pub fn credentials(self, credentials: Credentials) -> Self {
        ClientBuilder { credentials: Some(credentials), ..self }
    }

    /// Sets how a client with [`credentials`](Self::credentials) signs.
    pub fn signing(self, signing: SigningOptions) -> Self {
        ClientBuilder { signing, ..self }
    }

    /// Creates the client, which connects in the background. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// See [`Client::connect`] and [`Client::connect_signed`].
    pub fn connect(self) -> Result<Client, ClientError> {
        let ClientBuilder { mut options, tls, credentials, signing } = self;
        if let Some(certificates) = tls {
            options.routes = options.routes.with_tls(certificates);
        }
        match credentials {
            Some(credentials) => Client::connect_signed_with(options, credentials, signing),
            None => Client::connect(options),
        }
    }
}
