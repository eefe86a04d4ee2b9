//! State corruption: a bit flips in one replica's state.
//!
//! The replica must detect the divergence at the exact block and rebuild its state. No other replica may be fenced, and
//! no read may be answered from a suspect or fenced state.
//!
//! Some flips are *latent*: they hit a value that no request touches, so that only the snapshots differ. The replica
//! must not serve that value once it has seen a correct voter's snapshot, and the value must never reach another one.

use super::*;

/// The key of a latent flip. No client uses it.
const LATENT_KEY: &[u8] = b"latent";
/// The percentage of flips that are latent.
const LATENT_PERCENT: u64 = 40;

/// Returns whether an engine offers a state with a latent flip to clients.
fn serves_latent_flip(engine: &Engine<SimDisk>) -> bool {
    // Reading a state that has spilled would use up the faults that are planned for the disk.
    engine.state().is_some_and(|state| !state.has_spilled() && state.store().get(LATENT_KEY).is_some())
}

impl World {
    /// Submits a request that the victim executes incorrectly, once. Only one replica is tainted at a time, and each at
    /// most once.
    pub(super) fn flip_bit(&mut self, victim: usize) -> Result<(), Violation> {
        let client = self.random.below(self.clients.len() as u64) as usize;
        let none_tainted =
            (0..self.hosts.len()).all(|replica| !self.is_member(replica) || !self.checkers.is_tainted(replica));
        let enough = self.config().voters().len() > 1;
        // Skip a replica that is down or in a divergence. One that crashed during a rebuild repeats the rebuild, which
        // would be mistaken for a reaction to this flip.
        let host = &self.hosts[victim];
        let is_clean =
            matches!(host.divergence_state, None | Some(StateDoubt::Over)) && matches!(host.state, State::Up { .. });
        if !none_tainted
            || !enough
            || !is_clean
            || !self.is_voter(victim)
            || self.operation.is_some()
            || self.clients[client].closing
        {
            return Ok(());
        }
        if !self.checkers.taint(victim) {
            return Ok(());
        }
        if self.random.percent(LATENT_PERCENT) && self.flip_latent_bit(victim) {
            return Ok(());
        }
        self.trace.line(self.now, format_args!("a bit of {} flips", slot(victim)));
        let key = KeyValueWithFaults::key(&slot(victim).to_string(), false);
        let value = Bytes::from(format!("{client} flips {victim} at {}", self.now));
        self.submit(client, RequestKind::Write { body: KvRequest::Put { key, value }.encode() }, false)
    }

    /// Copies a value of the victim's state to [`LATENT_KEY`]. Returns false if that is not possible now.
    fn flip_latent_bit(&mut self, victim: usize) -> bool {
        let host = &mut self.hosts[victim];
        let State::Up { engine, .. } = &mut host.state else { return false };
        // The other workloads compare the whole state with their models.
        let is_key_value = self.plan.machine.is_none() && self.plan.etcd.is_none();
        let Some(state) = engine.state() else { return false };
        if !is_key_value || state.has_layers() {
            return false;
        }
        let Some(value) = state.store().iter().next().map(|(_, value)| value.to_vec()) else { return false };
        host.latent_flip = Some(state.applied());
        engine.corrupt_value(LATENT_KEY, &value);
        self.counters.add(Kind::LatentFlip);
        self.trace.line(self.now, format_args!("a bit of {} flips in a value that no request touches", slot(victim)));
        true
    }

    /// Notes that `to` is about to receive a message. An announcement may show it that its newest snapshot is wrong.
    pub(super) fn observe_announcement(&mut self, from: usize, to: usize, message: &PeerMessage) {
        let PeerMessage::Snapshots { kept, .. } = message else { return };
        let host = &self.hosts[to];
        let Some(flipped_after) = host.latent_flip else { return };
        let State::Up { engine, .. } = &host.state else { return };
        let status = engine.status(self.local(to));
        let is_contradicted = status.snapshots.newest.is_some_and(|newest| {
            newest > flipped_after && kept.iter().any(|snapshot| snapshot.block.height == newest)
        });
        let is_correct_voter = status.membership.newest.voter(slot(from)).is_some()
            && !self.checkers.was_tainted(from)
            && self.hosts[from].rolled_back.is_none();
        if is_contradicted && is_correct_voter && serves_latent_flip(engine) {
            self.counters.add(Kind::SnapshotsDiffer);
            self.hosts[to].knows_latent_flip = true;
        }
    }

    /// Checks that a latent flip is served only by its own replica, and only until that replica can know of it.
    fn check_latent_flip(&self, replica: usize) -> Result<(), Violation> {
        let host = &self.hosts[replica];
        let State::Up { engine, .. } = &host.state else { return Ok(()) };
        if !serves_latent_flip(engine) {
            return Ok(());
        }
        // A quorum cannot have agreed on a snapshot of the wrong state.
        let agreed = engine.status(self.local(replica)).snapshots.agreed;
        let is_undetectable = host.latent_flip.is_some_and(|flipped_after| agreed <= Some(flipped_after));
        require!(
            is_undetectable && !host.knows_latent_flip,
            "a state whose snapshot differs is not served",
            "{} serves the flipped value",
            slot(replica)
        );
        Ok(())
    }

