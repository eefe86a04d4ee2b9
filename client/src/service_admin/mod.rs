//! Admin calls to a whole service, in either fault model.
//!
//! In the crash model, a call goes to one replica after another (`failover`). In the Byzantine model, it is signed, and
//! the client's session finds a replica that cooperates. `error` decides for both which failures are worth a retry.

mod error;
mod failover;

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use lockstep_types::checked_import::{CheckedStep, Manifest};
use lockstep_types::{Change, CodeId, CodeLimits, Epoch, Height, ImportReply, ImportStep, ServiceId, Slot};
use lockstep_wire::{Membership, Role, StatusReport};
use tokio::time::{Instant, sleep};
use tonic::Code;

use self::error::kind_of_signed;
pub use self::error::{AdminErrorKind, ServiceAdminError};
use self::failover::{LastErrors, Limits, RETRY_PAUSE, Replicas};
use crate::{
    Activation, AdminClient, AdminError, Client, ClientError, ClientOptions, Credentials, SignedAdmin, SignedAdminError,
};

/// A client for the admin calls of a service. Every call is safe to repeat.
///
/// While the service is [unavailable](AdminErrorKind::Unavailable), the client repeats a call until the timeout of its
/// options. An upload, an activation, an import and a membership change can take longer than that, so an attempt at one
/// of them that has started runs to its end. So does any signed attempt. Cloning is cheap.
#[derive(Clone)]
pub struct ServiceAdmin {
    replicas: Replicas,
    /// Takes the calls that change a Byzantine service.
    signed: Option<SignedAdmin>,
    timeout: Duration,
    retries: bool,
}

