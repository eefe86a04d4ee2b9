//! The calls of a [checked import](lockstep_types::checked_import), with which a council restores a state.

use lockstep_session::signed::Submission;
use lockstep_types::checked_import::{CheckedStep, Manifest};
use lockstep_types::control::Control;
use lockstep_types::council::{Resolution, Step};
use lockstep_types::{Failure, FailureCode, ImportRefusal, ImportReply};

use super::admin::refused;
use super::{SignedAdmin, SignedAdminError, admin_sequence};

impl SignedAdmin {
    /// Executes one step of a checked import. The beginning needs the council's approval, and any authorized key may
    /// send the other steps. Concurrent calls are sent in the order in which they start.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn import_checked(&self, step: CheckedStep) -> Result<ImportReply, SignedAdminError> {
        let sequence = matches!(step, CheckedStep::Begin(_)).then(admin_sequence);
        let submission = Submission::Control { request: Control::Import(step).encode(), sequence };
        let (result, proof) = self.submit(submission, self.client.timeout()).await?;
        if let Err(failure) = result {
            return refusal_in(&failure).map(ImportReply::Refused).ok_or(SignedAdminError::Failed(failure));
        }
        let reply = proof.receipt.replies.first().and_then(|reply| ImportReply::from_outcome(&reply.outcome));
        reply.ok_or_else(|| refused("the reply to the import is malformed".to_owned()))
    }

    /// Returns the manifest of the import that the council has approved and begun, if there is one.
    ///
    /// # Errors
    /// See [`SignedAdminError`].
    pub async fn approved_import(&self) -> Result<Option<Manifest>, SignedAdminError> {
        // A restore is among the first proposals of a service, so the search starts with those.
        let passed = self.council(0).await?.passed;
        for number in 1..=passed {
            let resolution = self.council(number).await?.resolution;
            if let Some(manifest) = resolution.as_ref().and_then(begun_import) {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }
}

/// Returns the manifest of the import that a resolution has begun.
fn begun_import(resolution: &Resolution) -> Option<Manifest> {
    let mut executed = resolution.proposal.steps.iter().take(resolution.done as usize);
    executed.find_map(|step| {
        let Step::Request(request) = step else { return None };
        match Control::decode(request) {
            Ok(Control::Import(CheckedStep::Begin(manifest))) => Some(manifest),
            _ => None,
        }
    })
}

/// Returns the refusal that the failure of a step holds.
fn refusal_in(failure: &Failure) -> Option<ImportRefusal> {
    match (failure.code, ImportReply::decode(&failure.detail)) {
        (FailureCode::Rejected, Ok(ImportReply::Refused(refusal))) => Some(refusal),
        _ => None,
    }
}
