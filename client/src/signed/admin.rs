//! The admin calls of a Byzantine service, which are signed requests with receipts.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_proof::{History, PublicKey, Request, decode_client_keys, decode_machine_status};
use lockstep_session::signed::{Proof, Submission};
use lockstep_session::{Outcome, Rejection};
use lockstep_types::council::REQUESTED_SNAPSHOT_PAUSE_MS;
use lockstep_types::limits::{CODE_CHUNK_BYTES, PACKED_CODE_BYTES_MAX};
use lockstep_types::{
    Change, ChangeError, CodeId, CodeLimits, Command, Configuration, Epoch, FailedMigration, Failure, FailureCode,
    Genesis, Height, ImportReply, ImportStep, MachineStatus, Slot,
};
use lockstep_wire::Membership;
use thiserror::Error;

use super::compilation::prepare;
use crate::client::outcome_of;
use crate::{ACTIVATE_CODE_TIMEOUT, Activation, Client, ClientError};

/// How long a membership change waits for the first receipt of its new epoch.
const NEW_EPOCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two snapshots that clients of a council's service ask for.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(REQUESTED_SNAPSHOT_PAUSE_MS);

/// An application is also turned away until all members have the feature level that it needs.
const BUSY: &str = "the service is busy, or a member runs a release that is too old for this code; repeat the call";

/// The reason why a call of [`SignedAdmin`] failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SignedAdminError {
    /// The service failed the request. The code is `NotAuthorized` if the client's key is not the admin key.
    #[error(transparent)]
    Failed(Failure),
    /// The request is not valid, or not in the service's current state.
    #[error("{reason}")]
    #[non_exhaustive]
    Refused {
        /// The explanation.
        reason: String,
    },
    /// The request may have been executed. It may also be executed later, until another admin request is. It is safe
    /// to repeat the call.
    #[error(
        "no replica confirmed the admin request within {waited:?}; it may or may not have been executed; \
         tried {tried}; it is safe to repeat it"
    )]
    #[non_exhaustive]
    Unconfirmed {
        /// How long the call waited.
        waited: Duration,
        /// Each endpoint and its last response or error.
        tried: String,
    },
    /// The client obtained no result.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// The admin calls of a service with the Byzantine fault model, obtained from [`Client::signed_admin`].
///
/// Every result is verified, and every call is safe to repeat. The calls that change something need the admin key, or
/// the approval of the [council](crate::council). They use the client's timeout for each request that they send.
#[derive(Clone, Debug)]
pub struct SignedAdmin {
    pub(super) client: Client,
    genesis: Genesis,
}

impl SignedAdmin {
    pub(super) fn new(client: Client, genesis: Genesis) -> Self {
        SignedAdmin { client, genesis }
    }

