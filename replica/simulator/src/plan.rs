//! What a seed draws before its run begins: sizes, times and which faults there are. Swarm testing: a run with few kinds of
//! faults reaches states that a run with all of them never does (Groce et al. 2012).

use std::fmt;

use lockstep_consensus::Options;
use lockstep_engine::{Portions, SnapshotOptions};
use lockstep_machine::ChunkSizes;

use crate::Micros;
use crate::random::Random;
use crate::shrink::SIMPLER;

const MILLISECOND: Micros = 1_000;
const SECOND: Micros = 1_000_000;

/// Which kind of run a seed draws.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scenario {
    /// Seconds full of faults.
    #[default]
    Chaos,
    /// A long life, compressed: thousands of commits, tens of snapshots, and nobody left of those who began.
    Life,
    /// As few events as the faults need, in milliseconds: to be run by the million.
    Short,
}

/// One run, as drawn.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The kind of run.
    pub scenario: Scenario,
    /// Voters.
    pub replicas: usize,
    /// Times and bounds of the rules.
    pub rules: Options,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Bytes of one block: far more than the clients' requests fill, and less than a segment holds.
    pub block_bytes: usize,
    /// Bytes of blocks between two snapshots.
    pub snapshot_bytes: u64,
    /// How they are served and announced.
    pub snapshots: SnapshotOptions,
    /// How they are cut.
    pub chunks: ChunkSizes,
    /// Blocks that are served and applied at once.
    pub portions: Portions,
    /// Microseconds between two messages with execution digests.
    pub compare: Micros,
    /// Limits of the session table.
    pub sessions_max: u32,
    /// Limits of the session table.
    pub reply_bytes_max: u64,
    /// How long faults go on.
    pub chaos: Micros,
    /// What a second is to those who hurt, ask and mend: how long a disk hangs, when somebody looks again.
    pub second: Micros,
    /// Mean time between two reads from outside all sessions.
    pub monitor: Micros,
    /// Between replicas.
    pub peers: Link,
    /// Between clients and replicas.
    pub doors: Link,
    /// How long a link between replicas takes for each KiB of blocks and snapshots, after the faults too; what follows waits.
    pub slowness: Micros,
    /// Clients go on for a while after the faults.
    pub goes_on: bool,
    /// In a thousand messages between replicas: delivered again, seconds later.
    pub very_old: u64,
    /// From write to sync: least and most.
    pub disk: (Micros, Micros),
    /// In a thousand: how far monotonic clocks run too fast or too slowly.
    pub drift: u64,
    /// How long several events gather before the engine is polled; 0: polled after each.
    pub poll_delay: Micros,
    /// The engine's host allocates the next segment ahead.
    pub allocate_ahead: bool,
    /// Mean time between two faults of a kind; none: the kind does not happen.
    pub faults: Faults,
    /// Faults seek the leader, in percent.
    pub aim: u64,
    /// Crashes that are power cuts, in percent.
    pub power: u64,
    /// How long a crashed replica stays down, on average.
    pub downtime: Micros,
    /// How long a partition lasts, on average.
    pub cut_time: Micros,
    /// In percent: a new leader crashes within milliseconds.
    pub crash_new_leader: u64,
    /// In percent: a leader crashes within milliseconds after it proposed a change of members.
    pub crash_changer: u64,
    /// In percent: a replica crashes within milliseconds after it installed a snapshot.
    pub crash_installer: u64,
    /// In percent: one end of a transfer crashes or is cut off, while a part of the snapshot is on its way.
    pub break_transfer: u64,
    /// Disks are damaged though no quorum is left whole. The service may halt then, and must not go wrong.
    pub beyond: bool,
    /// In a thousand outputs with messages: the process dies while it sends them.
    pub crash_while_sending: u64,
    /// After the faults a minority stays away for a while, if the others can do without it.
    pub minority_away: bool,
    /// The clients.
    pub clients: Clients,
}

/// How messages travel.
#[derive(Clone, Debug)]
pub struct Link {
    /// Least and most time on the way.
    pub latency: (Micros, Micros),
    /// In a thousand: lost.
    pub loss: u64,
    /// In a thousand: delivered twice.
    pub duplicate: u64,
    /// In a thousand: overtaken by later ones.
    pub reorder: u64,
    /// In a thousand: delayed by up to a second.
    pub late: u64,
}

