//! Faulty voters that sign for the first epoch, toward a new client that knows only the genesis.
//!
//! After a promotion or a removal, a client restarts and at first reaches only a faulty host. That host hides the
//! membership changes, and forges receipts with the keys of f current voters and of all removed ones. It uses fewer
//! than a quorum of the first epoch's keys, except in [`Scenario::OldKeys`].

use lockstep_proof::{Encoding, Replies};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Block, BlockHeader, Digest, Epoch, LogTime, Outcome, View};

use super::*;
use crate::client::RequestKind;

/// How long a new client reaches only the faulty host.
const DURATION: Micros = SECOND / 2;

/// The host that isolates a client, and the keys with which it signs.
pub(super) struct Eclipse {
    pub host: usize,
    keys: Vec<Arc<dyn Signer>>,
    until: Micros,
}

impl World {
    /// Restarts a client behind a faulty host, if the adversary has f+1 keys of the first epoch.
    pub(super) fn start_eclipse(&mut self) -> Result<(), Violation> {
        let keys = self.old_keys();
        let client = self.clients.len() - 1;
        let can_forge = keys.len() > self.genesis.configuration().liars_max();
        if !can_forge {
            return Ok(());
        }
        let Some(host) = self.hosts.iter().position(|host| !host.is_correct()) else { return Ok(()) };
        self.trace.line(self.now, format_args!("c{client} restarts and reaches only {}", self.hosts[host].name));
        self.replace_client(client)?;
        self.clients[client].eclipse = Some(Eclipse { host, keys, until: self.now + DURATION });
        self.update_targets()?;
        let actions = self.submit(client, RequestKind::Read { request: KvRequest::Get { key: "probe".into() } }, false);
        self.carry_out(client, actions)
    }

    pub(super) fn end_eclipse(&mut self) -> Result<(), Violation> {
        let Some(client) = self.clients.last_mut() else { return Ok(()) };
        let ended = client.eclipse.take_if(|eclipse| self.now >= eclipse.until);
        if ended.is_some() {
            self.update_targets()?;
        }
        Ok(())
    }

    fn old_keys(&self) -> Vec<Arc<dyn Signer>> {
        let first = self.genesis.configuration();
        let current = self.checkers.configuration();
        let founders = self.hosts.iter().filter(|host| !host.name.is_twin && first.voter(host.name.slot).is_some());
        let (removed, mut voters): (Vec<_>, Vec<_>) = founders.partition(|host| current.is_removed(host.name.slot));
        voters.sort_by_key(|host| host.is_correct());
        let count = match self.plan.scenario {
            Scenario::OldKeys => first.quorum(),
            _ => (removed.len() + current.liars_max()).min(first.quorum() - 1),
        };
        removed.into_iter().chain(voters).take(count).map(|host| Arc::clone(&host.signer)).collect()
    }

    /// Returns the answer to a frame of an isolated client. The signers vary, so that probes find all of them.
    pub(super) fn forge_old_receipt(&mut self, origin: Origin, frame: &Frame) -> Option<Event> {
        let Origin::Client { client, generation, number } = origin else { return None };
        let Eclipse { host, keys, .. } = self.clients[client].eclipse.as_mut()?;
        let outcomes = vec![Outcome::Replied { reply: "false".into() }; frame.requests().len()];
        let replies = Replies::new(std::slice::from_ref(frame), &outcomes);
        let service = self.genesis.service;
        let zero = Digest::ZERO;
        let epoch = Epoch::FIRST;
        let view = View::ZERO;
        let height = Height::new(1);
        let log_time = LogTime::default();
        let header = BlockHeader { service, epoch, view, height, parent: zero, body: zero, log_time, change: None };
        let statement = replies.statement(&Block::new(header, Default::default()), zero);
        keys.rotate_left(1);
        let signers = keys.iter().take(self.genesis.configuration().liars_max() + 1);
        let mut signatures: Vec<_> = signers.map(|key| statement.sign(service, &**key).signature).collect();
        signatures.sort_unstable_by_key(|signature| signature.signer);
        let receipts = replies.receipts(0, statement, &signatures);
        let responses = Some(receipts.iter().map(|receipt| Response::Receipt(number, receipt.encode())).collect());
        self.counters.add(Kind::OldReceipt);
        Some(Event::ToClient { client, generation, host: *host, responses })
    }
}

impl Plan {
    /// Converts a plan of [`Scenario::Collusion`] for [`Scenario::OldKeys`]. It has one silent voter.
    pub(crate) fn into_old_keys(mut self) -> Self {
        self.byzantine.faulty = [(Slot::new(2), Misconduct::Behaviours("silent".to_owned()))].into();
        self.scenario = Scenario::OldKeys;
        self.faults.reconfigure = Some(60 * SECOND);
        self
    }
}
