//! A graceful shutdown. During its first part, the replica still serves.
//!
//! Kubernetes sends SIGTERM while it is still removing the pod from its Service. A replica that closed its port at once
//! would refuse the connections that are routed to it until then. It therefore reports not ready, transfers leadership
//! and waits before it drains.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use lockstep_consensus::RoleName;
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_net::threads::blocking;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::process::{POLL_INTERVAL, Process, Running, hand_over};

/// The time that a leader waits for a successor.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time that shutdown waits for requests in flight, and the time that it then waits for the disk threads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that shutdown waits for the remaining connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Takes the process to [`Stage::Draining`]. A second signal skips all waiting.
pub(crate) async fn begin(process: &Process, second_signal: BoxFuture<'_, ()>) {
    tracing::info!("received a signal; shutting down");
    process.stage.send_replace(Stage::ShuttingDown);
    if let Some(running) = process.running() {
        tokio::select! {
            () = transfer_and_wait(running, process.args.shutdown_delay()) => {}
            () = second_signal => tracing::warn!("received a second signal; skipping the leadership transfer"),
        }
    }
    process.stage.send_replace(Stage::Draining);
}

/// Transfers leadership, and meanwhile keeps serving for `delay`, or until no peer is connected.
async fn transfer_and_wait(running: &Running, delay: Duration) {
    // Without a peer, the clients have no other replica to move to.
    let (_, waited) = tokio::join!(transfer_leadership(running), timeout(delay, until_alone(running)));
    let has_waited_in_full = waited.is_err() && !delay.is_zero();
    if has_waited_in_full {
        // An election during the delay may have chosen this replica again.
        transfer_leadership(running).await;
    }
}

async fn until_alone(running: &Running) {
    while !running.peers.is_alone() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Transfers leadership to any other voter if this replica is the leader.
async fn transfer_leadership(running: &Running) {
    let status = running.core.fresh_status().await;
    if status.role != RoleName::Leader || status.membership.newest.voters().len() == 1 {
        return;
    }
    let transferred = async {
        tokio::select! {
            leader = hand_over(running, None) => Some(leader),
            // If all replicas shut down together, the others may already be gone.
            () = until_alone(running) => None,
        }
    };
    match timeout(TRANSFER_TIMEOUT, transferred).await {
        Ok(Some(leader)) => tracing::info!(%leader, "transferred leadership"),
        Ok(None) => tracing::info!("skipping the leadership transfer; no peer is connected"),
        Err(_) => tracing::warn!(timeout = ?TRANSFER_TIMEOUT, "leadership transfer timed out; an election will follow"),
    }
}

/// Drains the requests in flight, then closes the peer port and stops the threads.
pub(crate) async fn close(process: &Arc<Process>, mut clients: JoinHandle<()>, peers: JoinHandle<()>) {
    let drain_timeout = DRAIN_TIMEOUT.max(process.args.shutdown_delay());
    let drained = timeout(drain_timeout, &mut clients).await.is_ok();
    if !drained {
        tracing::info!("timed out draining clients; they must retry on another replica");
    }

    process.stage.send_replace(Stage::Stopped);
    let mut open = vec![peers];
    // A task that has finished must not be awaited again.
    if !drained {
        open.push(clients);
    }
    let _ = timeout(CLOSE_TIMEOUT, futures::future::join_all(open)).await;

    let stopping = Arc::clone(process);
    let threads = blocking(move || stopping.stop_threads());
    if timeout(DRAIN_TIMEOUT, threads).await.is_err() {
        tracing::warn!("timed out waiting for the disk threads");
    }
    tracing::info!("stopped");
}
