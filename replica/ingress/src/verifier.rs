//! The `verify` thread, which checks the signatures of the clients' frames.
//!
//! The frames of different connections share a batch, because that halves the cost of a signature. A batch takes at
//! most one job from each connection, so a client with many streams does not delay the others for long.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use lockstep_proof::{Ed25519, Frame, Verified, verify_all};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::threads::ExitOnPanic;
use lockstep_types::ServiceId;
use tokio::sync::oneshot;

/// The number of frames at which a batch takes no further job.
const BATCH_FRAMES: usize = 256;

/// One result for each frame of a job. `None` stands for a frame that is malformed or has an invalid signature.
type Results = Vec<Option<Verified<Frame>>>;

/// A handle of the thread. The thread exits when it is dropped.
pub(crate) struct FrameVerifier(Sender<Job>);

/// The frames that one stream has received. A stream has one job at a time, and its account pays for the frames.
struct Job {
    connection: usize,
    frames: Vec<Bytes>,
    reply: oneshot::Sender<Results>,
}

impl FrameVerifier {
    pub fn start(service: ServiceId, verifier: Arc<Ed25519>) -> io::Result<Self> {
        let (jobs, queue) = channel();
        std::thread::Builder::new().name("verify".to_owned()).spawn(move || run(service, &verifier, &queue))?;
        Ok(FrameVerifier(jobs))
    }

    /// Decodes and verifies frames that arrived on the connection with this account.
    pub(crate) async fn verify(&self, account: &Account, frames: Vec<Bytes>) -> Results {
        let (reply, results) = oneshot::channel();
        self.0.send(Job { connection: account.id(), frames, reply }).expect("the thread outlives its handle");
        results.await.expect("the thread answers every job")
    }
}

fn run(service: ServiceId, verifier: &Ed25519, queue: &Receiver<Job>) {
    let _guard = ExitOnPanic;
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            let Ok(job) = queue.recv() else { return };
            waiting.push_back(job);
        }
        waiting.extend(queue.try_iter());
        verify_batch(service, verifier, take_batch(&mut waiting));
    }
}

/// Takes the oldest jobs of distinct connections. Jobs that lose their turn to the same connection go to the back.
fn take_batch(waiting: &mut VecDeque<Job>) -> Vec<Job> {
    let mut batch = Vec::new();
    let mut connections = HashSet::new();
    let mut frames = 0;
    // The fixed count keeps the loop from visiting a job again that it has moved to the back.
    for _ in 0..waiting.len() {
        if frames >= BATCH_FRAMES {
            break;
        }
        let Some(job) = waiting.pop_front() else { break };
        if connections.insert(job.connection) {
            frames += job.frames.len();
            batch.push(job);
        } else {
            waiting.push_back(job);
        }
    }
    batch
}

/// Verifies the frames of all jobs together, and answers each job.
fn verify_batch(service: ServiceId, verifier: &Ed25519, batch: Vec<Job>) {
    let mut frames = Vec::new();
    let mut decoded = Vec::new();
    for bytes in batch.iter().flat_map(|job| &job.frames) {
        // A slice would keep the connection's whole buffer in memory while the frame is pending.
        let frame = Frame::from_bytes(Bytes::copy_from_slice(bytes));
        decoded.push(frame.is_ok());
        if let Ok(frame) = frame {
            frames.push(frame);
        }
    }

    // Only the decoded frames are verified. The others get `None` at their positions.
    let mut verified = verify_all(service, verifier, frames).into_iter();
    let mut results = decoded.into_iter().map(|is_decoded| if is_decoded { verified.next()?.ok() } else { None });
    for job in batch {
        let of_job = results.by_ref().take(job.frames.len()).collect();
        // The stream may have ended.
        let _ = job.reply.send(of_job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_with_many_jobs_does_not_delay_another() {
        let job = |connection| Job { connection, frames: vec![Bytes::new(); 64], reply: oneshot::channel().0 };
        let mut waiting: VecDeque<Job> = std::iter::repeat_n(1, 100).chain([2]).map(job).collect();
        let batch: Vec<usize> = take_batch(&mut waiting).iter().map(|job| job.connection).collect();
        assert_eq!((batch, waiting.len()), (vec![1, 2], 99));
    }
}
