//! Charges for responses, whose size is known only once they exist.
//!
//! A response holds its charge until the last reference to its bytes is dropped. A read whose response does not fit is
//! discarded, and repeated when it is its turn. The reply to a write cannot be repeated, so it may exceed the pool.
//! Further writes then wait before they are executed. The replies of one block are limited, which bounds the excess.

use bytes::Bytes;

use super::{Account, Charge, Claim, Exhausted, Pool};

/// Responses up to this size, which are the majority, are not counted. The charge for their call covers them.
pub const SMALL_REPLY_BYTES: usize = 1 << 10;
/// The room for which a write waits while the pool is exceeded. It is about the size of the largest reply.
const WRITE_REPLY_BYTES: usize = 1 << 20;

impl Account {
    /// Charges bytes that cannot be refused, even if they exceed the pool.
    #[inline]
    pub fn hold(&self, response: Bytes) -> Bytes {
        self.attach(Claim::Forced, response).expect("a forced claim succeeds")
    }

    /// Charges the reply to a read, unless it would have to wait.
    #[inline]
    pub fn hold_in_turn(&self, reply: Bytes) -> Option<Bytes> {
        self.attach(Claim::New, reply)
    }

    /// Charges a reply that the client can ask for again, unless it exceeds the connection's share.
    pub fn hold_within_share(&self, reply: Bytes) -> Option<Bytes> {
        self.attach(Claim::Started, reply)
    }

    /// Returns the room that a write must reserve for its reply before it is executed, if any. A connection without
    /// unread responses continues for longer, because the excess is not its doing.
    pub fn room_for_write(&self) -> Option<usize> {
        let ledger = self.0.budget.ledger(Pool::Responses);
        let tolerated = if self.held(Pool::Responses) > 0 { ledger.limit } else { ledger.limit.saturating_mul(2) };
        if ledger.used > tolerated { Some(WRITE_REPLY_BYTES) } else { None }
    }

    /// Returns the result of `read` once there is room for the size that it reports. The caller must have the response
    /// [held](Account::hold) before it yields, which the client port does for each part of a body.
    pub async fn read_in_turn<T, E, F>(&self, mut read: impl FnMut() -> F) -> Result<T, E>
    where
        E: From<Exhausted>,
        F: Future<Output = Result<(T, usize), E>>,
    {
        let mut turn: Option<Charge> = None;
        loop {
            // The block drops a result that does not fit, so that it takes no memory during the wait.
            let bytes = {
                let (result, bytes) = read().await?;
                // The data may have grown during the wait.
                let has_turn = turn.take().is_some_and(|mut turn| turn.raise_to(bytes).is_ok());
                if bytes <= SMALL_REPLY_BYTES || has_turn || self.admit(Pool::Responses, bytes).is_ok() {
                    return Ok(result);
                }
                bytes
            };
            turn = Some(self.wait(Pool::Responses, bytes).await?);
        }
    }

    /// Ties a charge to the bytes, which release it with their last reference. Returns `None` if the claim fails.
    #[inline]
    fn attach(&self, claim: Claim, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() <= SMALL_REPLY_BYTES {
            return Some(bytes);
        }
        let _charge = self.claim(Pool::Responses, claim, bytes.len()).ok()?;
        Some(Bytes::from_owner(ChargedBytes { bytes, _charge }))
    }
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
