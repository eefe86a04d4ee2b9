//! Volumes that are restored from an old copy: what such a replica had acknowledged since is gone, so nobody may listen to it
//! again (schedule M3). It retires, and is replaced like one whose disk is lost.

use super::*;

/// A copy of a volume.
pub(super) struct Copy {
    disk: SimDisk,
    taken: Micros,
    /// No less than what it holds.
    holds: Mark,
}

impl World {
    /// A volume is copied; or, if it was, and everyone remembers more than the copy holds, it is put back.
    pub(super) fn restore(&mut self, victim: usize) -> Result<(), Violation> {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].life != Life::Member || voters < 3 || !self.is_voter(victim) {
            return Ok(());
        }
        let host = &self.hosts[victim];
        let State::Up { engine, .. } = &host.state else { return Ok(()) };
        let Some(Copy { taken, holds, .. }) = &host.copy else {
            let copy = Copy { disk: host.disk.synced_copy(), taken: self.now, holds: engine.mark() };
            self.hosts[victim].copy = Some(copy);
            return Ok(());
        };
        // Once a second the others tell each other what it may not hold.
        if self.now < taken + SECOND + 2 * self.plan.second {
            return Ok(());
        }
        let others: Vec<usize> =
            (0..self.hosts.len()).filter(|other| *other != victim && self.is_voter(*other)).collect();
        let (id, holds) = (host.id, *holds);
        for other in &others {
            if !self.remembers_more(*other, id, holds)? {
                return Ok(());
            }
        }
        // A member that was removed and never heard of it is as good as a lost one beside the copy: one fault too many.
        for other in 0..self.hosts.len() {
            if self.hosts[other].life == Life::Removed
                && self.takes_itself_for_a_voter(other)?
                && !self.remembers_more(other, id, holds)?
            {
                return Ok(());
            }
        }
        self.counters.add(Kind::Restored);
        self.trace.line(self.now, format_args!("{} gets an old copy of its volume, up to {holds}", slot(victim)));
        self.end(victim, true)?;
        let host = &mut self.hosts[victim];
        self.checkers.loses(victim, &host.disk, &mut self.counters)?;
        let Copy { disk, .. } = host.copy.take().expect("it was copied");
        host.disk = Arc::new(disk);
        host.forgot = Some(others);
        Ok(())
    }

    /// Whether a replica, started from what is on its disk now, would remember a higher block of another one than this. A
    /// promise alone is no evidence: the copy can make it again before anybody meets it.
    fn remembers_more(&mut self, replica: usize, id: ReplicaId, than: Mark) -> Result<bool, Violation> {
        Ok(self.as_on_disk(replica)?.remembers(id).is_some_and(|known| known.heard.rank > than.rank))
    }

    fn takes_itself_for_a_voter(&mut self, replica: usize) -> Result<bool, Violation> {
        Ok(self.as_on_disk(replica)?.membership().newest.voter(slot(replica)).is_some())
    }

    /// A replica as it would start from what is on its disk now.
    fn as_on_disk(&mut self, replica: usize) -> Result<Engine<SimDisk>, Violation> {
        let disk = Arc::new(self.hosts[replica].disk.synced_copy());
        self.start_engine(replica, disk).map_err(|error| refusal(replica, &error))
    }

    /// Whether a message of one replica reaches another: they have met, in these starts of both.
    pub(super) fn listens(&mut self, to: usize, from: usize) -> Result<bool, Violation> {
        if self.hosts[to].forgot.as_ref().is_some_and(|witnesses| witnesses.contains(&from)) {
            return self.find_out(to, from).map(|()| false);
        }
        let (claim, id) = (self.hosts[from].claim, self.hosts[from].id);
        if self.hosts[to].met.get(&from) == Some(&claim.start) {
            return Ok(true);
        }
        let now = self.local(to);
        let State::Up { engine, .. } = &mut self.hosts[to].state else { return Ok(false) };
        match engine.meet(now, id, claim) {
            Ok(()) => {
                // What is still on its way from before its end is believed: a start that is not up yet sent none of it.
                let runs = matches!(self.hosts[from].state, State::Up { .. });
                let knew = self.hosts[from].forgot.as_ref().is_some_and(|witnesses| runs && witnesses.contains(&to));
                require!(!knew, "who forgot is not listened to", "{} listens to {}", slot(to), slot(from));
                self.hosts[to].met.insert(from, claim.start);
                Ok(true)
            }
            Err(amnesia) => {
                self.retire(from, amnesia)?;
                Ok(false)
            }
        }
    }

    /// Who sends something has heard first who is at the other end: a witness sends nothing to one that forgot, but finds it out.
    fn find_out(&mut self, replica: usize, witness: usize) -> Result<(), Violation> {
        let (claim, id, now) = (self.hosts[replica].claim, self.hosts[replica].id, self.local(witness));
        let hears = !self.cut[replica][witness] && self.hosts[witness].paused_until[0] <= self.now;
        let (State::Up { .. }, true) = (&self.hosts[replica].state, hears) else { return Ok(()) };
        let State::Up { engine, .. } = &mut self.hosts[witness].state else { return Ok(()) };
        match engine.meet(now, id, claim) {
            Err(amnesia) => self.retire(replica, amnesia),
            Ok(()) => Err(Violation {
                property: "who forgot is not listened to",
                detail: format!("{} sends something to {}", slot(witness), slot(replica)),
            }),
        }
    }

    /// A replica hears that it forgot what it had promised.
    pub(super) fn retire(&mut self, replica: usize, amnesia: Amnesia) -> Result<(), Violation> {
        require!(
            self.hosts[replica].forgot.is_some(),
            "who forgot nothing is listened to",
            "{} is refused: {amnesia}",
            slot(replica)
        );
        if self.hosts[replica].life != Life::Member {
            return Ok(());
        }
        self.counters.add(Kind::Retired);
        self.trace.line(self.now, format_args!("{} retires: {amnesia}", slot(replica)));
        self.end(replica, false)?;
        self.hosts[replica].life = Life::Lost;
        self.retired.push_back(replica);
        self.replace_retired();
        Ok(())
    }
}
