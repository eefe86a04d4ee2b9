//! The statement that the operator makes about this replica's site.
//!
//! The operators of different clusters cannot read each other's resources, but each reaches all replicas. A replica
//! only holds the statement for them, and does not act on it.

use std::sync::{Mutex, PoisonError};

use lockstep_wire::v1::SiteStatement;
use prost::Message as _;
use tonic::Status;

/// A relayed status must stay below the size limit of a peer's response.
const STATEMENT_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, Default)]
pub(crate) struct Site(Mutex<SiteStatement>);

impl Site {
    pub fn statement(&self) -> SiteStatement {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn announce(&self, statement: SiteStatement) -> Result<(), Status> {
        let bytes = statement.encoded_len();
        if bytes > STATEMENT_BYTES_MAX {
            let message = format!("the statement has {bytes} bytes; the limit is {STATEMENT_BYTES_MAX}");
            return Err(Status::invalid_argument(message));
        }
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = statement;
        Ok(())
    }
}