    /// Returns the genesis that the client trusts.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Authorizes a client key.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn add_client_key(&self, key: PublicKey) -> Result<(), SignedAdminError> {
        self.execute(Request::AddClientKey(key)).await.map(drop)
    }

    /// Revokes a client key, and ends the use of its sessions. It succeeds if the key is not authorized.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn revoke_client_key(&self, key: PublicKey) -> Result<(), SignedAdminError> {
        self.execute(Request::RevokeClientKey(key)).await.map(drop)
    }

    /// Returns the authorized client keys, without the admin key.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn client_keys(&self) -> Result<Vec<PublicKey>, SignedAdminError> {
        let result = self.client.inspect(Request::ClientKeys, |reply| decode_client_keys(&reply)).await?;
        result.map_err(SignedAdminError::Failed)
    }

    /// Returns the state machine's code, events and timers.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn machine_status(&self) -> Result<MachineStatus, SignedAdminError> {
        self.client.inspect(Request::MachineStatus, decode_machine_status).await?.map_err(SignedAdminError::Failed)
    }

    /// Returns the current members.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn membership(&self) -> Result<Membership, SignedAdminError> {
        let (_, receipt) = self.client.prove(Submission::Read(Request::MachineStatus)).await?;
        Ok(self.membership_in(&receipt.0))
    }

    /// Commits a read, and returns the height of its block. No block that was committed before the call is higher.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn height(&self) -> Result<Height, SignedAdminError> {
        let (_, receipt) = self.client.prove(Submission::Read(Request::MachineStatus)).await?;
        Ok(receipt.0.receipt.statement.height)
    }

    /// Changes the membership. Returns the new membership and the slot of the replica that the change concerns.
    ///
    /// `expected` is the epoch on which the caller based the change. A change that is already in effect succeeds.
    /// Nobody but the caller checks that a standby has caught up before it is promoted. Under a council, removing one
    /// of four voters [promotes the newest standby](lockstep_types::Configuration::heir).
    ///
    /// # Errors
    /// [`SignedAdminError::Refused`] if the change is not allowed, or the epoch is not `expected`.
    pub async fn change_members(
        &self,
        change: Change,
        expected: Epoch,
    ) -> Result<(Membership, Slot), SignedAdminError> {
        let before = self.membership().await?;

        // A signed change for a future epoch would stay valid, so the change is checked before it is signed.
        let applied = match before.configuration.heir(&change) {
            Some(_) if !self.has_council().await? => Err(ChangeError::TooFewVoters),
            _ => before.configuration.apply(&change),
        };
        let after = if before.configuration.holds(&change) {
            before
        } else {
            let configuration =
                applied.map_err(|error| refused(format!("the membership change is not allowed: {error}")))?;
            if before.configuration.epoch() == expected {
                self.send_change(change, expected, configuration).await?
            } else {
                before
            }
        };

        // Unless the change is in effect by now, the service is in another epoch than the caller expected.
        let slot = match change {
            Change::AddStandby { replica } => after.configuration.slot_of(replica),
            Change::Promote { slot } | Change::Remove { slot } => Some(slot),
        };
        if let Some(slot) = slot
            && after.configuration.holds(&change)
        {
            return Ok((after, slot));
        }
        let found = after.configuration.epoch().get();
        let expected = expected.get();
        Err(refused(format!("the membership change is for epoch {expected}, but the service is in epoch {found}")))
    }

    /// Sends a change that leads from `epoch` to `configuration`, and returns the membership that follows the attempt.
    async fn send_change(
        &self,
        change: Change,
        epoch: Epoch,
        configuration: Configuration,
    ) -> Result<Membership, SignedAdminError> {
        let (result, proof) = self.send(Request::ChangeMembers { change, epoch }, self.client.timeout()).await?;
        match result {
            Ok(()) => {
                // A receipt of the new epoch adds the change to the credentials, which the admin hands out.
                let client = self.client.with_timeout(self.client.timeout().min(NEW_EPOCH_TIMEOUT));
                let _ = client.inspect(Request::MachineStatus, Ok).await;
                Ok(Membership { configuration, height: proof.receipt.statement.height, settled: true })
            }
            Err(failure) if proof.receipt.statement.epoch == epoch => Err(SignedAdminError::Failed(failure)),
            // A failure in another epoch may be that of a repetition, whose first attempt has made the change.
            Err(_) => Ok(self.membership_in(&proof)),
        }
    }

    /// Sets the state quota in bytes, or removes it if `bytes` is `None`.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn set_quota(&self, bytes: Option<NonZeroU64>) -> Result<(), SignedAdminError> {
        self.execute(Request::Command(Command::SetQuota { bytes })).await.map(drop)
    }

    /// Makes every replica take a snapshot at a new height, and returns that height.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn take_snapshot(&self) -> Result<Height, SignedAdminError> {
        // A council's service spaces snapshots out. Any that follows the first refusal is as good as a new one.
        let deadline = Instant::now() + self.client.timeout() + SNAPSHOT_PAUSE;
        let mut first_refusal = None;
        loop {
            let (result, proof) = self.send(Request::Command(Command::Snapshot), self.client.timeout()).await?;
            let height = proof.receipt.statement.height;
            match result {
                Ok(()) => return Ok(height),
                Err(failure) if failure.code == FailureCode::Busy && Instant::now() < deadline => {
                    let refused_at = *first_refusal.get_or_insert(height);
                    // The detail of the refusal is the height of the last snapshot.
                    let digits = str::from_utf8(&failure.detail).unwrap_or_default();
                    if let Ok(last_snapshot) = digits.parse().map(Height::new)
                        && last_snapshot >= refused_at
                    {
                        return Ok(last_snapshot);
                    }
                    // The service sends no event when the pause between snapshots ends, so the client polls.
                    tokio::time::sleep(SNAPSHOT_PAUSE / 20).await;
                }
                Err(failure) => return Err(SignedAdminError::Failed(failure)),
            }
        }
    }

    /// Executes one step of an import. Concurrent calls are sent in the order in which they start.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn import(&self, step: ImportStep) -> Result<ImportReply, SignedAdminError> {
        let (result, proof) = self.send(Request::Command(Command::Import(step)), self.client.timeout()).await?;
        result.map_err(SignedAdminError::Failed)?;
        let reply = proof.receipt.replies.first().and_then(|reply| ImportReply::from_outcome(&reply.outcome));
        reply.ok_or_else(|| refused("the reply to the import is malformed".to_owned()))
    }

    /// Stores a state machine's code in the log, without activating it. `file` is a WebAssembly component of at most
    /// 16 MiB, which may be compressed with gzip, and `id` is the SHA-256 of its uncompressed form.
    ///
    /// No replica checks the file before [`activate_code`](Self::activate_code) makes it compile the code.
    ///
    /// # Errors
    /// See [`SignedAdminError`]. The failure is `Conflict` if another upload interfered.
    pub async fn upload_code(&self, id: CodeId, file: Bytes) -> Result<(), SignedAdminError> {
        if !(1..=PACKED_CODE_BYTES_MAX).contains(&file.len()) {
            let bytes = file.len();
            return Err(refused(format!(
                "the code has {bytes} bytes; it must have 1 to {PACKED_CODE_BYTES_MAX} after gzip"
            )));
        }
        let is_stored = async || self.machine_status().await.map(|status| status.deployment.stored(id).is_some());
        if is_stored().await? {
            return Ok(());
        }
        if let Some(draft) = self.client.draft() {
            for chunk in Command::upload(id, &file, CODE_CHUNK_BYTES) {
                draft.add(chunk.encode());
            }
            return Ok(());
        }

        let chunks: Vec<_> = Command::upload(id, &file, CODE_CHUNK_BYTES).collect();
        for chunk in chunks {
            self.execute(Request::Command(chunk)).await?;
        }
        if is_stored().await? { Ok(()) } else { Err(SignedAdminError::Failed(FailureCode::Conflict.into())) }
    }

    /// Makes the replicas compile stored code, and then activates it with these limits. Repeat the call while it
    /// returns [`Activation::Compiling`]. It allows at least [`ACTIVATE_CODE_TIMEOUT`] for the migration.
    ///
    /// # Errors
    /// See [`SignedAdminError`]. The failure is `Conflict` if other code was activated in the meantime.
    pub async fn activate_code(&self, id: CodeId, limits: CodeLimits) -> Result<Activation, SignedAdminError> {
        if !limits.is_valid() {
            let steps = CodeLimits::STEPS;
            let memory = CodeLimits::MEMORY_BYTES;
            return Err(refused(format!("the limits must be within {steps:?} steps and {memory:?} bytes of memory")));
        }

        let not_stored = || Activation::NotStored {
            message: format!("the service does not have the code with the SHA-256 {id}; upload it"),
        };
        let deployment = self.machine_status().await?.deployment;
        let is_active = deployment.active.is_some_and(|active| active.id == id);
        if is_active && deployment.limits == limits {
            return Ok(Activation::Active);
        }

        // The earlier requests of a draft may upload the code, so the replicas need not have it yet.
        let is_drafted = self.client.draft().is_some_and(|draft| !draft.requests().is_empty());
        if !is_drafted {
            if deployment.stored(id).is_none() {
                return Ok(not_stored());
            }
            let membership = self.membership().await?;
            if let Some(obstacle) = prepare(&self.client, &membership.configuration, id, limits).await? {
                return Ok(obstacle);
            }
        }

        let request = Request::Command(Command::ActivateCode { id, limits, expected_version: deployment.version });
        let timeout = self.client.timeout().max(ACTIVATE_CODE_TIMEOUT);
        let (result, _) = self.send(request, timeout).await?;
        let Err(failure) = result else {
            // Without a snapshot, every restart would need the replaced code again. A failure only costs that time.
            let _ = self.take_snapshot().await;
            return Ok(Activation::Active);
        };
        match failure.code {
            FailureCode::NoCode => Ok(not_stored()),
            FailureCode::Busy if failure.detail.is_empty() => Ok(Activation::Compiling { message: BUSY.to_owned() }),
            FailureCode::Busy => Ok(Activation::Compiling { message: String::from_utf8_lossy(&failure.detail).into() }),
            FailureCode::Conflict | FailureCode::Unsupported | FailureCode::NotAuthorized => {
                Err(SignedAdminError::Failed(failure))
            }
            _ => Ok(Activation::MigrationFailed { message: FailedMigration::explain(&failure) }),
        }
    }

    /// Executes an admin request, and returns the height of its block.
    async fn execute(&self, request: Request) -> Result<Height, SignedAdminError> {
        let (result, proof) = self.send(request, self.client.timeout()).await?;
        result.map_err(SignedAdminError::Failed)?;
        Ok(proof.receipt.statement.height)
    }

    /// Returns the result that the service computed for an admin request, and its proof.
    async fn send(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<(Result<(), Failure>, Box<Proof>), SignedAdminError> {
        self.submit(Submission::Admin { request, sequence: super::admin_sequence() }, timeout).await
    }

    /// Like [`Self::send`], for any submission.
    pub(super) async fn submit(
        &self,
        submission: Submission,
        timeout: Duration,
    ) -> Result<(Result<(), Failure>, Box<Proof>), SignedAdminError> {
        let (ticket, mut reply) = self.client.submit(submission, Instant::now() + timeout, true).await?;
        match (&reply.outcome, reply.proof.take()) {
            (Outcome::Rejected { reason: Rejection::Failed { failure } }, Some(proof)) => {
                Ok((Err(failure.clone()), proof))
            }
            (Outcome::Rejected { reason: Rejection::Failed { failure } }, None) => {
                Err(SignedAdminError::Failed(failure.clone()))
            }
            (Outcome::Rejected { reason: Rejection::Unanswered }, _) => {
                Err(ClientError::NeverSent { waited: timeout, tried: reply.tried }.into())
            }
            (Outcome::Unknown { .. }, _) => Err(SignedAdminError::Unconfirmed { waited: timeout, tried: reply.tried }),
            (_, proof) => {
                outcome_of(ticket, reply, timeout)?;
                Ok((Ok(()), proof.expect("the session proves every reply for which it is asked")))
            }
        }
    }

    /// Returns the members in the epoch of a proof that the session has verified.
    fn membership_in(&self, proof: &Proof) -> Membership {
        let mut history = History::new(&self.genesis);
        for change in &proof.changes {
            history.extend(change).expect("the session extended its history with the same changes");
        }
        let height = proof.changes.last().map_or(Height::ZERO, |change| change.header.height);
        Membership { configuration: history.newest().clone(), height, settled: true }
    }
}

pub(super) fn refused(reason: String) -> SignedAdminError {
    SignedAdminError::Refused { reason }
}
