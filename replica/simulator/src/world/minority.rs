//! After the faults a minority may stay away: the others, all of whom reach each other, serve every client without it.
//!
//! Who is away is down, or reaches the others in one direction only, or one of them alone, or its disk hangs or is full. Such a one must
//! not disturb those who agree (Raft §6; the Cloudflare outage of 2020-11-02). They come back before all replicas become equal.

use super::*;
use crate::disk::Failing;

/// For how many election times they stay away: who is cut off asks for another leader after one or two.
const ABSENCE: Micros = 8;

/// Leaders that may follow each other meanwhile: somebody who left before is let back in, or the leader is on its way out.
const CHANGES_MAX: usize = 2;

/// How a replica is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Away {
    Down,
    /// It hears nobody.
    Deaf,
    /// Nobody hears it.
    Mute,
    /// It and this one reach each other.
    OneFriend(usize),
    /// Its disk hangs.
    Hung,
    /// Its disk has no room for another file.
    Full,
}

impl World {
    /// Sends away some voters that the others can do without.
    pub(super) fn send_minority_away(&mut self) -> Result<(), Violation> {
        // With a change of members under way another one may vote, or one fewer.
        let voters = self.config().voters().len() + usize::from(self.is_busy());
        let quorum = FaultModel::Crash.quorum(voters);
        let mut sound: Vec<usize> = (0..self.hosts.len()).filter(|replica| self.is_sound(*replica)).collect();
        let spare = sound.len().saturating_sub(quorum) as u64;
        if spare == 0 {
            return Ok(());
        }
        let count = self.random.between(1, spare);
        let leave: Vec<usize> =
            (0..count).map(|_| sound.swap_remove(self.random.below(sound.len() as u64) as usize)).collect();
        let absence = (ABSENCE * self.plan.rules.election).max(2 * self.plan.rules.slow_disk);
        self.away_until = (self.now + absence).max(self.load_until);
        for replica in leave {
            let (away, kind) = match self.random.below(7) {
                0 => (Away::Deaf, Kind::AwayDeaf),
                1 => (Away::Mute, Kind::AwayMute),
                2 => (Away::OneFriend(self.random.pick(&sound)), Kind::AwayOneFriend),
                3 => (Away::Hung, Kind::AwayHung),
                4 => (Away::Full, Kind::AwayFull),
                _ => (Away::Down, Kind::AwayDown),
            };
            self.trace.line(self.now, format_args!("{} stays away: {away:?}", slot(replica)));
            self.counters.add(kind);
            self.away.insert(replica, away);
            match away {
                Away::Down => {
                    let power = self.random.percent(50);
                    self.end(replica, power)?;
                }
                Away::Hung => self.hosts[replica].hangs_until = self.away_until,
                Away::Full => {
                    self.hosts[replica].disk_harmed = true;
                    self.hosts[replica].disk.fail(Failing::Full, Random::new(0));
                }
                Away::Deaf | Away::Mute | Away::OneFriend(_) => {}
            }
        }
        self.mend();
        Ok(())
    }

    /// Every client was served without those who are away. Once what the faults left behind has settled, whoever leads goes on to
    /// do so: nobody who is away disturbs it.
    pub(super) fn serves_without_minority(&mut self) -> Result<(), Violation> {
        let view = self.hosts.iter().filter(|host| host.role == RoleName::Leader).map(|host| host.view).max();
        if self.calm.is_none() && view.is_some() {
            // The time begins once all were served.
            self.away_until = self.away_until.max(self.now + ABSENCE * self.plan.rules.election);
            for (replica, _) in self.away.iter().filter(|(_, away)| **away == Away::Hung) {
                self.hosts[*replica].hangs_until = self.away_until;
            }
        }
        if self.now + ABSENCE / 2 * self.plan.rules.election < self.away_until {
            self.calm = view;
        }
        if let (Some(calm), Some(view)) = (self.calm, view) {
            require!(
                // Not by their rounds: who is let back in may have left for one far ahead.
                self.checkers.views_led_above(calm) <= CHANGES_MAX,
                "who is away disturbs nobody",
                "view {calm} was led, and soon after {view}, with {:?}",
                self.away
            );
        }
        if self.now < self.away_until {
            self.after(self.plan.second, Event::ProbeAgain);
            return Ok(());
        }
        self.end_absences();
        self.converge()
    }

    /// All clients ask once more.
    pub(super) fn probe_again(&mut self) -> Result<(), Violation> {
        self.phase = Phase::Probing { client: 0, until: self.served_by() };
        self.clients.iter_mut().for_each(|client| client.probed = false);
        self.probe(0)
    }

    /// Whether a voter can be counted on: it lacks nothing that it had, and its state is right.
    pub(super) fn is_sound(&self, replica: usize) -> bool {
        self.is_member(replica)
            && self.is_voter(replica)
            && self.hosts[replica].forgot.is_none()
            && !self.lacks_data(replica)
            && (!self.checkers.is_suspect(replica) || self.is_right_again(replica))
    }

    /// Whether nobody will find a flipped bit any more: a restart built that state anew before anyone looked.
    fn is_right_again(&self, replica: usize) -> bool {
        let State::Up { engine, .. } = &self.hosts[replica].state else { return false };
        let Progress { applied, digest, .. } = engine.progress();
        engine.divergence().is_none() && self.checkers.is_right_again(replica, applied, digest)
    }

    /// Those who were away are back.
    fn end_absences(&mut self) {
        for replica in std::mem::take(&mut self.away).into_keys() {
            self.trace.line(self.now, format_args!("{} is back", slot(replica)));
            self.hosts[replica].disk.heal();
            self.after(1_000, Event::Restart { replica });
        }
        self.mend();
    }

    /// No link is cut any more, but for those of who is away.
    pub(super) fn mend(&mut self) {
        self.cut.iter_mut().for_each(|row| row.fill(false));
        for (replica, away) in &self.away {
            let others = (0..self.hosts.len()).filter(|other| other != replica);
            match away {
                Away::Down | Away::Hung | Away::Full => {}
                Away::Deaf => others.for_each(|other| self.cut[other][*replica] = true),
                Away::Mute => others.for_each(|other| self.cut[*replica][other] = true),
                Away::OneFriend(friend) => others.filter(|other| other != friend).for_each(|other| {
                    self.cut[*replica][other] = true;
                    self.cut[other][*replica] = true;
                }),
            }
        }
    }
}
