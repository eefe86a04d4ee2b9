//! An operator that replaces, adds and removes members, one operation at a time, as the real one does: the newcomer becomes a
//! standby, joins, catches up, is promoted; then the one that it replaces is removed.
//!
//! A disk that is lost for good takes its replica along: the identity never comes back. One that was removed with its disk
//! goes on running, and may wake up again at any time; nobody must listen to it.

use super::*;

/// What a host is to the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Life {
    /// It has no genesis yet.
    Waiting,
    /// It runs, or will again.
    Member,
    /// It was removed and still has its disk.
    Removed,
    /// Its disk is gone.
    Lost,
}

/// One change of membership after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    /// Comes.
    newcomer: Option<usize>,
    /// Goes.
    leaver: Option<usize>,
    step: Step,
}

/// A configuration that is known to be committed.
pub(super) struct Known {
    pub config: Configuration,
    /// The height of its change.
    pub change: Height,
    /// The view of the last committed block when it became known: who leads a higher one has it.
    pub since: View,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Add,
    Promote,
    Remove,
}

impl World {
    /// A disk is lost for good, and its replica with it; another takes its place.
    pub(super) fn lose_disk(&mut self, victim: usize) -> Result<(), Violation> {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].life != Life::Member || voters < 3 || !self.is_voter(victim) {
            return Ok(());
        }
        self.counters.add(Kind::DiskLost);
        self.throw_away(victim)?;
        self.begin(true, Some(victim));
        Ok(())
    }

    /// A replica goes with its disk. Of one that was removed nobody needs it (schedule L5).
    fn throw_away(&mut self, replica: usize) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("{} loses its disk for good", slot(replica)));
        self.hosts[replica].life = Life::Lost;
        self.end(replica, true)?;
        self.checkers.loses(replica, &self.hosts[replica].disk, &mut self.counters)?;
        self.hosts[replica].disk = Arc::new(SimDisk::default());
        Ok(())
    }

    /// A member is replaced, one comes, or one goes: all disks are well.
    pub(super) fn reshape(&mut self, victim: usize) {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].life != Life::Member || !self.is_voter(victim) {
            return;
        }
        // Of the few that are left a wrong state would be a quorum.
        let well = (0..self.hosts.len()).all(|replica| !self.is_member(replica) || !self.checkers.is_suspect(replica));
        match self.random.below(3) {
            0 if voters < 5 => self.begin(true, None),
            1 if voters > 3 || (voters > 1 && well) => self.begin(false, Some(victim)),
            _ => self.begin(true, Some(victim)),
        }
    }

    /// This voter is replaced, if nothing else is under way.
    pub(super) fn replace(&mut self, replica: usize) {
        if !self.is_busy() && self.hosts[replica].life == Life::Member {
            self.begin(true, Some(replica));
        }
    }

    /// Whether a member is on its way out already, found out or not, or lacks what it had: one more would be one fault too many.
    pub(super) fn is_busy(&self) -> bool {
        let unwell = |(replica, host): (usize, &Host)| {
            host.life == Life::Member && (self.lacks_data(replica) || host.forgot.is_some())
        };
        self.operation.is_some() || !self.retired.is_empty() || self.hosts.iter().enumerate().any(unwell)
    }

    /// Whether the voters can do without this one for a while, now and once the member on its way out is gone.
    pub(super) fn is_spare(&self, victim: usize) -> bool {
        let leaver = self.operation.and_then(|operation| operation.leaver);
        // Until the operation is over, some may not have heard that the leaver's vote is needed no more.
        let voters = || (0..self.hosts.len()).filter(|replica| self.is_voter(*replica) || Some(*replica) == leaver);
        let can_do = |leaver: Option<usize>| {
            let stay = || voters().filter(|replica| Some(*replica) != leaver);
            let sound = stay().filter(|replica| *replica != victim && self.is_sound(*replica)).count();
            sound >= FaultModel::Crash.quorum(stay().count())
        };
        // Nor that the newcomer has one, until that is settled.
        let promoted = self
            .operation
            .filter(|operation| matches!(operation.step, Step::Promote))
            .and_then(|operation| operation.newcomer);
        voters().count() > 2 && can_do(None) && can_do(leaver) && can_do(promoted)
    }

    /// The next one that retired is replaced, once nothing else is under way.
    pub(super) fn replace_retired(&mut self) {
        if self.operation.is_none()
            && let Some(replica) = self.retired.pop_front()
        {
            self.begin(true, Some(replica));
        }
    }

    fn begin(&mut self, comes: bool, leaver: Option<usize>) {
        let newcomer = comes.then(|| self.new_host());
        let step = if comes { Step::Add } else { Step::Remove };
        self.operation = Some(Operation { newcomer, leaver, step });
        self.trace
            .line(self.now, format_args!("operation: {:?} comes, {:?} goes", newcomer.map(slot), leaver.map(slot)));
        self.after(self.plan.second / 5, Event::Operate);
    }

    /// A machine with an empty disk.
    fn new_host(&mut self) -> usize {
        let disk = Arc::new(SimDisk::default());
        let random = self.random.bytes();
        let identity = Identity::start(&*disk, random).expect("an empty disk takes an identity");
        disk.complete();
        let id = WalId { service: *self.genesis.service.as_bytes(), replica: *identity.replica.as_bytes() };
        self.checkers.joins(id);
        let host =
            Host::new(self.hosts.len(), disk, identity.replica, Life::Waiting, self.plan.drift, &mut self.random);
        self.hosts.push(host);
        let count = self.hosts.len();
        self.peers_busy.iter_mut().for_each(|row| row.resize(count, 0));
        self.peers_busy.resize(count, vec![0; count]);
        self.streams.iter_mut().for_each(|row| row.resize(count, Broken::default()));
        self.streams.resize(count, vec![Broken::default(); count]);
        self.cut.iter_mut().for_each(|row| row.resize(count, false));
        self.cut.resize(count, vec![false; count]);
        self.doors_cut.iter_mut().for_each(|row| row.resize(count, 0));
        self.doors_busy.iter_mut().for_each(|row| row.resize(count, (0, 0)));
        self.asked.resize(count, 0);
        if !self.away.is_empty() {
            self.mend();
        }
        count - 1
    }

    /// The newest configuration that any replica knew to be committed.
    pub(super) fn config(&self) -> &Configuration {
        &self.configs.last().expect("the genesis has one").config
    }

    pub(super) fn is_voter(&self, replica: usize) -> bool {
        self.config().slot_of(self.hosts[replica].id).is_some_and(|slot| self.config().voter(slot).is_some())
    }

    /// Whether clients and links count on it.
    pub(super) fn is_member(&self, replica: usize) -> bool {
        self.hosts[replica].life == Life::Member
    }

    /// What a replica says of the membership.
    pub(super) fn note_membership(&mut self, replica: usize, membership: &MembershipStatus) -> Result<(), Violation> {
        let epoch = membership.committed.epoch();
        let known = self.configs.iter().map(|known| &known.config).find(|config| config.epoch() == epoch);
        require!(
            known.is_none_or(|config| *config == membership.committed),
            "one membership per epoch",
            "{} has {}, and {known:?} was committed",
            slot(replica),
            membership.committed
        );
        if membership.committed.epoch() > self.config().epoch() {
            // What is executed may lag by views, while all states are in doubt.
            let since = self.checkers.decided().view.max(self.hosts[replica].view);
            self.configs.push(Known { config: membership.committed.clone(), change: membership.height, since });
            self.trace.line(self.now, format_args!("committed: {}", membership.committed));
        }
        if membership.settled {
            self.settled = self.settled.max(membership.committed.epoch());
        }
        Ok(())
    }

    /// The configuration that decided the last block, for the checker of disks.
    pub(super) fn config_at(&self, height: Height) -> &Configuration {
        let at = self.configs.iter().rev().find(|known| known.change < height);
        &at.unwrap_or(&self.configs[0]).config
    }

    /// The configurations that may begin this view. Its leader has all that was committed in lower ones.
    pub(super) fn configs_for(&self, view: View) -> impl Iterator<Item = &Configuration> {
        let newest = self.configs.iter().rposition(|known| known.since < view).unwrap_or(0);
        self.configs[newest..].iter().map(|known| &known.config)
    }

    /// Looks at the operation under way, and does what is next.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let Some(Operation { newcomer, leaver, step }) = self.operation else { return Ok(()) };
        let change = match (step, newcomer, leaver) {
            (Step::Add, Some(newcomer), _) => Change::AddStandby { replica: self.hosts[newcomer].id },
            (Step::Promote, Some(newcomer), _) => Change::Promote { slot: slot(newcomer) },
            (Step::Remove, _, Some(leaver)) => Change::Remove { slot: slot(leaver) },
            (Step::Add | Step::Promote, None, _) | (Step::Remove, _, None) => unreachable!("no such step"),
        };
        let config = self.config();
        if config.holds(&change) && self.settled == config.epoch() {
            self.step_done(change, newcomer, leaver)?;
        } else {
            let seen = config.epoch();
            self.propose_change(change, seen)?;
        }
        match self.operation {
            Some(_) => self.after(self.plan.second / 5, Event::Operate),
            None => self.replace_retired(),
        }
        Ok(())
    }

    fn step_done(&mut self, change: Change, newcomer: Option<usize>, leaver: Option<usize>) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("settled: {change}"));
        let next = match change {
            Change::AddStandby { replica } => {
                let newcomer = newcomer.expect("it was added");
                let given = self.config().slot_of(replica);
                require!(
                    given == Some(slot(newcomer)),
                    "a slot is given once",
                    "{} was given slot {given:?}",
                    slot(newcomer)
                );
                self.counters.add(Kind::StandbyAdded);
                let disk = Arc::clone(&self.hosts[newcomer].disk);
                let mut identity = Identity::start(&*disk, [0; 16]).expect("its identity is there");
                identity.join(self.genesis.clone(), slot(newcomer), &*disk).expect("a new identity joins");
                disk.complete();
                self.hosts[newcomer].life = Life::Member;
                self.after(1, Event::Restart { replica: newcomer });
                Some(Step::Promote)
            }
            Change::Promote { .. } => {
                self.counters.add(Kind::Promoted);
                self.retarget()?;
                leaver.map(|_| Step::Remove)
            }
            Change::Remove { .. } => {
                let leaver = leaver.expect("it was removed");
                self.counters.add(Kind::Removed);
                if self.hosts[leaver].life == Life::Member {
                    self.hosts[leaver].life = Life::Removed;
                    if self.random.percent(50) {
                        self.throw_away(leaver)?;
                    }
                }
                self.retarget()?;
                None
            }
        };
        self.operation = next.map(|step| Operation { newcomer, leaver, step });
        Ok(())
    }

    fn propose_change(&mut self, change: Change, expected: Epoch) -> Result<(), Violation> {
        let leader = (0..self.hosts.len())
            .filter(|replica| self.hosts[*replica].role == RoleName::Leader)
            .max_by_key(|replica| self.hosts[*replica].view);
        let Some(leader) = leader.filter(|leader| self.hosts[*leader].paused_until[0] <= self.now) else {
            return Ok(());
        };
        let now = self.local(leader);
        let State::Up { engine, .. } = &mut self.hosts[leader].state else { return Ok(()) };
        let view = engine.progress().view;
        match engine.change(now, change, expected) {
            Ok(height) => {
                self.checkers.proposes_change(height, view, change);
                if change == (Change::Remove { slot: slot(leader) }) {
                    self.counters.add(Kind::LeaderRemoved);
                }
                self.trace.line(self.now, format_args!("{} proposes at {height}: {change}", slot(leader)));
                self.crash_soon(leader, self.plan.crash_changer, Kind::ChangerCrash);
            }
            Err(reject) => {
                self.counters.add(Kind::ChangeRefused);
                self.trace.line(self.now, format_args!("{} refuses to {change}: {reject}", slot(leader)));
            }
        }
        self.poll(leader)
    }

    /// Clients learn who can be asked.
    pub(super) fn retarget(&mut self) -> Result<(), Violation> {
        for client in 0..self.clients.len() {
            let targets = self.targets();
            self.client_step(client, Input::Targets(targets))?;
        }
        Ok(())
    }

    pub(super) fn targets(&self) -> Vec<Target> {
        (0..self.hosts.len()).filter(|replica| self.is_member(*replica)).map(|replica| Target(replica as u32)).collect()
    }
}
