//! What the unary gRPC services and the HTTP API pass their requests to: this replica, or a gateway's client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use lockstep_client::SavedReceipt;
use lockstep_machine::openings::Openings;
use lockstep_machine::{MachineKind, Transaction};
use lockstep_replica_net::budget::Account;
use lockstep_types::{Caller, FailureCode, ServiceId};
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{Refusal, limits};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

use super::gateway::{Gateway, not_executed};
use crate::Ingress;
use crate::access::Access;
use crate::call::{Call, CallError};
use crate::replica::Stage;
use crate::watch::{Batch, Watch, WatchError};

/// The executor of requests that have no session.
#[derive(Clone)]
pub enum Backend {
    /// The replica in this process.
    Replica(Arc<Ingress>),
    /// The client of a Byzantine service.
    Gateway(Arc<Gateway>),
}

impl Backend {
    /// Returns the ingress, unless this is a gateway.
    #[inline]
    pub fn replica(&self) -> Option<&Arc<Ingress>> {
        match self {
            Backend::Replica(ingress) => Some(ingress),
            Backend::Gateway(_) => None,
        }
    }

    /// Returns a future that completes when shutdown reaches `stage`.
    pub fn reached(&self, stage: Stage) -> impl Future<Output = ()> + Send + use<> {
        stage.reached(match self {
            Backend::Replica(ingress) => ingress.stage.clone(),
            Backend::Gateway(gateway) => gateway.stage.subscribe(),
        })
    }

    /// Checks that requests are accepted and, if `requested` is given, that they go to that service.
    #[inline]
    pub fn accepting(&self, requested: Option<ServiceId>) -> Result<MachineKind, Refusal> {
        match self {
            Backend::Replica(ingress) => ingress.check_accepting(requested).map(|running| running.machine),
            Backend::Gateway(gateway) => gateway.accepting(requested),
        }
    }

    /// Refuses a request whose headers name another service. An address can pass from one service to another.
    #[inline]
    pub fn check_service(&self, request: &HeaderMap) -> Result<(), Refusal> {
        let Some(requested) = request.get(limits::SERVICE) else { return Ok(()) };
        let Some(ours) = self.service() else {
            // The replica could join a service before it has read the request, so the request must not pass unchecked.
            self.accepting(None)?;
            return self.check_service(request);
        };
        if ours.as_bytes().eq_ignore_ascii_case(requested.as_bytes()) {
            return Ok(());
        }

        let ours = ours.as_bytes().escape_ascii();
        let requested = requested.as_bytes().escape_ascii();
        let message = format!("this address serves service {ours}, not {requested}; check the address");
        Err(match self {
            Backend::Replica(ingress) => ingress.refuse(Reason::WrongService, message),
            Backend::Gateway(_) => not_executed(Reason::WrongService, message),
        })
    }

    /// Adds the id of the service to the headers of a response, once it is known.
    #[inline]
    pub fn name_service(&self, response: &mut HeaderMap) {
        if let Some(id) = self.service() {
            response.append(const { HeaderName::from_static(limits::SERVICE) }, id);
        }
    }

    fn service(&self) -> Option<HeaderValue> {
        match self {
            Backend::Replica(ingress) => ingress.running().map(|running| running.service_header.clone()),
            Backend::Gateway(gateway) => Some(service_header(gateway.genesis().service)),
        }
    }

    /// Returns true if unsigned requests are refused.
    #[inline]
    pub fn needs_signatures(&self) -> bool {
        matches!(self, Backend::Replica(ingress) if ingress.settings.is_byzantine())
    }

    /// Returns a backend for one call, which keeps that call's receipt. Only a gateway has receipts.
    pub fn keeping_receipts(&self) -> Option<Self> {
        let Backend::Gateway(gateway) = self else { return None };
        Some(Backend::Gateway(Arc::new(gateway.keeping_receipts())))
    }

    /// Takes the receipt from a backend that [keeps](Self::keeping_receipts) it.
    pub fn take_receipt(&self) -> Option<SavedReceipt> {
        let Backend::Gateway(gateway) = self else { return None };
        gateway.take_receipt()
    }

