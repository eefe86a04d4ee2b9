//! The commands of admin calls. Only an authorized call can obtain an [`Admin`], and nothing else commits them.

use std::time::Duration;

use lockstep_consensus::Reject;
use lockstep_engine::Operation;
use lockstep_machine::MachineView;
use lockstep_types::control::Control;
use lockstep_types::{Caller, Change, Command, Epoch, Height, Outcome};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::Ingress;
use super::errors::{not_executed, status};
use super::unsigned::UNSIGNED_ADMIN_CALL;

/// The right of one call to change the replicated state.
#[derive(Clone, Copy)]
pub(crate) struct Admin<'a>(&'a Ingress);

impl<'a> Admin<'a> {
    /// Checks the certificate or the token. Replicas can read the token, so the Byzantine model takes such a request
    /// only in a signed frame.
    pub async fn authorize(ingress: &'a Ingress, metadata: &MetadataMap) -> Result<Self, Status> {
        if ingress.process.args.is_byzantine() {
            return Err(not_executed(Status::invalid_argument(UNSIGNED_ADMIN_CALL)));
        }
        ingress.token.authorize(metadata).await.map(|()| Admin(ingress))
    }

    pub fn ingress(self) -> &'a Ingress {
        self.0
    }

    /// Returns a view of the machine that includes everything that was committed before this call.
    pub async fn view(self, timeout: Duration) -> Result<MachineView, Status> {
        self.0.current_view(timeout).await.map_err(status)
    }

    /// Proposes a membership change, and returns the height of its block.
    pub async fn change(self, change: Change, expected: Epoch) -> Result<Result<Height, Reject>, Status> {
        Ok(self.0.queue.change(&self.0.for_admin()?.core, change, expected).await?)
    }

    /// Makes the leader raise the feature level for an application, and returns whether it could.
    pub async fn allow_applications(self, timeout: Duration) -> Result<bool, Status> {
        let without_effect = Operation::Command(Caller::ADMIN.wrap(Control::Answer(Vec::new()).encode()));
        let outcome = self.0.submit(&self.0.account, without_effect, timeout, None).await.map_err(status)?;
        Ok(!matches!(outcome, Outcome::Invalid { .. }))
    }

    /// Commits a command. It is resent if the leader changes, so it must be safe to repeat.
    pub async fn commit(self, command: &Command, timeout: Duration) -> Result<Outcome, Status> {
        self.0.for_admin()?;
        self.0.submit(&self.0.account, Operation::Command(command.encode()), timeout, None).await.map_err(status)
    }
}
