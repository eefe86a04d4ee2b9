//! Keeps clients away from a service that is being restored or that waits for a restore.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use lockstep_proof::{Frame, Request};
use lockstep_types::{Command, ImportState};
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{Refusal, v1};

use crate::Ingress;
use crate::replica::Running;

fn import_state(running: &Running) -> ImportState {
    running.published.views.borrow().as_ref().map(|view| view.import()).unwrap_or_default()
}

/// Returns whether this replica refuses requests until an import has finished.
#[inline]
pub(super) fn is_restoring(ingress: &Ingress, running: &Running) -> bool {
    if ingress.is_past_restore.load(Ordering::Relaxed) {
        return false;
    }
    match import_state(running) {
        ImportState::Possible => ingress.settings.await_restore,
        state if state.is_running() => true,
        _ => {
            ingress.is_past_restore.store(true, Ordering::Relaxed);
            false
        }
    }
}

/// Refuses a request to the state machine, or a change of its code, until the restore has finished.
pub(crate) fn check_restored(ingress: &Ingress, running: &Running) -> Result<(), Refusal> {
    if !is_restoring(ingress, running) {
        return Ok(());
    }
    let state = import_state(running);
    // A state that is being rebuilt may predate the restore, and so says nothing about its progress.
    if running.published.summary.borrow().is_rebuilding {
        return Err(ingress.refuse(Reason::NotStarted, "this replica is rebuilding its state; retry".to_owned()));
    }
    let message = match state {
        ImportState::Begun(progress) => {
            format!("the service is being restored ({} of {} parts)", progress.parts_done, progress.parts)
        }
        _ => "the service is waiting to be restored".to_owned(),
    };
    Err(ingress.refuse(Reason::NotStarted, format!("{message}; retry when the restore has finished")))
}

/// Returns whether a signed frame calls the state machine or changes its code.
pub(super) fn uses_machine(frame: &Frame) -> bool {
    use Command::{ActivateCode, Execute, UploadCode};
    frame.requests().iter().any(|request| {
        matches!(
            Request::decode(&**request),
            Ok(Request::Command(Execute { .. } | UploadCode { .. } | ActivateCode { .. })
                | Request::Keyed { .. }
                | Request::Query(_)
                | Request::Events(_))
        )
    })
}

/// Returns the status of the restore, if the service waits for one, is in one or has had one. A state that is being
/// rebuilt may predate the restore, and so proves nothing.
pub(crate) fn restore_status(ingress: &Ingress) -> Option<v1::RestoreStatus> {
    let state = match ingress.running() {
        Some(running) => running.published.view()?.import(),
        None => ImportState::default(),
    };
    match state {
        ImportState::Possible if ingress.settings.await_restore => Some(v1::RestoreStatus::default()),
        ImportState::Possible | ImportState::RuledOut => None,
        ImportState::Begun(progress) => Some(v1::RestoreStatus {
            source: Bytes::copy_from_slice(progress.source.as_bytes()),
            parts_done: progress.parts_done,
            parts: progress.parts,
            finished: progress.finished,
        }),
    }
}