    /// Returns the routes that were open to visitors at some time. The executor decides on each request.
    pub fn known_openings(&self) -> Arc<Openings> {
        match self {
            Backend::Replica(ingress) => {
                let Some(running) = ingress.running() else { return Arc::default() };
                let view = running.published.views.borrow();
                view.as_ref().map(|view| view.openings()).unwrap_or_default()
            }
            Backend::Gateway(gateway) => gateway.known_openings().0,
        }
    }

    /// Returns the routes that the active code opens to visitors.
    pub async fn current_openings(&self, timeout: Duration) -> Result<Arc<Openings>, CallError> {
        match self {
            Backend::Replica(ingress) => {
                let running = ingress.check_accepting(None).map_err(CallError::Refused)?;
                let view = ingress.current_view(timeout).await.map_err(CallError::Refused)?;
                let lacks_code = running.runs_code() && view.status().deployment.active.is_none();
                if lacks_code {
                    return Err(CallError::Failed(FailureCode::NoCode.into()));
                }
                Ok(view.openings())
            }
            Backend::Gateway(gateway) => gateway.current_openings(timeout).await,
        }
    }

    /// Starts a stream of events. Its first batch is empty, and its last item is an error.
    pub async fn watch(
        &self,
        access: &Access,
        account: &Account,
        after: Option<u64>,
        prefix: String,
    ) -> Result<BoxStream<'static, Result<Batch, WatchError>>, WatchError> {
        if prefix.len() > Transaction::TOPIC_BYTES_MAX || !prefix.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(WatchError::InvalidPrefix);
        }
        match self {
            Backend::Replica(ingress) => {
                let watch = Watch::start(ingress, access, account, after, prefix).await?;
                Ok(watch.into_stream().boxed())
            }
            Backend::Gateway(gateway) => gateway.watch(after, prefix).await,
        }
    }
}

pub(crate) fn service_header(service: ServiceId) -> HeaderValue {
    service.to_string().try_into().expect("an id consists of hexadecimal digits")
}

/// The context of one call.
pub struct Context<'a> {
    /// The executor of the call.
    pub backend: &'a Backend,
    /// The caller's rights.
    pub access: &'a Access,
    /// The memory of the caller's connection.
    pub account: &'a Account,
    /// The time within which the call must be answered.
    pub timeout: Duration,
    /// The caller's id for the request, for the log.
    pub request_id: Option<&'a str>,
}

impl Context<'_> {
    fn caller(&self) -> &Caller {
        self.access.caller().unwrap_or(&Caller::ANONYMOUS)
    }

    /// Answers a linearizable query.
    pub async fn read(&self, body: Bytes) -> Result<Bytes, CallError> {
        let Context { backend, access, account, timeout, request_id } = *self;
        match backend {
            Backend::Replica(ingress) => Call { ingress, access, account, timeout, request_id }.read(body).await,
            Backend::Gateway(gateway) => gateway.read(self.caller(), body, timeout).await,
        }
    }

    /// Reads the active code's description of its routes.
    pub async fn description(&self) -> Result<Bytes, CallError> {
        let Context { backend, access, account, timeout, request_id } = *self;
        match backend {
            Backend::Replica(ingress) => Call { ingress, access, account, timeout, request_id }.description().await,
            Backend::Gateway(gateway) => gateway.description(self.caller(), timeout).await,
        }
    }

    /// Executes a request, at most once for the idempotency key if there is one. Sets `is_replayed` if the result is
    /// the one that the key already had.
    pub async fn write(&self, key: Option<Bytes>, body: Bytes, is_replayed: &mut bool) -> Result<Bytes, CallError> {
        let Context { backend, access, account, timeout, request_id } = *self;
        match backend {
            Backend::Replica(ingress) => {
                Call { ingress, access, account, timeout, request_id }.write(key, body, is_replayed).await
            }
            Backend::Gateway(gateway) => gateway.write(access, key, body, timeout, is_replayed).await,
        }
    }
}