/// Mean times between faults.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Links between replicas are cut, in one direction or both.
    pub partition: Option<Micros>,
    /// One process is killed, or loses power.
    pub crash: Option<Micros>,
    /// All lose power at once.
    pub blackout: Option<Micros>,
    /// A replica is asked to hand over.
    pub hand_over: Option<Micros>,
    /// A disk hangs for seconds.
    pub hang: Option<Micros>,
    /// A process stands still for a while, as by SIGSTOP: what arrives meanwhile waits.
    pub pause: Option<Micros>,
    /// A wall clock jumps.
    pub wall_jump: Option<Micros>,
    /// A client process dies; its session is abandoned.
    pub client_crash: Option<Micros>,
    /// A client is cut off from a replica without a word.
    pub client_cut: Option<Micros>,
    /// A disk is lost for good; another replica takes its place.
    pub disk_loss: Option<Micros>,
    /// A volume is copied, or an old copy put back.
    pub restore: Option<Micros>,
    /// A member is replaced, added or removed.
    pub reshape: Option<Micros>,
    /// A bit of a replica's state flips.
    pub bit_flip: Option<Micros>,
    /// Logs that rot.
    pub rot: Option<Micros>,
    /// Disks that give errors, or are full.
    pub failing: Option<Micros>,
    /// Reads that give what stands elsewhere.
    pub misread: Option<Micros>,
}

impl Faults {
    /// Those that keep replicas or links from their work for a while.
    fn outages(&mut self) -> [&mut Option<Micros>; 6] {
        let Faults { partition, crash, blackout, hand_over, hang, pause, .. } = self;
        [partition, crash, blackout, hand_over, hang, pause]
    }
}

/// What clients do.
#[derive(Clone, Debug)]
pub struct Clients {
    /// How many.
    pub count: usize,
    /// Keys that they share.
    pub keys: u64,
    /// Requests submitted at once, at most.
    pub burst: u64,
    /// Requests of one client that are not answered, at most.
    pub in_flight: usize,
    /// Mean time between two bursts.
    pub think: Micros,
    /// Bytes of a value beyond those that make it unique, one of these.
    pub padding: [usize; 4],
    /// Requests that are reads, in percent.
    pub reads: u64,
    /// Least and most time until a request's deadline.
    pub deadline: (Micros, Micros),
    /// How long a session waits for an answer before it asks elsewhere.
    pub attempt_timeout: Micros,
    /// After this long a session asks whether it still lives.
    pub idle: Micros,
    /// The first replica asked is told by whoever answers, in percent of answers.
    pub follow_hints: u64,
    /// A client closes its session and opens another, in percent of its bursts.
    pub close: u64,
}

impl Plan {
    /// The same without some of what [`shrink`](crate::shrink) may leave out, by name.
    pub fn without(mut self, names: &[String]) -> Self {
        SIMPLER
            .iter()
            .filter(|(name, _)| names.iter().any(|left| left == name))
            .for_each(|(_, leave)| leave(&mut self));
        self
    }

    /// The plan of a seed.
    pub fn draw(scenario: Scenario, random: &mut Random) -> Self {
        let plan = Plan::draw_chaos(random);
        match scenario {
            Scenario::Chaos => plan,
            Scenario::Life => plan.prolonged(random),
            Scenario::Short => plan.shortened(random),
        }
    }

    /// A life: the same faults, further apart, so that work gets done in between; small snapshots, and disks that wear out.
    fn prolonged(mut self, random: &mut Random) -> Self {
        let faults = &mut self.faults;
        faults.outages().into_iter().flatten().for_each(|mean| *mean *= 3);
        faults.disk_loss = Some(10 * SECOND).filter(|_| self.replicas > 1);
        faults.restore = Some(4 * SECOND).filter(|_| self.replicas > 1);
        faults.reshape = Some(15 * SECOND);
        self.chaos = random.between(60, 120) * SECOND;
        self.snapshot_bytes = random.pick(&[4096, 8192]);
        self.clients.burst = self.clients.burst.max(4);
        self.clients.think = self.clients.think.min(100 * MILLISECOND);
        // Who comes anew catches up while others write, all the time.
        self.portions.serve = self.portions.serve.max(100);
        self.rules.lead_lag = self.rules.lead_lag.max(64);
        self.slowness = self.slowness.min(MILLISECOND);
        // Snapshots follow each other faster than one travels: who comes anew would for ever be sent another one.
        self.snapshots.retain_bytes = self.snapshots.retain_bytes.max(8 << 20);
        // It has to get work done: who comes anew needs hundreds of chunks.
        (self.beyond, self.break_transfer) = (false, self.break_transfer.min(1));
        self.scenario = Scenario::Life;
        self
    }

