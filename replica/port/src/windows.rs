//! The flow-control windows of one HTTP/2 connection.
//!
//! A client sends on all of its streams at once, whether their calls have their turn or not. What it sends ahead waits
//! in the [inboxes](super::inbox). If that filled the connection's window, the calls that have their turn could never
//! receive the rest of their messages. Once much is waiting, the connection therefore narrows the windows of its
//! streams, which stops those that wait, and no longer counts the waiting bytes against its own window.
//!
//! ```text
//! unread bytes              stream window   connection window
//! none                      256 KiB         1 MiB               wide
//! 100 KB on 128 streams     256 KiB         1 MiB               still wide, below half of the connection's window
//! 1 MiB on 128 streams      8 KiB           2 MiB               narrow, and the unread bytes are added
//! none                      256 KiB         1 MiB               wide again
//! ```
//!
//! A window cannot be taken back, so a connection gets a large one only while there are few connections, or while it
//! sends much and memory is plentiful.

use lockstep_replica_net::budget::{Account, Pool};
use lockstep_replica_net::capacity::Capacity;

const CONNECTION_BYTES_MIN: usize = 64 << 10;
const CONNECTION_BYTES_MAX: usize = 16 << 20;
const STREAM_BYTES_MIN: usize = 2 << 10;

/// The sizes of the windows in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Windows {
    pub stream: u32,
    pub connection: u32,
}

impl Windows {
    /// Returns the windows of a connection on which nothing waits.
    pub fn wide(Capacity { budget, connections, .. }: &Capacity, account: &Account) -> Self {
        // The connections share an eighth of the pool for buffers.
        let shared_bytes = budget.size(Pool::Buffers) / 8;
        let is_spare = |pool| budget.used(pool) < budget.size(pool) / 4;
        let sends_much = account.held(Pool::Messages) + account.held(Pool::Pending) >= CONNECTION_BYTES_MIN / 2;
        let is_favoured = sends_much && is_spare(Pool::Messages) && is_spare(Pool::Buffers);
        // A favoured connection shares only with the others that are sending messages.
        let sharers = if is_favoured { budget.holders(Pool::Messages).max(1) } else { connections.open().max(4) };

        let stream = shared_bytes.min(CONNECTION_BYTES_MAX) / 4;
        let connection = (shared_bytes / sharers).clamp(CONNECTION_BYTES_MIN, CONNECTION_BYTES_MAX);
        Windows::of(stream, connection)
    }

    /// Returns the bytes that may wait on a connection whose streams are narrow.
    pub fn backlog_max(Capacity { budget, .. }: &Capacity) -> usize {
        let free = budget.size(Pool::Buffers).saturating_sub(budget.used(Pool::Buffers));
        free / 8 / budget.holders(Pool::Buffers).max(1)
    }

    /// Returns the windows that follow these, while `unread` bytes wait on this many `streams`.
    pub fn next(self, wide: Windows, unread: usize, streams: usize, backlog_max: impl FnOnce() -> usize) -> Windows {
        let wide_connection = wide.connection as usize;
        let stays_wide = self.stream == wide.stream && unread < wide_connection / 2;
        if unread == 0 || stays_wide {
            return wide;
        }

        // The streams that have unread bytes divide the backlog evenly. Their share is rounded down to a power of two.
        let backlog = backlog_max().clamp(wide_connection, CONNECTION_BYTES_MAX);
        let even_share = (backlog / streams.max(1)).max(1);
        let share = (1_usize << even_share.ilog2()).clamp(STREAM_BYTES_MIN, wide.stream as usize / 2);

        // Changes must be rare, because each one visits all streams on both ends.
        let current = self.stream as usize;
        let grows = share >= 4 * current && unread < backlog;
        let stream = if grows { share / 2 } else { share.min(current) };
        Windows::of(stream, backlog + unread)
    }

    /// Returns windows of these sizes, but of at most 1 GiB. HTTP/2 allows less than 2 GiB.
    fn of(stream: usize, connection: usize) -> Self {
        let [stream, connection] = [stream, connection].map(|bytes| bytes.min(1 << 30) as u32);
        Windows { stream, connection }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_stay_narrow_until_nothing_waits() {
        let wide = Windows::of(256 << 10, 1 << 20);
        assert_eq!(wide.next(wide, 100_000, 128, || 0), wide);
        let narrow = wide.next(wide, 1 << 20, 128, || 0);
        assert_eq!(narrow, Windows::of(8 << 10, 2 << 20));
        assert_eq!((narrow.next(wide, 1, 1, || 0).stream, narrow.next(wide, 0, 128, || 0)), (64 << 10, wide));
    }
}
