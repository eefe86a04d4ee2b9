//! A simulated operator that adds, removes and replaces members, one operation at a time.
//!
//! It follows the same steps as the real operator: add the new replica as a standby, start it, let it catch up, promote
//! it, and then remove the member that it replaces.
//!
//! A replica whose disk is lost never returns. A removed replica that keeps its disk may keep running or restart at any
//! time, and the members must ignore it.

use super::*;

/// The stage of a host in the service's membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// It has no genesis yet.
    Waiting,
    /// It belongs to the service, whether or not its process is running.
    Member,
    /// It was removed and still has its disk.
    Removed,
    /// Its disk is lost or its identity is retired.
    Lost,
}

/// An addition, removal or replacement of a member, carried out as a sequence of membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MembershipOperation {
    /// The replica to add.
    newcomer: Option<usize>,
    /// The replica to remove.
    leaver: Option<usize>,
    step: OperationStep,
}

/// A configuration that is known to be committed.
pub(super) struct CommittedConfig {
    pub config: Configuration,
    /// The height of the change that produced it.
    pub change: Height,
    /// A view by which it was committed. The leader of any higher view has it.
    pub since: View,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperationStep {
    Add,
    Promote,
    Remove,
}

impl World {
    /// Destroys the victim's disk and starts replacing the victim.
    pub(super) fn lose_disk(&mut self, victim: usize) -> Result<(), Violation> {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].stage != Stage::Member || voters < 3 || !self.is_voter(victim) {
            return Ok(());
        }
        self.counters.add(Kind::DiskLost);
        self.discard_disk(victim)?;
        self.begin(true, Some(victim));
        Ok(())
    }