    /// Checks a replica's divergence status and its replies after a step. `before` is its role before the step.
    pub(super) fn check_divergence(
        &mut self,
        replica: usize,
        before: RoleName,
        progress: &Progress,
        divergence: Option<DivergenceStatus>,
        replies: &[(Token, Answer)],
    ) -> Result<(), Violation> {
        self.check_latent_flip(replica)?;
        let me = slot(replica);
        let counters = std::mem::replace(&mut self.hosts[replica].divergences, progress.divergences);
        let DivergenceCounters { halts, fences, rebuilds } = progress.divergences;
        self.counters.add_many(Kind::DivergenceSuspected, halts - counters.halts);
        self.counters.add_many(Kind::Fenced, fences - counters.fences);
        self.counters.add_many(Kind::Rebuilt, rebuilds - counters.rebuilds);
        let Some(found) = &divergence else { return Ok(()) };
        let divergence_state = self.hosts[replica].divergence_state.replace(found.state);
        if divergence_state != Some(found.state) {
            self.trace.line(self.now, format_args!("{me} {found}"));
        }
        let reads = replies.iter().any(|(_, answer)| matches!(answer, Answer::Read(_))) && !self.trusts_task(replica);
        match found.state {
            StateDoubt::Over => {
                if divergence_state != Some(StateDoubt::Over) {
                    let names_key = matches!(found.cause, Cause::Differs { key: Some(_), .. });
                    self.count_if(names_key, Kind::KeyNamed);
                    self.checkers.check_divergence_report(replica, found)?;
                }
                return Ok(());
            }
            StateDoubt::Open | StateDoubt::OpenAgain => {
                let is_any_wrong = (0..self.hosts.len()).any(|replica| self.checkers.was_tainted(replica));
                require!(is_any_wrong, "only a wrong state causes a halt", "{me} {found}");
                require!(!reads, "no reads from a suspect state", "{me} answers a read in this state: {found}");
                return Ok(());
            }
            StateDoubt::Fenced | StateDoubt::FencedAgain => {}
        }
        require!(!reads, "no reads from a suspect state", "{me} answers a read in this state: {found}");
        // A replica can become leader and be fenced in the same step, so use its state before the step.
        let was_fenced = matches!(divergence_state, Some(StateDoubt::Fenced | StateDoubt::FencedAgain));
        let leads = before != RoleName::Leader && progress.role == RoleName::Leader;
        // Voters that are compiling code are no better candidates.
        let others_stall = self.plan.machine.is_some_and(|machine| machine.runs_code && machine.compile > 0);
        // Nor are voters that have lost data themselves.
        let others_lack_data = (0..self.hosts.len()).any(|other| other != replica && self.lacks_data(other));
        let quorum_is_fenced = self.is_elected_by_fenced_voters(replica, progress.view);
        let has_no_rival = others_stall || (self.plan.quorum_damage && (others_lack_data || quorum_is_fenced));
        require!(
            !was_fenced || !leads || has_no_rival || self.is_far_ahead(replica, progress.head),
            "a fenced replica leads only as a last resort",
            "{me} becomes leader of view {} in this state: {found}",
            progress.view
        );
        // A replica that crashed before its rebuild was durable starts fenced and rebuilds again.
        let again = fences == 0 && self.checkers.was_tainted(replica);
        let is_corrupted = self.checkers.corrupt_chunk(replica).is_some() || self.hosts[replica].disk.has_misread();
        // Any read of a state that has spilled can meet a fault of the disk.
        let is_corrupted = is_corrupted || (self.plan.spills && self.hosts[replica].disk_faulted);
        let unreadable = is_corrupted && matches!(found.cause, Cause::Unreadable { .. });
        require!(
            again || unreadable || self.checkers.is_tainted(replica),
            "only a wrong state is fenced",
            "{me} {found}"
        );
        let fenced = |replica: &usize| {
            let host = &self.hosts[*replica];
            host.is_fenced() && matches!(host.state, State::Up { .. })
        };
        // Do not count a replica that crashed before its rebuild was durable. Its state is correct, and its peers
        // confirm that.
        let wrong = |replica: &usize| self.is_voter(*replica) && self.checkers.is_tainted(*replica);
        let count = (0..self.hosts.len()).filter(wrong).filter(fenced).count();
        require!(
            count <= self.config().tolerated(),
            "at most a minority is fenced",
            "{count} voters of {} are fenced",
            self.config()
        );
        Ok(())
    }

    /// Returns whether a fenced nominee and those who were fenced when they voted for it are a quorum.
    ///
    /// The nominee then knows of no better leader. A voter may have been repaired since its vote, and one that has not
    /// voted may be down. So the nominee leads at once, and transfers leadership when a fit voter responds.
    fn is_elected_by_fenced_voters(&self, nominee: usize, view: View) -> bool {
        let voted_fenced = |replica: &usize| *replica == nominee || self.hosts[*replica].fenced_vote == Some(view);
        let fenced_voters = (0..self.hosts.len()).filter(voted_fenced).map(slot);
        self.configs_for(view).any(|config| config.is_quorum(fenced_voters.clone()))
    }

    /// Returns whether another running voter is more than `lead_lag` blocks behind `head`, and so is unfit to lead.
    fn is_far_ahead(&self, replica: usize, head: Height) -> bool {
        let others = (0..self.hosts.len()).filter(|other| *other != replica && self.is_voter(*other));
        others
            .filter_map(|other| match &self.hosts[other].state {
                State::Up { engine, .. } => Some(engine.progress().head),
                State::Down | State::Starting(_) => None,
            })
            .any(|other| head.above(other) > self.plan.consensus.lead_lag)
    }
}
