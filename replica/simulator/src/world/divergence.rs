//! A bit of a replica's state flips. It must be noticed, at the very block, and the state built anew; nobody else may be touched
//! by it, and nothing be read from a state that is fenced.

use super::*;

impl World {
    /// A request is sent that one replica executes wrongly, once. One such replica at a time, and each of them once.
    pub(super) fn flip_bit(&mut self, victim: usize) -> Result<(), Violation> {
        let client = self.random.below(self.clients.len() as u64) as usize;
        let well = (0..self.hosts.len()).all(|replica| !self.is_member(replica) || !self.checkers.is_suspect(replica));
        let enough = self.config().voters().len() > 2;
        // One that went down while its state was built anew builds it again, which says nothing of this flip.
        let host = &self.hosts[victim];
        let sound = matches!(host.doubt, None | Some(StateDoubt::Over)) && matches!(host.state, State::Up { .. });
        if !well
            || !enough
            || !sound
            || !self.is_voter(victim)
            || self.operation.is_some()
            || self.clients[client].closing
        {
            return Ok(());
        }
        if !self.checkers.suspects(victim) {
            return Ok(());
        }
        self.trace.line(self.now, format_args!("a bit of {} flips", slot(victim)));
        let key = KeyValueWithFaults::key(&slot(victim).to_string(), false);
        let value = Bytes::from(format!("{client} flips {victim} at {}", self.now));
        self.submit(client, What::Write { body: KvRequest::Put { key, value }.encode() }, false)
    }

    /// What a replica says of its state after a step, and what it did in it. `before` is its role until then.
    pub(super) fn check_doubt(
        &mut self,
        replica: usize,
        before: RoleName,
        progress: &Progress,
        divergence: Option<DivergenceStatus>,
        replies: &[(Token, Answer)],
    ) -> Result<(), Violation> {
        let me = slot(replica);
        let counters = std::mem::replace(&mut self.hosts[replica].divergences, progress.divergences);
        let DivergenceCounters { halts, fences, rebuilds } = progress.divergences;
        self.counters.add_many(Kind::Doubted, halts - counters.halts);
        self.counters.add_many(Kind::Fenced, fences - counters.fences);
        self.counters.add_many(Kind::Rebuilt, rebuilds - counters.rebuilds);
        let Some(found) = &divergence else { return Ok(()) };
        let doubt = self.hosts[replica].doubt.replace(found.state);
        if doubt != Some(found.state) {
            self.trace.line(self.now, format_args!("{me} {found}"));
        }
        let reads = replies.iter().any(|(_, answer)| matches!(answer, Answer::Read(_)));
        match found.state {
            StateDoubt::Over => {
                if doubt != Some(StateDoubt::Over) {
                    self.counters.add_many(
                        Kind::KeyNamed,
                        u64::from(matches!(found.cause, Cause::Differs { key: Some(_), .. })),
                    );
                    self.checkers.judges(replica, found)?;
                }
                return Ok(());
            }
            StateDoubt::Open | StateDoubt::OpenAgain => {
                require!(!reads, "nothing is read from a state in doubt", "{me} answers a read, and {found}");
                return Ok(());
            }
            StateDoubt::Fenced | StateDoubt::FencedAgain => {}
        }
        require!(!reads, "nothing is read from a state in doubt", "{me} answers a read, and {found}");
        // A lead and a fence may come with the same step.
        let was_fenced = matches!(doubt, Some(StateDoubt::Fenced | StateDoubt::FencedAgain));
        let leads = before != RoleName::Leader && progress.role == RoleName::Leader;
        require!(
            !was_fenced || !leads || self.is_far_ahead(replica, progress.head),
            "who is fenced leads only if another one lacks too much",
            "{me} takes the lead of view {}, and {found}",
            progress.view
        );
        // One that went down before it was on the disk that its state was built anew begins fenced, and builds it again.
        let again = fences == 0 && self.checkers.was_suspect(replica);
        let has_rotted = self.checkers.rotten_chunk(replica).is_some() || self.hosts[replica].disk.has_misread();
        let unreadable = has_rotted && matches!(found.cause, Cause::Unreadable { .. });
        require!(
            again || unreadable || self.checkers.is_suspect(replica),
            "only a wrong state is fenced",
            "{me} {found}"
        );
        let fenced = |replica: &usize| {
            let host = &self.hosts[*replica];
            host.is_fenced() && matches!(host.state, State::Up { .. })
        };
        // Not who went down before the disk said that it is sound again: the others find it right.
        let wrong = |replica: &usize| self.is_voter(*replica) && self.checkers.is_suspect(*replica);
        let count = (0..self.hosts.len()).filter(wrong).filter(fenced).count();
        require!(
            count <= self.config().tolerated(),
            "at most as many are fenced as may fail",
            "{count} are, of {}",
            self.config()
        );
        Ok(())
    }

    /// Whether another voter that is up lacks more blocks below `head` than one that leads may.
    fn is_far_ahead(&self, replica: usize, head: Height) -> bool {
        let others = (0..self.hosts.len()).filter(|other| *other != replica && self.is_voter(*other));
        others
            .filter_map(|other| match &self.hosts[other].state {
                State::Up { engine, .. } => Some(engine.progress().head),
                State::Down | State::Starting(_) => None,
            })
            .any(|other| head.above(other) > self.plan.rules.lead_lag)
    }
}
