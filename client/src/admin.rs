//! Admin and health calls to a single replica. These calls use no session and are not retried.

use std::error::Error as _;
use std::future::Future;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use lockstep_types::limits::CODE_CHUNK_BYTES;
use lockstep_types::{Change, CodeId, CodeLimits, Epoch, Genesis, Height, ReplicaId, ServiceId, Slot};
use lockstep_wire::machine::code_id_bytes;
use lockstep_wire::v1::{admin_client, client_client};
use lockstep_wire::{Leader, Membership, ReplicaStatus, StatusReport, WireError, convert, limits, v1};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client};

use crate::endpoint;
use crate::routes::NO_ROUTE;
use crate::{AdminError, Routes, Way};

/// The default timeout of admin and health calls.
pub const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The default timeout of a leadership transfer or membership change. It allows for a view change.
pub const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The default timeout of [`AdminClient::take_snapshot`], which must commit a block.
pub const TAKE_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The default timeout of [`AdminClient::set_quota`], which must commit a block.
pub const SET_QUOTA_TIMEOUT: Duration = Duration::from_secs(10);

/// The default timeout of [`AdminClient::upload_code`], which transfers, checks and commits the whole file.
pub const UPLOAD_CODE_TIMEOUT: Duration = Duration::from_secs(120);

/// The default timeout of [`AdminClient::activate_code`]. It allows for a migration.
pub const ACTIVATE_CODE_TIMEOUT: Duration = Duration::from_secs(75);

/// The pause between the calls of [`AdminClient::activate_code_and_wait`].
const COMPILATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A client for the admin API of one replica. It connects on the first call and reconnects after a failure. Cloning is
/// cheap.
#[derive(Clone, Debug)]
pub struct AdminClient {
    address: String,
    pub(crate) channel: Channel,
    token: Option<MetadataValue<Ascii>>,
    timeout: Option<Duration>,
    /// The metadata that [`Self::holding_blocks`] has set.
    hold: Option<MetadataValue<Ascii>>,
}

impl AdminClient {
    /// Creates a client for the replica at `address` (`host:port`), without waiting for a connection. Calls that change
    /// anything need the service's admin `token`. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`AdminError::Other`] if the address is not `host:port` or the token is not printable ASCII.
    pub fn connect(address: &str, token: Option<&str>) -> Result<Self, AdminError> {
        Self::connect_by(&Routes::default(), address, token)
    }

    /// Like [`Self::connect`], but reaches the replica through `routes`. Errors and [`Self::address`] still use
    /// `address`. If the routes [use TLS](Routes::with_tls), the certificate's role decides, and `token` is ignored.
    ///
    /// # Errors
    /// As for [`Self::connect`], and [`AdminError::Unreachable`] if the routes are exclusive and do not cover
    /// `address`.
    pub fn connect_by(routes: &Routes, address: &str, token: Option<&str>) -> Result<Self, AdminError> {
        let other = |reason: String| AdminError::Other { address: address.to_owned(), reason };
        let destination = match routes.way(address) {
            Way::Route(destination) => Some(destination.to_string()),
            Way::Direct => None,
            Way::Nowhere => {
                return Err(AdminError::Unreachable { address: address.to_owned(), reason: NO_ROUTE.to_owned() });
            }
        };
        let channel = endpoint::channel(destination.as_deref().unwrap_or(address), routes.tls()).map_err(other)?;
        let token = match token {
            Some(token) if routes.tls().is_none() => {
                let mut value = MetadataValue::try_from(format!("Bearer {}", token.trim()))
                    .map_err(|_| other("the admin token is not printable ASCII".to_owned()))?;
                // Keep the token out of debug output.
                value.set_sensitive(true);
                Some(value)
            }
            _ => None,
        };
        Ok(AdminClient { address: address.to_owned(), channel, token, timeout: None, hold: None })
    }

    /// Sets one timeout for every call, in place of [`ADMIN_TIMEOUT`] and the other defaults.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Makes each read of blocks ask the replica to keep those above `height` for `time`, as far as its space allows.
    /// That replaces the earlier request of the same `reader`. Releases before 0.1.2 ignore it.
    #[must_use]
    pub fn holding_blocks(mut self, reader: u64, height: Height, time: Duration) -> Self {
        self.hold = format!("{reader} {} {}", height.get(), time.as_secs()).parse().ok();
        self
    }

