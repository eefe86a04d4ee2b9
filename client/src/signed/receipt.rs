//! A receipt that is saved together with everything that is needed to verify it offline.

use bytes::Bytes;
use lockstep_proof::{Ed25519, Encoding, EpochChange, History, ProofError, Receipt, Request, verify};
use lockstep_session::signed::Proof;
use lockstep_types::{
    Configuration, DecodeError, Digest, Epoch, FailureCode, Genesis, Height, Outcome, ReplicaId, ServiceId,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::credentials::{from_json, to_json};
use crate::Epochs;

/// The version of the JSON format. Version 1 has the same fields, but its readers call a receipt invalid that a quorum
/// has signed. They also refuse unknown fields, so the further signatures cannot be hidden from them.
const VERSION: u32 = 2;

/// The proof of one reply: the request, its receipt, and the membership changes since the genesis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedReceipt(pub(super) Box<Proof>);

/// What a valid [`SavedReceipt`] proves: the service executed this request with this outcome, unless the keys of
/// all its signers were compromised before the verifier received it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proven {
    /// The service.
    pub service: ServiceId,
    /// The request.
    pub request: Request,
    /// Its outcome.
    pub outcome: Outcome,
    /// The epoch of the block.
    pub epoch: Epoch,
    /// The height of the block that returned the outcome. If a write was retried, an earlier block may have executed
    /// it.
    pub height: Height,
    /// The hash of that block.
    pub block: Digest,
    /// The execution digest after that block.
    pub execution: Digest,
    /// The voters that signed the receipt.
    pub signers: Vec<ReplicaId>,
    /// The members in the block's epoch.
    pub configuration: Configuration,
    /// The newest epoch that the verifier knew.
    pub newest_epoch: Epoch,
    /// True if a quorum of the block's epoch has signed, and not only f+1 voters.
    pub has_quorum: bool,
    /// True if f+1 of the signers are voters in the newest epoch, by that epoch's f. Otherwise its faulty voters and
    /// the removed ones together could have made the receipt at any time.
    pub has_current_signers: bool,
}

/// The reason why a saved receipt proves nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ReceiptError {
    /// The receipt cannot be parsed.
    #[error("the receipt is malformed: {0}")]
    Malformed(String),
    /// A membership change is invalid.
    #[error("the membership change that ends epoch {} is invalid: {error}", epoch.get())]
    #[non_exhaustive]
    Change {
        /// The epoch that the change should end.
        epoch: Epoch,
        /// The cause.
        error: ProofError,
    },
    /// The signatures or the Merkle path are invalid.
    #[error("the receipt is invalid: {0}")]
    Invalid(ProofError),
    /// The receipt does not answer the saved request.
    #[error("the receipt is invalid: it answers another request")]
    OtherRequest,
    /// The outcome concerns one attempt, which anyone could have made with a copy of the request.
    #[error("the receipt proves only that one attempt had no effect; another one may have executed the request")]
    NotFinal,
}

/// The JSON form. It holds the canonical encodings in hexadecimal, and no field that the signatures do not cover.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with the fields of a receipt")]
struct ReceiptFile {
    version: u32,
    request: String,
    receipt: String,
    epoch_changes: Vec<String>,
}

impl SavedReceipt {
    /// Returns the receipt as JSON. It contains the request and the reply.
    pub fn to_json(&self) -> String {
        let Proof { request, receipt, changes } = &*self.0;
        let epoch_changes = changes.iter().map(|change| hex::encode(change.encode())).collect();
        let request = hex::encode(request);
        let receipt = hex::encode(receipt.encode());
        to_json(&ReceiptFile { version: VERSION, request, receipt, epoch_changes })
    }

