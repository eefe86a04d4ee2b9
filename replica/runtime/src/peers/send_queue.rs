//! The bounded send queue for one peer. A message that does not fit is dropped and counted.
//!
//! Bulk messages wait in a list of their own, and leave only while no other message waits. Each list keeps its order:
//!
//! ```text
//! pushed:    Forward 1, Propose, Chunk (256 KiB), Ack, Forward 2
//!
//! messages:  Propose, Ack
//! bulk:      Forward 1, Chunk, Forward 2
//!
//! frames:    [Propose, Ack]  [Forward 1]  [Chunk]  [Forward 2]
//! ```
//!
//! The chunk exceeds the target size of a frame of bulk messages, so it travels alone.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockstep_bft::Traffic;
use lockstep_engine::{Lane, Outgoing, PeerMessage};
use lockstep_wire::limits;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use super::express::Express;

/// The byte limit of a queue. It fits a leader's full window of maximum-size blocks, so a short stall drops nothing.
const BYTES_MAX: usize = 48 << 20;
/// The message limit of a queue.
const MESSAGES_MAX: usize = 1 << 16;
/// The target size of a frame.
const FRAME_BYTES: usize = 1 << 20;
/// The target size of a frame of bulk messages. It is small because consensus messages wait behind it.
const BULK_BYTES: usize = 64 << 10;

/// The send queue for one peer.
pub(crate) struct SendQueue {
    state: Mutex<State>,
    /// Wakes the stream when the queue stops being empty, or when a newer stream replaces it.
    filled: Notify,
    connected: Gauge,
    sent: Counter,
    dropped: Counter,
}

#[derive(Default)]
struct State {
    /// The number of the stream that drains the queue. While it is `None`, nothing is queued.
    stream: Option<u64>,
    /// The boot count of the peer process at the other end of that stream.
    boot: u64,
    /// The number of the latest stream that was attached, even if it has ended.
    last_stream: u64,
    messages: VecDeque<Outgoing>,
    /// Forwarded requests and frames, and snapshot chunks, which have a lower priority than consensus. Markers are here
    /// because they must overtake nothing.
    bulk: VecDeque<Outgoing>,
    /// The size of the messages in both lists.
    bytes: usize,
    express: Option<Express>,
}

/// A stream's exclusive right to drain the queue. Dropping it disconnects the send queue, unless a newer stream has
/// taken over.
pub(crate) struct Drain<'a> {
    send_queue: &'a SendQueue,
    stream: u64,
}