    /// Returns the replica's address, as given.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the replica's status. The replica answers from local state, even if the service is unavailable.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn status(&self) -> Result<ReplicaStatus, AdminError> {
        Ok(self.status_report().await?.status)
    }

    /// Like [`Self::status`], but also returns the machine-readable reason why the replica is not ready.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn status_report(&self) -> Result<StatusReport, AdminError> {
        let mut client = self.client();
        let request = Request::new(v1::StatusRequest {});
        let response = self.call(ADMIN_TIMEOUT, client.status(request)).await?;
        StatusReport::try_from(response).map_err(|error| self.other(format!("invalid status: {error}")))
    }

    /// Bootstraps the service on this replica. Idempotent: returns false if the replica already had this genesis.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` if the replica has a different genesis.
    pub async fn genesis(&self, genesis: &Genesis) -> Result<bool, AdminError> {
        let mut client = self.client();
        let request = self.authorized(v1::GenesisRequest { genesis: Bytes::from(genesis.encode()) });
        Ok(self.call(ADMIN_TIMEOUT, client.genesis(request)).await?.created)
    }

    /// Asks the leader to transfer leadership to `target`, or to the most up-to-date voter if it is `None`. Waits until
    /// another replica leads, and returns that replica.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn hand_over(&self, target: Option<ReplicaId>) -> Result<ReplicaId, AdminError> {
        let mut client = self.client();
        let target = target.map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default();
        let request = self.authorized(v1::HandOverRequest { target });
        let answer = self.call(HAND_OVER_TIMEOUT, client.hand_over(request)).await?;
        convert::replica_id("leader_id", &answer.leader_id).map_err(|error| self.other(error.to_string()))
    }

    /// Makes every replica take a snapshot at a new height, and returns that height. Any replica accepts the call, and
    /// each call creates another snapshot point. The replicas write their snapshots in the background;
    /// [`ReplicaStatus::snapshots`] shows when they have finished.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `Unavailable` if there is no leader or no genesis, and `ResourceExhausted` if
    /// the service is overloaded.
    pub async fn take_snapshot(&self) -> Result<Height, AdminError> {
        let mut client = self.client();
        let request = self.authorized(v1::TakeSnapshotRequest {});
        let answer = self.call(TAKE_SNAPSHOT_TIMEOUT, client.take_snapshot(request)).await?;
        Ok(Height::new(answer.height))
    }

    /// Initializes the replica as a member of the service with this genesis, in the slot that [`Self::change_members`]
    /// assigned to it. Returns false if it already was that member.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` if the replica has a different genesis or slot.
    pub async fn join(&self, genesis: &Genesis, slot: Slot) -> Result<bool, AdminError> {
        let mut client = self.client();
        let request = v1::JoinRequest { genesis: Bytes::from(genesis.encode()), slot: slot.get() };
        Ok(self.call(ADMIN_TIMEOUT, client.join(self.authorized(request))).await?.created)
    }

    /// Changes the membership and waits until the change is committed and settled. Must be called on the leader.
    /// Returns the new membership and the slot of the replica that the change concerns.
    ///
    /// `expected` is the epoch on which the caller based the change, from [`ReplicaStatus::membership`]. A change that
    /// is already in effect succeeds immediately, so the call can be repeated.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` if the change is not allowed, the epoch is not `expected`,
    /// or this replica is not the leader.
    pub async fn change_members(&self, change: Change, expected: Epoch) -> Result<(Membership, Slot), AdminError> {
        use v1::change_members_request::Change as WireChange;
        let mut client = self.client();
        let change = match change {
            Change::AddStandby { replica } => WireChange::Add(convert::id_bytes(replica.as_bytes())),
            Change::Promote { slot } => WireChange::Promote(slot.get()),
            Change::Remove { slot } => WireChange::Remove(slot.get()),
        };
        let request =
            self.authorized(v1::ChangeMembersRequest { change: Some(change), expected_epoch: expected.get() });
        let answer = self.call(HAND_OVER_TIMEOUT, client.change_members(request)).await?;
        let membership = answer.membership.ok_or_else(|| self.other("the response has no membership".to_owned()))?;
        let membership = Membership::try_from(membership).map_err(|error| self.other(error.to_string()))?;
        Ok((membership, Slot::new(answer.slot)))
    }

    /// Stores a state machine's code in the log, without activating it. `file` is a WebAssembly component, which may be
    /// compressed with gzip, and `id` is the SHA-256 of its uncompressed form. Any replica accepts the call.
    /// Idempotent.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `InvalidArgument` if the file is not a valid component with this hash.
    pub async fn upload_code(&self, id: CodeId, file: Bytes) -> Result<(), AdminError> {
        let mut client = self.client();
        // An empty file still needs a first message, which carries the hash.
        let starts = (0..file.len().max(1)).step_by(CODE_CHUNK_BYTES);
        let mut parts = Vec::new();
        for start in starts {
            let end = file.len().min(start + CODE_CHUNK_BYTES);
            let sha256 = if start == 0 { code_id_bytes(id) } else { Bytes::new() };
            parts.push(v1::UploadCodeRequest { sha256, data: file.slice(start..end) });
        }
        let request = self.authorized(tokio_stream::iter(parts));
        self.call(UPLOAD_CODE_TIMEOUT, client.upload_code(request)).await.map(drop)
    }

    /// Makes the voters compile stored code, and then activates it with these limits. Any replica accepts the call.
    /// Idempotent: repeat it while it returns [`Activation::Compiling`].
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn activate_code(&self, id: CodeId, limits: CodeLimits) -> Result<Activation, AdminError> {
        use v1::activate_code_response::State;
        let mut client = self.client();
        let request =
            self.authorized(v1::ActivateCodeRequest { sha256: code_id_bytes(id), limits: Some(limits.into()) });
        let answer = self.call(ACTIVATE_CODE_TIMEOUT, client.activate_code(request)).await?;
        let state = answer.state();
        let message = answer.message;
        match state {
            State::Active => Ok(Activation::Active),
            State::Compiling => Ok(Activation::Compiling { message }),
            State::NotStored => Ok(Activation::NotStored { message }),
            State::CompilationFailed => Ok(Activation::CompilationFailed { message }),
            State::MigrationFailed => Ok(Activation::MigrationFailed { message }),
            State::Unspecified => Err(self.other(format!("unknown activation state {}: {message}", answer.state))),
        }
    }

    /// Sets the state quota in bytes, or selects the automatic quota if `bytes` is `None`. Any replica accepts the
    /// call. Idempotent.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` while a member runs a release without quotas, and
    /// `Unimplemented` if this replica does.
    pub async fn set_quota(&self, bytes: Option<NonZeroU64>) -> Result<(), AdminError> {
        let mut client = self.client();
        let request = self.authorized(v1::SetQuotaRequest { quota_bytes: bytes.map_or(0, NonZeroU64::get) });
        self.call(SET_QUOTA_TIMEOUT, client.set_quota(request)).await.map(drop)
    }

    /// Repeats [`Self::activate_code`] while the voters compile the code. After each such response, `keep_waiting`
    /// decides whether to go on. The result is [`Activation::Compiling`] only if it returns false.
    ///
    /// # Errors
    /// See [`AdminError`]. A failed call is not repeated.
    pub async fn activate_code_and_wait(
        &self,
        id: CodeId,
        limits: CodeLimits,
        mut keep_waiting: impl FnMut() -> bool,
    ) -> Result<Activation, AdminError> {
        loop {
            match self.activate_code(id, limits).await? {
                Activation::Compiling { .. } if keep_waiting() => tokio::time::sleep(COMPILATION_POLL_INTERVAL).await,
                activation => return Ok(activation),
            }
        }
    }

    /// Tells the replica at which peer addresses other members may be, so that it need not wait for a DNS cache.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `Unimplemented` if the replica runs a release without this call.
    pub async fn suggest_peers(&self, addresses: &[std::net::SocketAddr]) -> Result<(), AdminError> {
        let mut client = self.client();
        let addresses = addresses.iter().map(ToString::to_string).collect();
        let request = self.authorized(v1::SuggestPeersRequest { addresses });
        self.call(ADMIN_TIMEOUT, client.suggest_peers(request)).await.map(drop)
    }

    /// Gives the replica a statement about its site, which it shows in [`StatusReport::site`].
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `Unimplemented` if the replica runs a release without this call.
    pub async fn announce_site(&self, statement: v1::SiteStatement) -> Result<(), AdminError> {
        let mut client = self.client();
        let request = self.authorized(statement);
        self.call(ADMIN_TIMEOUT, client.announce_site(request)).await.map(drop)
    }

    /// Fetches the status of another member through this replica, in the crash model. It has no warnings.
    ///
    /// # Errors
    /// See [`AdminError`]. It also fails if the replica is not connected to that member.
    pub async fn relay_status(&self, member: Slot) -> Result<StatusReport, AdminError> {
        let mut client = self.client();
        let request = Request::new(v1::RelayStatusRequest { slot: member.get() });
        let response = self.call(ADMIN_TIMEOUT, client.relay_status(request)).await?;
        StatusReport::try_from(response).map_err(|error| self.other(format!("invalid status: {error}")))
    }

    /// Returns the replica's metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `Unimplemented` if the replica runs a release before 0.1.2.
    pub async fn metrics(&self) -> Result<String, AdminError> {
        let mut client = self.client();
        Ok(self.call(ADMIN_TIMEOUT, client.metrics(v1::MetricsRequest {})).await?.page)
    }

    /// Returns the leader and the members known to this replica, with their client addresses.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn locate(&self) -> Result<Located, AdminError> {
        let mut client = client_client::ClientClient::new(self.channel.clone());
        let request = Request::new(v1::LocateRequest {});
        let answer = self.call(ADMIN_TIMEOUT, client.locate(request)).await?;
        self.located(answer).map_err(|error| self.other(format!("invalid response: {error}")))
    }

    fn located(&self, answer: v1::LocateResponse) -> Result<Located, WireError> {
        let convert_all = |hints: Vec<v1::LeaderHint>| {
            hints.into_iter().filter_map(|hint| convert::leader(Some(hint)).transpose()).collect::<Result<_, _>>()
        };
        Ok(Located {
            service: convert::service_id("service_id", &answer.service_id)?,
            leader: convert::leader(answer.leader)?,
            voters: convert_all(answer.voters)?,
            standbys: convert_all(answer.standbys)?,
        })
    }

    /// Returns the health of the replica as a whole, which has the empty service name.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn health(&self) -> Result<Health, AdminError> {
        self.health_of("").await
    }

    /// Returns the health of the gRPC service with this name.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `NotFound` if the replica does not report on that service.
    pub async fn health_of(&self, service: &str) -> Result<Health, AdminError> {
        let mut client = health_client::HealthClient::new(self.channel.clone());
        let request = Request::new(HealthCheckRequest { service: service.to_owned() });
        let answer = self.call(ADMIN_TIMEOUT, client.check(request)).await?;
        Ok(match answer.status() {
            ServingStatus::Serving => Health::Serving,
            ServingStatus::NotServing => Health::NotServing,
            ServingStatus::Unknown | ServingStatus::ServiceUnknown => Health::Unknown,
        })
    }

    fn client(&self) -> admin_client::AdminClient<Channel> {
        admin_client::AdminClient::new(self.channel.clone())
            .max_decoding_message_size(limits::FRAME_BYTES_MAX)
            .max_encoding_message_size(limits::FRAME_BYTES_MAX)
    }

    /// Builds a request that carries the admin token. Only calls that need the token send it.
    pub(crate) fn authorized<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if let Some(hold) = &self.hold {
            request.metadata_mut().insert(limits::HOLD_BLOCKS, hold.clone());
        }
        request
    }

    /// Awaits a call for the client's timeout, or for `default` if it has none.
    pub(crate) async fn call<T>(
        &self,
        default: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AdminError> {
        let timeout = self.timeout.unwrap_or(default);
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.failed(&status)),
            Err(_) => Err(AdminError::Unreachable {
                address: self.address.clone(),
                reason: format!("no answer within {timeout:?}"),
            }),
        }
    }

    /// Classifies a failed call. A status generated by the transport has a source error, and one sent by the replica
    /// does not.
    fn failed(&self, status: &Status) -> AdminError {
        let address = self.address.clone();
        match status.source() {
            Some(cause) => AdminError::Unreachable { address, reason: endpoint::root_cause(cause) },
            None if endpoint::is_wrong_port(status) => {
                AdminError::Other { address, reason: endpoint::wrong_port_message() }
            }
            None if endpoint::page_status(status).is_some() => {
                AdminError::Unreachable { address, reason: crate::connection::describe_status(status) }
            }
            None => {
                let mut message = status.message().to_owned();
                if endpoint::requires_tls(status) {
                    message.insert_str(0, endpoint::MADE_IN_PLAINTEXT);
                }
                AdminError::Refused { address, code: status.code(), message }
            }
        }
    }

    pub(crate) fn other(&self, reason: String) -> AdminError {
        AdminError::Other { address: self.address.clone(), reason }
    }
}

