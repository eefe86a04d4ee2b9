//! The events of the simulation and the kinds of faults.

use super::*;

/// Something that happens at a point in simulated time. An event with a `process` or `generation` is ignored if that
/// process or client has ended.
pub(super) enum Event {
    /// A peer message arrives.
    Deliver {
        from: usize,
        to: usize,
        /// The time at which it was sent. `None` marks a replayed old message, which a broken stream does not drop.
        sent: Option<Micros>,
        epoch: Epoch,
        message: Box<PeerMessage>,
    },
    /// Replica `to` notices that the connection from `from` has broken.
    PeerDisconnected {
        from: usize,
        to: usize,
    },
    /// Replica `from` learns that it could not forward a request.
    Unsent {
        from: usize,
        to: usize,
        id: u64,
        process: u64,
    },
    /// The engine's timer fires.
    Wake {
        replica: usize,
        process: u64,
    },
    /// The engine is polled for the events that have accumulated.
    Poll {
        replica: usize,
        process: u64,
    },
    /// A log batch becomes durable.
    Written {
        replica: usize,
        process: u64,
        batch: BatchSeq,
    },
    /// A job on the jobs thread finishes.
    JobDone {
        replica: usize,
        process: u64,
        done: Box<JobDone>,
    },
    /// A job on the log thread finishes.
    LogJobDone {
        replica: usize,
        process: u64,
        done: Box<JobDone>,
    },
    /// A process finishes starting.
    Started {
        replica: usize,
        process: u64,
    },
    /// A replica starts, if it is down.
    Restart {
        replica: usize,
    },
    /// A client request arrives at a replica.
    Request {
        requester: Requester,
        target: usize,
        timeout: Micros,
    },
    /// An answer arrives at a client.
    Answered {
        client: usize,
        generation: u64,
        target: usize,
        id: AttemptId,
        answer: ClientAnswer,
        leader: Option<Target>,
    },
    /// A client notices that its connection to a replica has broken.
    Disconnected {
        client: usize,
        generation: u64,
        target: usize,
        unsent: Vec<AttemptId>,
    },
    /// A session's timer fires.
    ClientWake {
        client: usize,
        generation: u64,
        at: Micros,
    },
    /// A client submits its next burst of requests.
    ClientBurst {
        client: usize,
    },
    /// The monitor sends its next request.
    Monitor,
    Workload(WorkloadEvent),
    Etcd(EtcdEvent),
    Fault(Fault),
    /// The current partition ends.
    RestoreLinks,
    /// A targeted crash occurs.
    Crash {
        replica: usize,
        process: u64,
        power: bool,
    },
    /// The simulated operator reconciles.
    Operate,
    /// The disks of all replicas are damaged.
    DamageQuorum,
    /// The fault phase ends.
    Heal,
    /// Progress is checked halfway through, or at the end of, the load that follows the fault phase.
    CheckProgress {
        half: bool,
    },
    /// The observation of a service with a damaged quorum ends.
    EndObservation,
    /// All clients are probed again while a minority is faulty.
    ProbeAgain,
    /// The replicas are checked for convergence.
    CheckConvergence,
}

impl Event {
    /// Returns the replica that handles this event and the event's source: 0 for clients, 1 for peers, 2 for the
    /// process itself. The event must wait while that replica is paused.
    pub(super) fn wakes(&self) -> Option<(usize, usize)> {
        match self {
            Event::Request { target: replica, .. } => Some((*replica, 0)),
            Event::Deliver { to: replica, .. } | Event::PeerDisconnected { to: replica, .. } => Some((*replica, 1)),
            Event::Unsent { from: replica, .. }
            | Event::Wake { replica, .. }
            | Event::Poll { replica, .. }
            | Event::Written { replica, .. }
            | Event::JobDone { replica, .. }
            | Event::LogJobDone { replica, .. }
            | Event::Started { replica, .. } => Some((*replica, 2)),
            Event::Workload(event) => event.wakes(),
            Event::Etcd(event) => event.wakes(),
            Event::Restart { .. }
            | Event::Answered { .. }
            | Event::Disconnected { .. }
            | Event::ClientWake { .. }
            | Event::ClientBurst { .. }
            | Event::Monitor
            | Event::Fault(_)
            | Event::RestoreLinks
            | Event::Crash { .. }
            | Event::Operate
            | Event::DamageQuorum
            | Event::Heal
            | Event::CheckProgress { .. }
            | Event::EndObservation
            | Event::ProbeAgain
            | Event::CheckConvergence => None,
        }
    }
}

/// A kind of fault. [`Faults`](crate::plan::Faults) describes each.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Partition,
    Crash,
    Blackout,
    HandOver,
    Hang,
    Pause,
    WallJump,
    ClientCrash,
    ClientCut,
    DiskLoss,
    Restore,
    Reconfigure,
    BitFlip,
    Corruption,
    DiskErrors,
    Misread,
}