impl SendQueue {
    pub fn new(metrics: &crate::metrics::Metrics) -> Self {
        SendQueue {
            state: Mutex::default(),
            filled: Notify::new(),
            connected: metrics.peers_connected.clone(),
            sent: metrics.peer_sent.clone(),
            dropped: metrics.peer_dropped.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a message. Returns false if it was dropped.
    pub fn push(&self, outgoing: Outgoing) -> bool {
        let size = outgoing.message.size();
        let mut queue = self.lock();
        if queue.stream.is_none() {
            return false;
        }

        // The lane counts only if it leads to the same process as the stream. If it is closed or full, an express
        // message is queued like any other.
        let express = queue.express.as_ref().filter(|express| express.boot == queue.boot);
        if outgoing.lane == Lane::Express
            && let Some(express) = express
            && express.send(&outgoing)
        {
            self.sent.inc();
            return true;
        }
        match outgoing.message {
            // A probe on this lane would measure nothing, and an earlier release would close the stream.
            PeerMessage::Probe(_) => return false,
            // A peer without an express lane may be of such a release.
            PeerMessage::Marker { .. } if express.is_none() => return false,
            _ => {}
        }

        let is_full = queue.len() >= MESSAGES_MAX || queue.bytes + size > BYTES_MAX;
        if is_full {
            drop(queue);
            self.dropped.inc();
            return false;
        }
        queue.bytes += size;
        match &outgoing.message {
            PeerMessage::Forward { .. }
            | PeerMessage::Chunk { .. }
            | PeerMessage::Block { .. }
            | PeerMessage::Marker { .. } => queue.bulk.push_back(outgoing),
            PeerMessage::Byzantine(bytes) if Traffic::of(bytes) == Traffic::Requests => {
                queue.bulk.push_back(outgoing);
            }
            _ => queue.messages.push_back(outgoing),
        }

        // The stream waits only if it has found the queue empty.
        let was_empty = queue.len() == 1;
        drop(queue);
        if was_empty {
            self.filled.notify_one();
        }
        true
    }

    /// Replaces the express lane, unless that leads to a newer process.
    pub(super) fn set_express(&self, express: Express) {
        let current = &mut self.lock().express;
        if current.as_ref().is_none_or(|current| current.boot <= express.boot) {
            *current = Some(express);
        }
    }

    /// Returns whether a stream is draining the queue.
    pub fn is_connected(&self) -> bool {
        self.lock().stream.is_some()
    }

    /// Returns whether that stream leads to the peer process with boot count `boot`, or to a newer one.
    pub fn is_connected_to(&self, boot: u64) -> bool {
        let queue = self.lock();
        queue.stream.is_some() && queue.boot >= boot
    }

    /// Attaches a stream to the peer process with boot count `boot`, replacing a stream to an older process. Returns
    /// `None` if a stream to the same or a newer process is attached.
    pub fn connect(&self, boot: u64) -> Option<Drain<'_>> {
        let mut queue = self.lock();
        if queue.stream.is_some() && queue.boot >= boot {
            return None;
        }
        if queue.stream.is_none() {
            assert_eq!(queue.len(), 0, "nothing is queued without a stream");
            self.connected.inc();
        }

        queue.boot = boot;
        queue.last_stream += 1;
        queue.stream = Some(queue.last_stream);
        queue.clear();
        let stream = queue.last_stream;
        drop(queue);
        // Wake the replaced stream so that it ends.
        self.filled.notify_waiters();
        Some(Drain { send_queue: self, stream })
    }
}

impl Drain<'_> {
    /// Waits for messages and returns about one frame of them, or `None` once a newer stream has taken over. This
    /// method is cancel safe.
    pub async fn next(&self) -> Option<Vec<Outgoing>> {
        loop {
            let filled = self.send_queue.filled.notified();
            {
                let mut queue = self.send_queue.lock();
                if queue.stream != Some(self.stream) {
                    return None;
                }
                if queue.len() > 0 {
                    let messages = queue.take_frame();
                    drop(queue);
                    self.send_queue.sent.inc_by(messages.len() as u64);
                    return Some(messages);
                }
            }
            filled.await;
        }
    }
}

impl State {
    fn len(&self) -> usize {
        self.messages.len() + self.bulk.len()
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.bulk.clear();
        self.bytes = 0;
    }

    /// Removes the messages of the next frame. A message that exceeds the target size gets a frame of its own.
    fn take_frame(&mut self) -> Vec<Outgoing> {
        let (messages, limit) =
            if self.messages.is_empty() { (&mut self.bulk, BULK_BYTES) } else { (&mut self.messages, FRAME_BYTES) };
        let mut bytes = 0;
        let mut count = 0;
        for message in messages.iter().take(limits::FRAME_PEER_MESSAGES_MAX) {
            let size = message.message.size();
            if count > 0 && bytes + size > limit {
                break;
            }
            bytes += size;
            count += 1;
        }

        let frame = messages.drain(..count).collect();
        self.bytes -= bytes;
        debug_assert_eq!(self.bytes == 0, self.len() == 0, "`bytes` counts exactly the queued messages");
        frame
    }
}