    /// Parses the result of [`to_json`](Self::to_json). It does not verify the receipt.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn from_json(json: impl AsRef<[u8]>) -> Result<Self, ReceiptError> {
        let file: ReceiptFile = from_json(json.as_ref()).map_err(ReceiptError::Malformed)?;
        if !(1..=VERSION).contains(&file.version) {
            let reason = format!("it has version {}, but this release reads up to {VERSION}", file.version);
            return Err(ReceiptError::Malformed(reason));
        }
        let changes = file.epoch_changes.iter().map(|change| decode("epochChanges", change, EpochChange::decode));
        Ok(SavedReceipt(Box::new(Proof {
            request: decode("request", &file.request, Ok)?,
            receipt: decode("receipt", &file.receipt, Receipt::decode)?,
            changes: changes.collect::<Result<_, _>>()?,
        })))
    }

    /// Verifies the receipt from the genesis alone, without contacting the service. Prefer
    /// [`verify_with`](Self::verify_with) if you know later membership changes.
    ///
    /// # Errors
    /// The receipt was altered, or it belongs to another service.
    pub fn verify(&self, genesis: &Genesis) -> Result<Proven, ReceiptError> {
        self.verify_with(genesis, &Epochs::new(genesis))
    }

    /// Like [`verify`](Self::verify), but also holds the receipt against known membership changes, such as those of
    /// [`Credentials::epochs`](crate::Credentials::epochs).
    ///
    /// # Errors
    /// The receipt was altered, belongs to another service, or contradicts `known`.
    pub fn verify_with(&self, genesis: &Genesis, known: &Epochs) -> Result<Proven, ReceiptError> {
        let Proof { request, receipt, changes } = &*self.0;
        let service = genesis.service;
        let verifier = Ed25519::default();

        // Follow the receipt's own changes from the genesis to the members that must have signed it.
        let mut own_history = History::new(genesis);
        for change in changes {
            let epoch = own_history.newest().epoch();
            let invalid = |error| ReceiptError::Change { epoch, error };
            let verified = verify(service, &verifier, change.clone()).map_err(invalid)?;
            let is_new = own_history.extend(&verified).map_err(invalid)?;
            if !is_new {
                return Err(invalid(ProofError::Epoch { found: change.header.epoch, expected: epoch }));
            }
        }
        let verified = verify(service, &verifier, receipt.clone()).map_err(ReceiptError::Invalid)?;
        verified.check(own_history.newest()).map_err(ReceiptError::Invalid)?;
        let configuration = own_history.newest().clone();

        // Neither those changes nor the receipt's block may contradict the changes that the verifier knows.
        let mut history = known.history().clone();
        for change in changes {
            let learned = history.learn(known.service(), &verifier, change.clone());
            learned.map_err(|error| ReceiptError::Change { epoch: change.header.epoch, error })?;
        }
        history.check_within_epoch(&receipt.statement).map_err(ReceiptError::Invalid)?;
        let newest = history.newest();
        let current_signers =
            receipt.signatures.iter().filter(|signature| signature.signer.voter_in(newest).is_ok()).count();

        // The receipt must answer the saved request.
        let digest = Digest::of(request);
        let reply = receipt.replies.iter().find(|reply| reply.request == digest).ok_or(ReceiptError::OtherRequest)?;
        if !is_final(&reply.outcome) {
            return Err(ReceiptError::NotFinal);
        }
        Ok(Proven {
            service,
            request: Request::decode(request.clone()).map_err(|error| ReceiptError::Malformed(error.to_string()))?,
            outcome: reply.outcome.clone(),
            epoch: receipt.statement.epoch,
            height: receipt.statement.height,
            block: receipt.statement.block,
            execution: receipt.statement.execution,
            signers: receipt.signatures.iter().map(|signature| signature.signer.replica_id()).collect(),
            newest_epoch: newest.epoch(),
            has_quorum: receipt.signatures.len() >= configuration.quorum(),
            has_current_signers: current_signers > newest.liars_max(),
            configuration,
        })
    }
}

/// Returns false for the outcomes that a faulty replica can obtain for an executed request, by replaying it or by
/// signing it with another key.
fn is_final(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Failed { failure } => !matches!(failure.code, FailureCode::NotAuthorized | FailureCode::Superseded),
        Outcome::Gap { .. }
        | Outcome::OverWindow { .. }
        | Outcome::AlreadyAcknowledged
        | Outcome::Evicted
        | Outcome::Invalid { .. } => false,
        Outcome::SessionOpened { .. }
        | Outcome::SessionClosed
        | Outcome::Replied { .. }
        | Outcome::Cancelled
        | Outcome::SnapshotPoint { .. } => true,
    }
}

fn decode<T>(field: &str, digits: &str, decode: fn(Bytes) -> Result<T, DecodeError>) -> Result<T, ReceiptError> {
    let malformed = |reason: String| ReceiptError::Malformed(format!("{field}: {reason}"));
    let bytes = hex::decode(digits).map_err(|_| malformed("expected pairs of hexadecimal digits".to_owned()))?;
    decode(bytes.into()).map_err(|error| malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use lockstep_proof::{AdminPin, Frame, Replies, SecretKey, Signer};
    use lockstep_types::{Block, BlockHeader, FaultModel, LogTime, View};

    use super::*;

    #[test]
    fn refusal_of_a_copied_request_proves_nothing() {
        let mut keys: Vec<SecretKey> = (1..=4).map(|seed| SecretKey::from_seed([seed; 32])).collect();
        keys.sort_by_key(Signer::public_key);
        let genesis = Genesis {
            service: ServiceId::from_bytes([0; 16]),
            fault_model: FaultModel::Byzantine,
            voters: keys.iter().map(|key| key.public_key().replica_id()).collect(),
            machine: "KeyValue".into(),
            sessions_max: 1,
            reply_bytes_max: 1,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        let genesis = AdminPin::seal(genesis, &keys[0].public_key());
        let (service, request, zero) = (genesis.service, Request::Query("get".into()).encode(), Digest::ZERO);
        let (epoch, view, height, log_time) = (Epoch::FIRST, View::ZERO, Height::new(1), LogTime::default());
        let header = BlockHeader { service, epoch, view, height, parent: zero, body: zero, log_time, change: None };
        let verify = |outcome: Outcome| {
            let frame = Frame::sign(service, &keys[3], [0; 16], 0, std::slice::from_ref(&request)).unwrap();
            let replies = Replies::new(&[frame], &[outcome]);
            let statement = replies.statement(&Block::new(header, Bytes::new()), zero);
            let signatures: Vec<_> = keys[..2].iter().map(|key| statement.sign(service, key).signature).collect();
            let receipt = replies.receipts(0, statement, &signatures).remove(0);
            SavedReceipt(Box::new(Proof { request: request.clone(), receipt, changes: Vec::new() })).verify(&genesis)
        };
        assert!(verify(Outcome::Failed { failure: FailureCode::Rejected.into() }).is_ok());
        for outcome in [Outcome::Failed { failure: FailureCode::NotAuthorized.into() }, Outcome::Evicted] {
            assert_eq!(verify(outcome), Err(ReceiptError::NotFinal));
        }
    }
}