    /// The same faults, close together, and little else: few heartbeats between elections, few requests, small files.
    fn shortened(mut self, random: &mut Random) -> Self {
        self.scenario = Scenario::Short;
        // What grows with the square of the members is dear.
        self.replicas = if random.percent(50) { self.replicas.min(3) } else { self.replicas };
        self.chaos = random.between(10, 30) * 100 * MILLISECOND;
        if self.faults.restore.is_some() {
            // Only then is a copy of a volume old.
            self.chaos += 3 * SECOND / 2;
        }
        self.second = SECOND / 4;
        self.goes_on &= random.percent(10);
        self.rules.heartbeat = 50 * MILLISECOND;
        self.rules.election = self.rules.heartbeat * random.between(4, 6);
        self.rules.slow_disk = random.pick(&[250, 1_000]) * MILLISECOND;
        self.monitor = 2 * self.rules.heartbeat;
        self.compare = random.pick(&[200, 1_000]) * MILLISECOND;
        let faults = &mut self.faults;
        let others = [
            &mut faults.wall_jump,
            &mut faults.client_crash,
            &mut faults.client_cut,
            &mut faults.disk_loss,
            &mut faults.restore,
            &mut faults.reshape,
            &mut faults.bit_flip,
            &mut faults.rot,
            &mut faults.failing,
            &mut faults.misread,
        ];
        others.into_iter().flatten().for_each(|mean| *mean /= 7);
        faults.outages().into_iter().flatten().for_each(|mean| *mean /= 7);
        self.downtime = random.pick(&[50, 400]) * MILLISECOND;
        self.cut_time = random.pick(&[200, 600]) * MILLISECOND;
        self.snapshot_bytes = random.pick(&[4096, 4096, 4096, 1 << 40]);
        (self.block_bytes, self.segment_bytes) = (16 << 10, random.pick(&[64, 64, 128]) << 10);
        let clients = &mut self.clients;
        clients.count = clients.count.min(2);
        clients.burst = clients.burst.min(3);
        clients.in_flight = clients.in_flight.min(8);
        clients.think = random.pick(&[100, 200]) * MILLISECOND;
        clients.padding = random.pick(&[[0; 4], [0, 500, 1_000, 2_000], [1_000; 4]]);
        self
    }