impl Drop for Drain<'_> {
    fn drop(&mut self) {
        let mut queue = self.send_queue.lock();
        if queue.stream == Some(self.stream) {
            queue.stream = None;
            queue.clear();
            self.send_queue.connected.dec();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lockstep_consensus::Message;
    use lockstep_types::{Epoch, Slot};

    use super::*;
    use crate::metrics::Metrics;

    fn message(bytes: usize) -> Outgoing {
        let command = Bytes::from(vec![0; bytes]);
        Outgoing::new(Slot::new(2), Epoch::FIRST, PeerMessage::Forward { id: 1, command })
    }

    #[tokio::test]
    async fn disconnected_queue_takes_nothing() {
        let metrics = Metrics::new();
        let send_queue = SendQueue::new(&metrics);
        send_queue.push(message(1));
        let drain = send_queue.connect(1).expect("no other stream");
        send_queue.push(message(2));
        assert_eq!(drain.next().await.expect("connected").len(), 1);
        assert_eq!(metrics.peer_dropped.get(), 0);
    }

    #[tokio::test]
    async fn full_queue_drops_and_counts() {
        let metrics = Metrics::new();
        let send_queue = SendQueue::new(&metrics);
        let drain = send_queue.connect(1).expect("no other stream");
        for _ in 0..60 {
            send_queue.push(message(1 << 20));
        }
        assert_eq!(metrics.peer_dropped.get(), 13, "47 of 60 fit into 48 MiB with their overhead");
        assert_eq!(drain.next().await.expect("connected").len(), 1, "a frame holds about 1 MiB");
    }

    #[tokio::test]
    async fn forwarded_requests_and_chunks_have_lower_priority() {
        let send_queue = SendQueue::new(&Metrics::new());
        let drain = send_queue.connect(1).expect("no other stream");
        let chunk = PeerMessage::Chunk { digest: lockstep_types::Digest::ZERO, bytes: Some(vec![0; 256 << 10].into()) };
        for _ in 0..5 {
            send_queue.push(message(50_000));
            send_queue.push(Outgoing { message: chunk.clone(), ..message(0) });
        }
        let view = lockstep_types::View::new(1, Slot::new(2));
        let reply = PeerMessage::Consensus(Message::HeartbeatReply { view, round: 1 });
        send_queue.push(Outgoing::new(Slot::new(2), Epoch::FIRST, reply.clone()));
        let frame = drain.next().await.expect("connected");
        assert!(frame.len() == 1 && frame[0].message == reply);
        let mut forwarded = 0;
        while forwarded < 10 {
            let frame = drain.next().await.expect("connected");
            assert_eq!(frame.len(), 1, "a frame of bulk messages is small");
            forwarded += 1;
        }
    }

    #[tokio::test]
    async fn express_message_takes_the_ordered_lane_only_if_there_is_no_other() {
        let send_queue = SendQueue::new(&Metrics::new());
        let drain = send_queue.connect(2).expect("no other stream");
        let urgent = Outgoing { lane: Lane::Express, message: PeerMessage::ReadIndex { id: 1 }, ..message(0) };
        let marker = PeerMessage::Marker { sent: Default::default(), padding: Bytes::new() };
        let marker = Outgoing { message: marker, ..message(0) };
        let (responses, mut express) = tokio::sync::mpsc::channel(4);

        send_queue.set_express(Express::new(1, &responses));
        assert!(!send_queue.push(marker.clone()), "the peer's new process may be of an earlier release");
        assert!(send_queue.push(urgent.clone()));
        assert_eq!(drain.next().await.expect("connected")[0].message, urgent.message);

        send_queue.set_express(Express::new(2, &responses));
        assert!(send_queue.push(message(1)));
        assert!(send_queue.push(marker.clone()));
        assert!(send_queue.push(urgent));
        assert_eq!(express.try_recv().unwrap().unwrap().express.len(), 1);
        assert_eq!(drain.next().await.expect("connected")[1].message, marker.message, "a marker overtakes nothing");
    }

    #[tokio::test]
    async fn stream_to_restarted_peer_replaces_older_stream() {
        let metrics = Metrics::new();
        let send_queue = SendQueue::new(&metrics);
        let older = send_queue.connect(1).expect("no other stream");
        let newer = send_queue.connect(2).expect("a later process of the same replica");
        send_queue.push(message(1));
        assert!(older.next().await.is_none());
        drop(older);
        assert_eq!(newer.next().await.expect("still connected").len(), 1);
        assert_eq!(metrics.peers_connected.get(), 1);
        drop(newer);
        assert_eq!(metrics.peers_connected.get(), 0);
    }

    #[tokio::test]
    async fn second_stream_to_same_process_is_refused() {
        let metrics = Metrics::new();
        let send_queue = SendQueue::new(&metrics);
        let first = send_queue.connect(1).expect("no other stream");
        assert!(send_queue.connect(1).is_none(), "the same process at another address");
        drop(first);
        assert!(send_queue.connect(1).is_some());
    }
}
