//! Decides when this replica has lost its leader. An ordinary election is too short to count.
//!
//! The loss fails the calls that have the metadata `hasleader: true`. Clients set it so that they leave a replica that
//! is cut off. All other watches and locks wait, as in etcd, because many clients never resume one.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::{StreamExt, stream};
use lockstep_etcd::Error;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::replica::Summary;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use super::Messages;

/// The time without a leader after which it counts as lost.
const ELECTION_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// This replica has yet to catch up with its first leader. See [`admission`](super::admission).
    Awaited,
    Known,
    BeingElected,
    Lost,
}

/// Whether this replica has a leader.
pub(super) struct Leadership(watch::Receiver<Leader>);

impl Leadership {
    pub fn start(ingress: &Arc<Ingress>) -> Self {
        let (publish, leader) = watch::channel(Leader::Awaited);
        super::spawn_while_serving(ingress, follow(Arc::clone(ingress), publish));
        Leadership(leader)
    }

    pub fn is_starting(&self) -> bool {
        *self.0.borrow() == Leader::Awaited
    }

    /// Waits until the leader is lost, or the replica stops.
    pub async fn lost(&self) {
        let _ = self.0.clone().wait_for(|leader| *leader == Leader::Lost).await;
    }

    /// Waits for the end of an election. It runs before a call, so the error means that nothing was executed.
    pub async fn require(&self) -> Result<(), Status> {
        match self.0.clone().wait_for(|leader| *leader != Leader::BeingElected).await.as_deref() {
            // Only a status call gets here during the start, and it has a better error.
            Ok(Leader::Known | Leader::Awaited) => Ok(()),
            Ok(_) => Err(Error::NoLeader.into()),
            Err(_) => Err(Error::Stopped.into()),
        }
    }

    /// Ends a stream with an error when the leader is lost.
    pub fn guard(&self, mut responses: Messages) -> Messages {
        let mut leader = self.0.clone();
        let mut ending = Some(Box::pin(async move {
            if leader.wait_for(|leader| *leader == Leader::Lost).await.is_ok() {
                Error::NoLeader
            } else {
                Error::Stopped
            }
        }));
        let guarded = stream::poll_fn(move |context| {
            // The error was the last item.
            let Some(loss) = &mut ending else { return Poll::Ready(None) };
            match loss.as_mut().poll(context) {
                Poll::Pending => responses.poll_next_unpin(context),
                Poll::Ready(error) => {
                    ending = None;
                    Poll::Ready(Some(Err(error.into())))
                }
            }
        });
        guarded.boxed()
    }
}

/// Returns whether a call has failed because it reached no leader in time.
pub(super) fn is_outage(status: &Status) -> bool {
    matches!(Error::behind(status), Some(Error::NoLeader | Error::Timeout))
}

/// Publishes the changes until the core thread stops.
async fn follow(ingress: Arc<Ingress>, publish: watch::Sender<Leader>) -> Option<()> {
    let mut status = ingress.running()?.published.summary.clone();
    status.wait_for(|status| status.leader.is_some() && !status.is_rebuilding).await.ok()?;
    loop {
        publish.send_replace(Leader::Known);
        until_leaderless(&mut status).await?;
        publish.send_replace(Leader::BeingElected);
        if timeout(ELECTION_MAX, until_leader_is_known(&mut status)).await.is_err() {
            publish.send_replace(Leader::Lost);
        }
        until_leader_is_known(&mut status).await?;
    }
}

async fn until_leader_is_known(status: &mut watch::Receiver<Summary>) -> Option<()> {
    status.wait_for(|status| status.leader.is_some()).await.ok().map(drop)
}

async fn until_leaderless(status: &mut watch::Receiver<Summary>) -> Option<()> {
    status.wait_for(|status| status.leader.is_none()).await.ok().map(drop)
}