impl fmt::Debug for ServiceAdmin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The token stays out of the output.
        f.debug_struct("ServiceAdmin").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl ServiceAdmin {
    /// Creates a client for a crash-tolerant service, which tries the endpoints in their order. Changes need the
    /// admin `token`, or an admin certificate in the routes.
    ///
    /// # Errors
    /// There is no endpoint.
    pub fn connect(options: ClientOptions, token: Option<&str>) -> Result<Self, ClientError> {
        if options.endpoints.is_empty() {
            return Err(ClientError::NoEndpoint);
        }
        let replicas = Replicas::new(options.endpoints, options.routes, token);
        Ok(ServiceAdmin { replicas, signed: None, timeout: options.timeout, retries: true })
    }

    /// Creates a client for a Byzantine service. Changes need the admin's `credentials`. Must be called within a Tokio
    /// runtime.
    ///
    /// # Errors
    /// As for [`Client::connect_signed`].
    pub fn connect_signed(options: ClientOptions, credentials: Credentials) -> Result<Self, ClientError> {
        let signed = Client::connect_signed(options.clone(), credentials)?.signed_admin();
        Ok(ServiceAdmin { signed, ..Self::connect(options, None)? })
    }

    /// Sets the time for which a call is repeated.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        ServiceAdmin { timeout, ..self }
    }

    /// Makes each call try each endpoint only once, and no other address. That suits a caller with a loop of its own,
    /// such as a controller.
    #[must_use]
    pub fn without_retries(self) -> Self {
        ServiceAdmin { retries: false, ..self }
    }

    /// Returns the calls that only a Byzantine service has.
    pub fn signed(&self) -> Option<&SignedAdmin> {
        self.signed.as_ref()
    }

    /// Returns the statuses of the endpoints that respond, which are at least one. Nothing proves what they say.
    ///
    /// # Errors
    /// No endpoint responded.
    pub async fn status_reports(&self) -> Result<Vec<StatusReport>, ServiceAdminError> {
        let limits = self.long_call();
        let mut errors = LastErrors::default();
        loop {
            let connections = self.replicas.connect_all().into_iter();
            let results = join_all(connections.map(|replica| async { replica?.status_report().await })).await;
            let mut reports = Vec::new();
            for result in results {
                match result {
                    Ok(report) => reports.push(report),
                    Err(error) => errors.record(error),
                }
            }
            if !reports.is_empty() {
                return Ok(reports);
            }
            if !errors.has_unavailable() || !limits.pause().await {
                return Err(errors.into_error());
            }
        }
    }

    /// Sets the state quota in bytes, or selects the automatic quota if `bytes` is `None`.
    ///
    /// # Errors
    /// The call is [refused](AdminErrorKind::Refused) while a member runs a release without quotas, or has not
    /// connected to the leader.
    pub async fn set_quota(&self, bytes: Option<NonZeroU64>) -> Result<(), ServiceAdminError> {
        if let Some(signed) = &self.signed {
            return self.call_signed(|| signed.set_quota(bytes)).await;
        }
        let call = |replica: AdminClient| async move { replica.with_timeout(self.timeout).set_quota(bytes).await };
        self.replicas.call(self.short_call(), call).await
    }

    /// Makes every replica take a snapshot at a new height, and returns that height.
    ///
    /// # Errors
    /// See [`ServiceAdminError`].
    pub async fn take_snapshot(&self) -> Result<Height, ServiceAdminError> {
        if let Some(signed) = &self.signed {
            return self.call_signed(|| signed.take_snapshot()).await;
        }
        let call = |replica: AdminClient| async move { replica.with_timeout(self.timeout).take_snapshot().await };
        self.replicas.call(self.short_call(), call).await
    }

    /// Changes the membership, and waits until the change is settled. Returns the new membership and the slot of the
    /// replica that the change concerns. A change that is already in effect succeeds.
    ///
    /// # Errors
    /// The call is [refused](AdminErrorKind::Refused) if the change is not allowed, or the epoch is not `expected`.
    pub async fn change_members(
        &self,
        change: Change,
        expected: Epoch,
    ) -> Result<(Membership, Slot), ServiceAdminError> {
        if let Some(signed) = &self.signed {
            return self.call_signed(|| signed.change_members(change, expected)).await;
        }
        let call = |replica: AdminClient| async move {
            match replica.change_members(change, expected).await {
                Ok(changed) => Ok(changed),
                Err(error) => Err(self.discount_if_follower(&replica, error).await),
            }
        };
        self.replicas.call(self.long_call(), call).await
    }

    /// A follower refuses every membership change with the code that the leader uses for a forbidden one. This turns a
    /// follower's refusal into a temporary error, and lets the next pass start at the leader.
    async fn discount_if_follower(&self, replica: &AdminClient, error: AdminError) -> AdminError {
        let AdminError::Refused { address, code: Code::FailedPrecondition, message } = &error else { return error };
        let is_leader = replica.status().await.is_ok_and(|status| status.role == Role::Leader);
        if is_leader {
            return error;
        }
        if self.retries
            && let Ok(located) = replica.locate().await
            && let Some(leader) = located.leader
            && let Ok(leader) = self.replicas.connect(&leader.address)
        {
            self.replicas.prefer(leader);
        }
        AdminError::Refused { address: address.clone(), code: Code::Unavailable, message: message.clone() }
    }

    /// Stores a state machine's code in the log, without activating it. `file` is a WebAssembly component, which may be
    /// compressed with gzip, and `id` is the SHA-256 of its uncompressed form.
    ///
    /// # Errors
    /// In the crash model, the call is [refused](AdminErrorKind::Refused) if the file is not a valid component with
    /// this hash. A Byzantine service finds that out only when it activates the code.
    pub async fn upload_code(&self, id: CodeId, file: Bytes) -> Result<(), ServiceAdminError> {
        let file = &file;
        if let Some(signed) = &self.signed {
            return self.call_signed(|| signed.upload_code(id, file.clone())).await;
        }
        let call = |replica: AdminClient| async move { replica.upload_code(id, file.clone()).await };
        self.replicas.call(self.long_call(), call).await
    }

    /// Waits until the voters have compiled stored code, and activates it with these limits. The result is never
    /// [`Activation::Compiling`]. Instead, `on_waiting` gets the service's explanation each time that it is not ready.
    ///
    /// The wait has no limit, so drop the future to end it. The service may then still activate the code.
    ///
    /// # Errors
    /// See [`ServiceAdminError`]. Each response of the service restarts the timeout.
    pub async fn activate_code(
        &self,
        id: CodeId,
        limits: CodeLimits,
        mut on_waiting: impl FnMut(&str),
    ) -> Result<Activation, ServiceAdminError> {
        let started = Instant::now();
        let mut may_be_migrating = false;
        loop {
            match self.try_activation(id, limits).await {
                Ok(Activation::Compiling { message }) => on_waiting(&message),
                // A Byzantine service answers nothing during a migration, so its silence is not final once it may have
                // the request.
                Err(ServiceAdminError::Signed(SignedAdminError::Unconfirmed { .. })) if self.retries => {
                    may_be_migrating = true;
                }
                Err(error) if may_be_migrating && error.kind() == AdminErrorKind::Unavailable => {}
                result => return result,
            }
            // Each signed attempt adds blocks to the chain, and a council's activation can wait for minutes.
            let pause = if self.signed.is_some() { RETRY_PAUSE.max(started.elapsed() / 16) } else { RETRY_PAUSE };
            sleep(pause).await;
        }
    }

    async fn try_activation(&self, id: CodeId, limits: CodeLimits) -> Result<Activation, ServiceAdminError> {
        if let Some(signed) = &self.signed {
            return self.call_signed(|| signed.activate_code(id, limits)).await;
        }
        let call = |replica: AdminClient| async move { replica.activate_code(id, limits).await };
        self.replicas.call(self.long_call(), call).await
    }

    /// Commits up to eight steps of an import in order. Returns the service's id and one reply for each step.
    ///
    /// # Errors
    /// In the crash model, the call is [refused](AdminErrorKind::Refused) by a replica that does not belong to
    /// `service`. A Byzantine service is always that of the credentials.
    pub async fn import(
        &self,
        service: Option<ServiceId>,
        steps: &[ImportStep],
    ) -> Result<(ServiceId, Vec<ImportReply>), ServiceAdminError> {
        if let Some(signed) = &self.signed {
            let send_all = || try_join_all(steps.iter().map(|step| signed.import(step.clone())));
            let replies = self.call_signed(send_all).await?;
            return Ok((signed.genesis().service, replies));
        }
        let call = |replica: AdminClient| async move { replica.import(service, steps).await };
        self.replicas.call(self.long_call(), call).await
    }

    /// Like [`Self::import`], for the steps of a checked import.
    ///
    /// # Errors
    /// The call is [refused](AdminErrorKind::Refused) in the crash model.
    pub async fn import_checked(
        &self,
        steps: &[CheckedStep],
    ) -> Result<(ServiceId, Vec<ImportReply>), ServiceAdminError> {
        let Some(signed) = &self.signed else {
            let reason = "only a Byzantine service takes a checked import".to_owned();
            return Err(ServiceAdminError::Signed(SignedAdminError::Refused { reason }));
        };
        let send_all = || try_join_all(steps.iter().map(|step| signed.import_checked(step.clone())));
        let replies = self.call_signed(send_all).await?;
        Ok((signed.genesis().service, replies))
    }

    /// Returns whether a council governs the service.
    ///
    /// # Errors
    /// See [`ServiceAdminError`].
    pub async fn has_council(&self) -> Result<bool, ServiceAdminError> {
        let Some(signed) = &self.signed else { return Ok(false) };
        self.call_signed(|| signed.has_council()).await
    }

    /// Returns the manifest of the import that the service's council has approved and begun, if there is one.
    ///
    /// # Errors
    /// See [`ServiceAdminError`].
    pub async fn approved_import(&self) -> Result<Option<Manifest>, ServiceAdminError> {
        let Some(signed) = &self.signed else { return Ok(None) };
        self.call_signed(|| signed.approved_import()).await
    }

    /// Repeats a signed call while the service is unavailable.
    async fn call_signed<T, F>(&self, call: impl Fn() -> F) -> Result<T, ServiceAdminError>
    where
        F: Future<Output = Result<T, SignedAdminError>>,
    {
        let limits = self.long_call();
        let mut unconfirmed = None;
        loop {
            let error = match call().await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if kind_of_signed(&error) != AdminErrorKind::Unavailable {
                return Err(ServiceAdminError::Signed(error));
            }
            // An attempt that was never sent must not hide an earlier one that may have taken effect.
            if matches!(error, SignedAdminError::Unconfirmed { .. }) {
                unconfirmed = Some(error.clone());
            }
            if !limits.pause().await {
                return Err(ServiceAdminError::Signed(unconfirmed.unwrap_or(error)));
            }
        }
    }

    /// Returns the limits of a call that starts now, and whose attempts may outlast the timeout.
    fn long_call(&self) -> Limits {
        let deadline = Instant::now() + self.timeout;
        Limits { retry_until: self.retries.then_some(deadline), cut_off: None }
    }

    /// Returns the limits of a call that starts now, and ends at the timeout.
    fn short_call(&self) -> Limits {
        Limits { cut_off: Some(Instant::now() + self.timeout), ..self.long_call() }
    }
}