/// The leader and the members known to one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Located {
    /// The service's identity. `None` before bootstrap.
    pub service: Option<ServiceId>,
    /// The leader, if it is known.
    pub leader: Option<Leader>,
    /// The voters whose addresses are known.
    pub voters: Vec<Leader>,
    /// The standbys (non-voting members) whose addresses are known.
    pub standbys: Vec<Leader>,
}

/// The result of [`AdminClient::activate_code`]. Unless it is `Active`, the code that was active stays active.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Activation {
    /// The code is active with the requested limits.
    Active,
    /// Some voters have not compiled the code yet. Repeat the call.
    Compiling {
        /// The replica's explanation.
        message: String,
    },
    /// The service does not have the code. Upload it.
    NotStored {
        /// The replica's explanation.
        message: String,
    },
    /// A voter could not compile the code.
    CompilationFailed {
        /// The replica's explanation.
        message: String,
    },
    /// The code's migration failed and was rolled back.
    MigrationFailed {
        /// The replica's explanation.
        message: String,
    },
}

/// The result of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum Health {
    /// The replica is ready.
    Serving,
    /// The replica is running but not ready.
    NotServing,
    /// The replica reported no definite status.
    Unknown,
}

/// Checks the readiness of the replica at `address` through `grpc.health.v1`, within [`ADMIN_TIMEOUT`].
///
/// # Errors
/// See [`AdminError`].
pub async fn health(address: &str) -> Result<Health, AdminError> {
    AdminClient::connect(address, None)?.health().await
}
