//! A handle that keeps the receipt of its last call, so that the typed calls need no variants with receipts.

use std::sync::{Arc, Mutex, PoisonError};

use lockstep_proof::Request;
use lockstep_session::signed::Submission;

use super::SavedReceipt;
use crate::Client;
use crate::driver::{Call, Reply};

/// The place for the last receipt.
#[derive(Debug, Default)]
pub(crate) struct Recording(Mutex<Option<SavedReceipt>>);

impl Recording {
    /// Makes a call ask for the proof of its outcome.
    pub(crate) fn with_proof(call: Call) -> Call {
        let (ticket, submission, deadline, reply) = match call {
            Call::Execute { ticket, body, deadline, reply } => {
                (ticket, Box::new(Submission::Write { body, key: None }), deadline, reply)
            }
            Call::Read { ticket, body, deadline, reply } => {
                (ticket, Box::new(Submission::Read(Request::Query(body))), deadline, reply)
            }
            Call::Signed { ticket, submission, deadline, reply, .. } => (ticket, submission, deadline, reply),
            other => return other,
        };
        Call::Signed { ticket, submission, needs_proof: true, deadline, reply }
    }

    pub(crate) fn record(&self, reply: &Reply) {
        self.replace(reply.proof.clone().map(SavedReceipt));
    }

    fn replace(&self, receipt: Option<SavedReceipt>) -> Option<SavedReceipt> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), receipt)
    }
}

impl Client {
    /// Returns a handle that keeps the receipt of its last call for [`Client::take_receipt`], or `None` if the client
    /// has no credentials. This includes the calls of its [`Kv`](crate::Kv) and [`Machine`](crate::Machine), and the
    /// requests that the state machine rejects. Each request gets a signature of its own.
    pub fn keeping_receipts(&self) -> Option<Self> {
        // Only a client with credentials gets receipts.
        self.signing.as_ref()?;
        let mut handle = self.clone();
        handle.recording = Some(Arc::default());
        Some(handle)
    }

    /// Takes the receipt of the call that completed last on a handle from [`Client::keeping_receipts`] or on its
    /// clones. Returns `None` if the service did not answer that call.
    pub fn take_receipt(&self) -> Option<SavedReceipt> {
        self.recording.as_ref()?.replace(None)
    }
}
