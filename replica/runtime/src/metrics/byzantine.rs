//! The metrics of the Byzantine fault model.

use std::time::Duration;

use lockstep_bft::Fault;
use lockstep_engine::Status;
use lockstep_proof::Receipt;
use lockstep_replica_ingress::errors::RefusalLabel;
use lockstep_telemetry::{metrics, signed};
use lockstep_types::{Outcome, Slot};
use lockstep_wire::v1::submit_response::Hint;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::{COMMAND, KindLabel, Metrics};

metrics! {
    pub(crate) struct ByzantineMetrics {
        /// Round of the height that is being decided; above 0 while the voters replace a leader
        round: Gauge = "byzantine_round",
        /// Current members against which this replica holds two conflicting signed votes or proposals
        faulty_members: Gauge = "byzantine_faulty_members",
        /// Memory of the frames that wait for a block and of the messages for later heights
        buffered_bytes: Gauge = "byzantine_buffered_bytes",
        /// Requests in the frames that this replica has answered with receipts
        replies: Counter = "byzantine_replies",
        /// Messages that Byzantine consensus rejected, by sender and reason
        faults: Family<FaultLabels, Counter> = "byzantine_peer_faults",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FaultLabels {
    peer: String,
    reason: &'static str,
}

impl ByzantineMetrics {
    pub(super) fn observe_status(&self, status: &Status) {
        let Some(byzantine) = &status.byzantine else { return };
        let members =
            byzantine.evidence.iter().filter_map(|evidence| status.membership.newest.slot_of(evidence.offender()));
        self.faulty_members.set(signed(members.count() as u64));
        self.round.set(byzantine.round.into());
        self.buffered_bytes.set(signed(byzantine.buffered_bytes as u64));
    }

    pub fn observe_fault(&self, peer: Slot, fault: Fault) {
        self.faults.get_or_create(&FaultLabels { peer: peer.to_string(), reason: fault.name() }).inc();
    }
}

impl Metrics {
    /// Counts the requests of a frame as commands. They stay out of `commands_pending`, which only a service with
    /// etcd's API exports, and such a service is never Byzantine.
    pub fn observe_frame(&self, requests: u64) {
        self.requests.get_or_create(&KindLabel { kind: COMMAND }).inc_by(requests);
    }

    /// Records the latency and the failures of an answered frame.
    pub fn observe_receipts(&self, receipts: &[Receipt], took: Duration) {
        self.commit_seconds.observe(took.as_secs_f64());
        self.byzantine.replies.inc_by(receipts.iter().map(|receipt| receipt.replies.len() as u64).sum());
        for reply in receipts.iter().flat_map(|receipt| &receipt.replies) {
            if let Outcome::Failed { failure } = &reply.outcome {
                self.machine.observe_failure(failure.code);
            }
        }
    }

    /// Counts a refused frame.
    pub fn observe_hint(&self, hint: Hint) {
        self.observe_refusal(match hint {
            Hint::Invalid => RefusalLabel::InvalidFrame,
            Hint::Unauthorized => RefusalLabel::Unauthorized,
            Hint::Overloaded => RefusalLabel::Overloaded,
            Hint::Unavailable | Hint::Unspecified => RefusalLabel::Unavailable,
            Hint::Deadline => RefusalLabel::Deadline,
            Hint::WrongService => RefusalLabel::WrongService,
        });
    }
}