    /// Stops a replica and discards its disk. After a settled removal, the service must not need that disk
    /// (counterexample "early-removal").
    fn discard_disk(&mut self, replica: usize) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("{} loses its disk permanently", slot(replica)));
        self.hosts[replica].stage = Stage::Lost;
        self.end(replica, true)?;
        self.checkers.on_disk_lost(replica, &self.hosts[replica].disk, &mut self.counters)?;
        self.hosts[replica].disk = Arc::new(SimDisk::default());
        Ok(())
    }

    /// Starts adding, removing or replacing a member, if no disk is damaged.
    pub(super) fn reconfigure(&mut self, victim: usize) {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].stage != Stage::Member || !self.is_voter(victim) {
            return;
        }
        // Shrink below three voters only if no replica is tainted. Otherwise a wrong state could form a quorum.
        let none_tainted =
            (0..self.hosts.len()).all(|replica| !self.is_member(replica) || !self.checkers.is_tainted(replica));
        match self.random.below(3) {
            0 if voters < 5 => self.begin(true, None),
            1 if voters > 3 || (voters > 1 && none_tainted) => self.begin(false, Some(victim)),
            _ => self.begin(true, Some(victim)),
        }
    }

    /// Starts replacing a voter, unless another operation or repair is in progress.
    pub(super) fn replace(&mut self, replica: usize) {
        if !self.is_busy() && self.hosts[replica].stage == Stage::Member {
            self.begin(true, Some(replica));
        }
    }

    /// Returns whether a membership operation is in progress, or a member is retired, rolled back or damaged. Losing
    /// another member would then exceed the fault model.
    pub(super) fn is_busy(&self) -> bool {
        let is_unhealthy = |(replica, host): (usize, &Host)| {
            host.stage == Stage::Member && (self.lacks_data(replica) || host.rolled_back.is_some())
        };
        self.operation.is_some() || !self.retired.is_empty() || self.hosts.iter().enumerate().any(is_unhealthy)
    }

    /// Returns whether the voters keep a healthy quorum without `victim`, both before and after the current operation.
    pub(super) fn has_quorum_without(&self, victim: usize) -> bool {
        let leaver = self.operation.and_then(|operation| operation.leaver);
        // Until the operation ends, some replicas may still count the leaving member as a voter.
        let voters = || (0..self.hosts.len()).filter(|replica| self.is_voter(*replica) || Some(*replica) == leaver);
        let has_quorum = |leaver: Option<usize>| {
            let stay = || voters().filter(|replica| Some(*replica) != leaver);
            let healthy = stay().filter(|replica| *replica != victim && self.is_healthy(*replica)).count();
            healthy >= FaultModel::Crash.quorum(stay().count())
        };
        // Until a promotion is settled, some replicas may not count the new voter yet.
        let promoted = self
            .operation
            .filter(|operation| matches!(operation.step, OperationStep::Promote))
            .and_then(|operation| operation.newcomer);
        voters().count() > 2 && has_quorum(None) && has_quorum(leaver) && has_quorum(promoted)
    }

    /// Starts replacing the next retired replica, unless an operation is in progress.
    pub(super) fn replace_retired(&mut self) {
        if self.operation.is_none()
            && let Some(replica) = self.retired.pop_front()
        {
            self.begin(true, Some(replica));
        }
    }

    fn begin(&mut self, adds: bool, leaver: Option<usize>) {
        let newcomer = adds.then(|| self.new_host());
        let step = if adds { OperationStep::Add } else { OperationStep::Remove };
        self.operation = Some(MembershipOperation { newcomer, leaver, step });
        self.trace.line(
            self.now,
            format_args!("membership operation: add {:?}, remove {:?}", newcomer.map(slot), leaver.map(slot)),
        );
        self.after(self.plan.second / 5, Event::Operate);
    }

    /// Adds a host with an empty disk and returns its index.
    fn new_host(&mut self) -> usize {
        let disk = Arc::new(SimDisk::default());
        let random = self.random.bytes();
        let identity = Identity::start(&*disk, random).expect("an identity can be created on an empty disk");
        disk.complete();
        let id = WalId { service: *self.genesis.service.as_bytes(), replica: *identity.replica.as_bytes() };
        self.checkers.on_join(id);
        let host =
            Host::new(self.hosts.len(), disk, identity.replica, Stage::Waiting, self.plan.drift, &mut self.random);
        self.hosts.push(host);
        let count = self.hosts.len();
        self.streams.iter_mut().for_each(|row| row.resize(count, StreamBreak::default()));
        self.streams.resize(count, vec![StreamBreak::default(); count]);
        self.cut.iter_mut().for_each(|row| row.resize(count, false));
        self.cut.resize(count, vec![false; count]);
        self.client_cut_until.iter_mut().for_each(|row| row.resize(count, 0));
        self.client_arrivals.iter_mut().for_each(|row| row.resize(count, (0, 0)));
        self.pre_vote_rounds.resize(count, 0);
        if !self.minority.is_empty() {
            self.restore_links();
        }
        count - 1
    }

    /// Returns the newest configuration that any replica has reported as committed.
    pub(super) fn config(&self) -> &Configuration {
        &self.configs.last().expect("the genesis provides a configuration").config
    }

    pub(super) fn is_voter(&self, replica: usize) -> bool {
        self.config().slot_of(self.hosts[replica].id).is_some_and(|slot| self.config().voter(slot).is_some())
    }

    /// Returns whether a replica has joined and is neither removed nor lost. Standbys count.
    pub(super) fn is_member(&self, replica: usize) -> bool {
        self.hosts[replica].stage == Stage::Member
    }

    /// Checks and records the membership that a replica reports.
    pub(super) fn record_membership(&mut self, replica: usize, membership: &MembershipStatus) -> Result<(), Violation> {
        let epoch = membership.committed.epoch();
        let known = self.configs.iter().map(|known| &known.config).find(|config| config.epoch() == epoch);
        require!(
            known.is_none_or(|config| *config == membership.committed),
            "one membership per epoch",
            "{} has {}, but {known:?} was committed",
            slot(replica),
            membership.committed
        );
        if membership.committed.epoch() > self.config().epoch() {
            // Execution can lag several views behind while all states are suspect, so also consider the replica's view.
            let since = self.checkers.decided().view.max(self.hosts[replica].view);
            self.configs.push(CommittedConfig {
                config: membership.committed.clone(),
                change: membership.height,
                since,
            });
            self.trace.line(self.now, format_args!("committed: {}", membership.committed));
        }
        if membership.settled {
            self.settled = self.settled.max(membership.committed.epoch());
        }
        Ok(())
    }

    /// Returns the configuration that committed the block at `height`.
    pub(super) fn config_at(&self, height: Height) -> &Configuration {
        let at = self.configs.iter().rev().find(|known| known.change < height);
        &at.unwrap_or(&self.configs[0]).config
    }

    /// Returns the configurations under which `view` may begin. Its leader has every change that was committed in a
    /// lower view.
    pub(super) fn configs_for(&self, view: View) -> impl Iterator<Item = &Configuration> {
        let newest = self.configs.iter().rposition(|known| known.since < view).unwrap_or(0);
        self.configs[newest..].iter().map(|known| &known.config)
    }

    /// Advances the current operation: proposes its next change, or finishes a change that has settled.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let Some(MembershipOperation { newcomer, leaver, step }) = self.operation else { return Ok(()) };
        let change = match (step, newcomer, leaver) {
            (OperationStep::Add, Some(newcomer), _) => Change::AddStandby { replica: self.hosts[newcomer].id },
            (OperationStep::Promote, Some(newcomer), _) => Change::Promote { slot: slot(newcomer) },
            (OperationStep::Remove, _, Some(leaver)) => Change::Remove { slot: slot(leaver) },
            (OperationStep::Add | OperationStep::Promote, None, _) | (OperationStep::Remove, _, None) => {
                unreachable!("no such step")
            }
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
                let newcomer = newcomer.expect("an addition has a new replica");
                let given = self.config().slot_of(replica);
                require!(
                    given == Some(slot(newcomer)),
                    "a slot is given once",
                    "{} was given slot {given:?}",
                    slot(newcomer)
                );
                self.counters.add(Kind::StandbyAdded);
                let disk = Arc::clone(&self.hosts[newcomer].disk);
                let mut identity = Identity::start(&*disk, [0; 16]).expect("the identity was created with the host");
                identity.join(self.genesis.clone(), slot(newcomer), &*disk).expect("a new identity can join");
                disk.complete();
                self.hosts[newcomer].stage = Stage::Member;
                self.after(1, Event::Restart { replica: newcomer });
                Some(OperationStep::Promote)
            }
            Change::Promote { .. } => {
                self.counters.add(Kind::Promoted);
                self.retarget()?;
                leaver.map(|_| OperationStep::Remove)
            }
            Change::Remove { .. } => {
                let leaver = leaver.expect("a removal has a leaving replica");
                self.counters.add(Kind::Removed);
                if self.hosts[leaver].stage == Stage::Member {
                    self.hosts[leaver].stage = Stage::Removed;
                    if self.random.percent(50) {
                        self.discard_disk(leaver)?;
                    }
                }
                self.retarget()?;
                None
            }
        };
        self.operation = next.map(|step| MembershipOperation { newcomer, leaver, step });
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
        match engine.change(now, change, expected).expect("this world has the crash model") {
            Ok(height) => {
                self.checkers.on_change_proposed(height, view, change);
                if change == (Change::Remove { slot: slot(leader) }) {
                    self.counters.add(Kind::LeaderRemoved);
                }
                self.trace.line(self.now, format_args!("{} proposes at {height}: {change}", slot(leader)));
                self.crash_soon(leader, self.plan.crash_after_change, Kind::CrashAfterChange);
            }
            Err(reject) => {
                self.counters.add(Kind::ChangeRefused);
                self.trace.line(self.now, format_args!("{} refuses to {change}: {reject}", slot(leader)));
            }
        }
        self.poll(leader)
    }

    /// Sends the current list of members to all clients.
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
