//! What happens at a moment of a run.

use super::*;

pub(super) enum Event {
    Deliver {
        from: usize,
        to: usize,
        /// When it was sent; none: it comes from nowhere, as a very old message does, and no stream carries it.
        sent: Option<Micros>,
        epoch: Epoch,
        message: Box<PeerMessage>,
    },
    /// The connection of one replica to another broke.
    Parted {
        from: usize,
        to: usize,
    },
    /// A request could not be forwarded: the replica that tried hears so.
    Unsent {
        from: usize,
        to: usize,
        id: u64,
        process: u64,
    },
    Wake {
        replica: usize,
        process: u64,
    },
    Poll {
        replica: usize,
        process: u64,
    },
    Written {
        replica: usize,
        process: u64,
        batch: BatchSeq,
    },
    JobDone {
        replica: usize,
        process: u64,
        done: Box<JobDone>,
    },
    /// The same of what is done by whoever writes the log.
    Noted {
        replica: usize,
        process: u64,
        done: Box<JobDone>,
    },
    Started {
        replica: usize,
        process: u64,
    },
    Restart {
        replica: usize,
    },
    Request {
        asker: Asker,
        target: usize,
        timeout: Micros,
    },
    Answered {
        client: usize,
        generation: u64,
        target: usize,
        id: AttemptId,
        answer: ClientAnswer,
        leader: Option<Target>,
    },
    Disconnected {
        client: usize,
        generation: u64,
        target: usize,
        unsent: Vec<AttemptId>,
    },
    ClientWake {
        client: usize,
        generation: u64,
        at: Micros,
    },
    ClientWorks {
        client: usize,
    },
    Monitor,
    Fault(Fault),
    MendLinks,
    Crash {
        replica: usize,
        process: u64,
        power: bool,
    },
    Operate,
    Heal,
    /// The faults ended a while ago, and clients went on.
    Settled {
        half: bool,
    },
    Watched,
    ProbeAgain,
    Compare,
}

impl Event {
    /// The replica whose process takes it, and from which of its sources.
    pub(super) fn wakes(&self) -> Option<(usize, usize)> {
        match self {
            Event::Request { target: replica, .. } => Some((*replica, 0)),
            Event::Deliver { to: replica, .. } | Event::Parted { to: replica, .. } => Some((*replica, 1)),
            Event::Unsent { from: replica, .. }
            | Event::Wake { replica, .. }
            | Event::Poll { replica, .. }
            | Event::Written { replica, .. }
            | Event::JobDone { replica, .. }
            | Event::Noted { replica, .. }
            | Event::Started { replica, .. } => Some((*replica, 2)),
            Event::Restart { .. }
            | Event::Answered { .. }
            | Event::Disconnected { .. }
            | Event::ClientWake { .. }
            | Event::ClientWorks { .. }
            | Event::Monitor
            | Event::Fault(_)
            | Event::MendLinks
            | Event::Crash { .. }
            | Event::Operate
            | Event::Heal
            | Event::Settled { .. }
            | Event::Watched
            | Event::ProbeAgain
            | Event::Compare => None,
        }
    }
}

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
    Reshape,
    BitFlip,
    Rot,
    Failing,
    Misread,
}