    fn draw_chaos(random: &mut Random) -> Self {
        let replicas = match random.below(10) {
            0 => 1,
            1 | 2 => 5,
            _ => 3,
        };
        let heartbeat = random.pick(&[20, 50, 50, 100]) * MILLISECOND;
        let election = heartbeat * random.between(4, 10);
        let rules = Options {
            heartbeat,
            election,
            window: random.pick(&[1, 2, 4, 16, 16]),
            lead_lag: random.pick(&[512, 512, 64, 8]),
            slow_disk: random.pick(&[1, 2, 4]) * SECOND,
            slew_ms: random.pick(&[10, 1_000]),
        };
        let quiet = random.percent(20);
        let peers = Link {
            latency: random.pick(&[(100, 500), (200, 5_000), (1_000, 30_000)]),
            loss: if quiet { 0 } else { random.pick(&[0, 5, 50, 200]) },
            duplicate: if quiet { 0 } else { random.pick(&[0, 20, 200]) },
            reorder: if quiet { 0 } else { random.pick(&[0, 20, 300]) },
            late: if quiet { 0 } else { random.pick(&[0, 2, 20]) },
        };
        let doors = Link {
            latency: random.pick(&[(100, 500), (200, 5_000), (1_000, 30_000)]),
            loss: random.pick(&[0, 5, 50]),
            duplicate: 0,
            reorder: random.pick(&[0, 0, 20, 200]),
            late: random.pick(&[0, 2, 20]),
        };
        // An answer may take longer than an election.
        let slowness = random.pick(&[0, 0, 0, 1, 5]) * MILLISECOND;
        let portions = match random.below(4) {
            0 => Portions { serve: 20, apply: 5 },
            1 => Portions { serve: 4, apply: 1 },
            _ => Portions::default(),
        };
        // Without what is drawn apart, a seed that once found something still has the events that it had then.
        let mut apart = Random::new(random.clone().number());
        let mut sometimes =
            |percent: u64, means: &[Micros]| random.percent(percent).then(|| random.pick(means) * SECOND);
        let faults = Faults {
            partition: sometimes(60, &[1, 3, 6]).filter(|_| replicas > 1),
            crash: sometimes(70, &[1, 3, 6]),
            blackout: sometimes(25, &[5, 10]),
            hand_over: sometimes(40, &[1, 4]),
            hang: sometimes(25, &[4, 8]),
            pause: sometimes(30, &[2, 5]),
            wall_jump: sometimes(30, &[2]),
            client_crash: sometimes(40, &[3, 8]),
            client_cut: sometimes(30, &[3]),
            disk_loss: sometimes(30, &[3, 6]).filter(|_| replicas > 1),
            restore: sometimes(25, &[1, 2]).filter(|_| replicas > 1),
            reshape: sometimes(35, &[2, 5]),
            bit_flip: sometimes(40, &[2, 4]).filter(|_| replicas > 1),
            rot: sometimes(30, &[2, 5]).filter(|_| replicas > 1),
            failing: sometimes(40, &[2, 4]),
            misread: apart.percent(30).then_some(2 * SECOND),
        };
        let clients = Clients {
            count: random.between(1, 5) as usize,
            keys: random.pick(&[1, 4, 16]),
            burst: random.pick(&[1, 4, 30]),
            in_flight: random.pick(&[1, 8, 100]),
            think: random.pick(&[20, 100, 400]) * MILLISECOND,
            padding: [0, 0, 10, 60],
            reads: random.pick(&[0, 20, 60]),
            deadline: random.pick(&[(300 * MILLISECOND, 2 * SECOND), (3 * SECOND, 10 * SECOND)]),
            attempt_timeout: random.pick(&[200 * MILLISECOND, SECOND]),
            idle: random.pick(&[SECOND, 30 * SECOND]),
            follow_hints: random.pick(&[0, 50, 100]),
            close: random.pick(&[0, 0, 5]),
        };
        Plan {
            scenario: Scenario::Chaos,
            replicas,
            rules,
            block_bytes: 256 << 10,
            segment_bytes: random.pick(&[512, 512, 1024, 2048]) << 10,
            snapshot_bytes: random.pick(&[4096, 4096, 20_000, 1 << 40]),
            snapshots: SnapshotOptions {
                serve_bytes_per_second: random.pick(&[10_000, 1 << 30]),
                announce: random.pick(&[200 * MILLISECOND, SECOND]),
                retain_bytes: random.pick(&[0, 256 << 20]),
            },
            chunks: random.pick(&[
                ChunkSizes::default(),
                ChunkSizes { cut: 1_000, max: 4_000 },
                ChunkSizes { cut: 100, max: 300 },
            ]),
            portions,
            compare: random.pick(&[50, 200, 1_000]) * MILLISECOND,
            sessions_max: random.pick(&[2, 6, 4096]),
            reply_bytes_max: random.pick(&[500, 64 << 20]),
            chaos: random.between(8, 20) * SECOND,
            second: SECOND,
            monitor: heartbeat,
            peers,
            doors,
            slowness,
            goes_on: random.percent(15),
            very_old: if quiet { 0 } else { random.pick(&[0, 5]) },
            disk: random.pick(&[(100, 300), (500, 5_000), (2_000, 40_000)]),
            drift: random.pick(&[0, 0, 1, 300]),
            poll_delay: random.pick(&[0, 0, 100, 2_000]),
            allocate_ahead: random.percent(50),
            faults,
            aim: random.pick(&[0, 50, 90]),
            power: random.pick(&[0, 50, 100]),
            downtime: random.pick(&[50, 500, 3_000]) * MILLISECOND,
            cut_time: random.pick(&[200, 1_000, 3_000]) * MILLISECOND,
            crash_new_leader: random.pick(&[0, 0, 30]),
            crash_changer: random.pick(&[0, 0, 30]),
            crash_installer: random.pick(&[0, 0, 30]),
            break_transfer: apart.pick(&[0, 10]),
            beyond: apart.percent(20),
            crash_while_sending: random.pick(&[0, 0, 2]),
            minority_away: random.percent(25),
            clients,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} replicas, {} clients, heartbeat {} ms, election {} ms, window {}, segments {} KiB, snapshots every {} bytes, \
             {} sessions, {} reply bytes, chaos {} s; faults every (µs):",
            self.replicas,
            self.clients.count,
            self.rules.heartbeat / MILLISECOND,
            self.rules.election / MILLISECOND,
            self.rules.window,
            self.segment_bytes >> 10,
            self.snapshot_bytes,
            self.sessions_max,
            self.reply_bytes_max,
            self.chaos as f64 / SECOND as f64,
        )?;
        let Faults {
            partition,
            crash,
            blackout,
            hand_over,
            hang,
            pause,
            wall_jump,
            client_crash,
            client_cut,
            disk_loss,
            restore,
            reshape,
            bit_flip,
            rot,
            failing,
            misread,
        } = &self.faults;
        let faults = [
            ("partition", partition),
            ("crash", crash),
            ("blackout", blackout),
            ("hand-over", hand_over),
            ("hang", hang),
            ("pause", pause),
            ("wall jump", wall_jump),
            ("client crash", client_crash),
            ("client cut", client_cut),
            ("disk loss", disk_loss),
            ("restore", restore),
            ("reshape", reshape),
            ("bit flip", bit_flip),
            ("rot", rot),
            ("failing disk", failing),
            ("misread", misread),
        ];
        faults
            .iter()
            .filter_map(|(name, mean)| mean.map(|mean| (name, mean)))
            .try_for_each(|(name, mean)| write!(f, " {name} {mean}"))?;
        if self.break_transfer > 0 {
            write!(f, "; {} % of the parts of snapshots break their transfer", self.break_transfer)?;
        }
        if self.beyond {
            f.write_str("; a quorum of disks may be damaged")?;
        }
        Ok(())
    }
}
