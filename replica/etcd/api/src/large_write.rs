//! The response to a write that is too large for the core thread.
//!
//! The write has taken effect, so the response must reach the client whatever its size. Like a
//! [large range](super::large_range), it is read from a frozen copy of the store as the client downloads it.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_etcd::{Budget, Cursor, Error, Operation, Outline, Receipt, Response, View};
use lockstep_machine::FrozenStore;
use tokio::sync::oneshot;
use tonic::Status;

use super::Call;
use super::large_range::{PIECE_BYTES, RESPONSE_BYTES_MAX, WHOLE_BYTES_MAX};
use super::methods::Reply;
use super::state::measure;

/// An executed write whose response is too large to be built at once.
pub(super) struct LargeWrite {
    write: Arc<(Operation, Receipt)>,
    pinned: Weak<FrozenStore>,
    pin: oneshot::Sender<()>,
}

impl LargeWrite {
    /// Returns the error for a caller that cannot take the response in pieces.
    pub fn refuse(&self) -> Status {
        lost(self.revision(), &Error::ResponseTooLarge.into())
    }

    /// Returns the revision after the write.
    fn revision(&self) -> i64 {
        let (_, receipt) = &*self.write;
        receipt.revision
    }
}

/// Returns the error for a write that was executed but gets no response. No client or proxy retries after its code.
pub(super) fn lost(revision: i64, cause: &Status) -> Status {
    // What follows a semicolon is advice, such as to try another replica, which would contradict this error.
    let cause = cause.message().split(';').next().unwrap_or_default();
    Status::data_loss(format!(
        "lockstep: the request was executed at revision {revision}, so do not repeat it; its response is lost: {cause}"
    ))
}

impl Call {
    /// Builds a response in another thread, unless it must be downloaded.
    pub(super) async fn render_large(
        &self,
        write: Arc<(Operation, Receipt)>,
    ) -> Result<Result<Response, Box<LargeWrite>>, Status> {
        let (pinned, pin) = self.pin_for_download().await?;
        let shared = Arc::clone(&write);
        let render = move |view: View<'_>, budget: &mut Budget| {
            let allowed = Budget { bytes: budget.bytes.min(WHOLE_BYTES_MAX), ..*budget };
            let (operation, receipt) = &*shared;
            let (response, bytes) =
                measure(allowed, |allowed| lockstep_etcd::render(Some(view), operation, receipt, allowed));
            budget.charge_bytes(bytes)?;
            response
        };
        match self.read_large(Weak::clone(&pinned), render).await? {
            Err(Error::ResponseTooLarge) => Ok(Err(Box::new(LargeWrite { write, pinned, pin }))),
            result => Ok(Ok(result?)),
        }
    }

    /// Returns the response in pieces.
    pub(super) async fn download_response(self, large: Box<LargeWrite>) -> Result<Reply, Status> {
        let revision = large.revision();
        let (bytes, pieces) = self.pieces(*large).await.map_err(|cause| lost(revision, &cause))?;
        let pieces = pieces.map_err(move |cause| lost(revision, &cause)).boxed();
        Ok(Reply { first: Bytes::new(), rest: Some((bytes, pieces)) })
    }

    /// Returns the size of the response, and the stream of its pieces.
    async fn pieces(self, LargeWrite { write, pinned, pin }: LargeWrite) -> Result<(usize, super::Messages), Status> {
        let header = self.api.header(write.1.revision);
        let outline = move |view: View<'_>, budget: &mut Budget| Outline::new(view, &write.0, &write.1, header, budget);
        let outline = Arc::new(self.scan(pinned.upgrade(), outline).await??);
        let bytes = outline.encoded_len();
        if bytes > RESPONSE_BYTES_MAX {
            return Err(Error::ResponseTooLarge.into());
        }

        // In the pool for responses, the outlines could leave no room for their own pieces.
        let held = (pin, self.account.admit_stream(outline.memory())?);
        let pieces = stream::try_unfold((Some(Cursor::default()), held), move |(at, held)| {
            let call = self.clone();
            let outline = Arc::clone(&outline);
            let pinned = Weak::clone(&pinned);
            async move {
                let Some(at) = at else { return Ok::<_, Status>(None) };
                let read = move |view: View<'_>, budget: &mut Budget| {
                    let (piece, next) = outline.piece(view, at, PIECE_BYTES)?;
                    budget.charge_bytes(piece.len())?;
                    Ok((piece, next))
                };
                let (piece, next) = call.read_large(pinned, read).await??;
                Ok(Some((piece, (next, held))))
            }
        });
        Ok((bytes, pieces.boxed()))
    }
}
