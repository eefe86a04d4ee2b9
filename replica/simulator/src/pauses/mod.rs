//! Runs that check the length of pauses, in both fault models.
//!
//! The other runs ask only that a service recovers once its faults have ended. Here a service runs with the production
//! timeouts on a quiet network, and one replica becomes degraded and stays so. Requests go directly to the replicas.
//!
//! - Latency on the healthy replicas is normal again within 5 s, or within 15 s for a slow link.
//! - The degraded replica serves its requests or is not ready, and its status names the cause.
//! - Leadership does not go to a replica that is known to be unable to serve, and a failover takes at most 2 s.
//! - Leadership moves only as often as the events justify, and never in a healthy service.
//!
//! Safety is left to the other runs.
//!
//! | Module | Subject |
//! |---|---|
//! | `plan` | the cases |
//! | `script` | the events of each case, and what they excuse |
//! | `replicas` | the replica processes, and the delays that a fault adds |
//! | `requests` | the load |
//! | `checker` | the checks of latency and leadership |

mod checker;
mod plan;
mod replicas;
mod requests;
mod script;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_engine::Event as EngineEvent;
use lockstep_machine::KeyValueWithFaults;
use lockstep_proof::{AdminPin, Signer};
use lockstep_types::{BlockRef, FaultModel, Genesis, Height, ServiceId};

use crate::byzantine::keys::Scheme;
use crate::checkers::Violation;
use crate::counters::Counters;
use crate::random::Random;
use crate::trace::{Lines, Trace};
use crate::world::EventQueue;
use crate::{Micros, Record, SECOND, Simulation};
use checker::Checker;
use plan::Plan;
use replicas::Host;
use script::Step;

/// Something that happens at a simulated time.
enum Event {
    /// An event for one process. It is dropped if that process has ended, and waits while it is frozen.
    Process {
        host: usize,
        process: u64,
        event: Box<EngineEvent>,
    },
    Request,
    Step(Step),
}

/// The complete state of a run.
pub(crate) struct World {
    now: Micros,
    plan: Plan,
    counters: Counters,
    trace: Trace,
    random: Random,
    queue: EventQueue<Event>,
    genesis: Genesis,
    admin: Arc<dyn Signer>,
    hosts: Vec<Host>,
    /// The links that lose all messages, as sender and receiver.
    cut: BTreeSet<(usize, usize)>,
    /// The links that delay all messages, in the same way.
    delayed: BTreeMap<(usize, usize), Micros>,
    checker: Checker,
    /// The newest block that any replica has applied.
    last_block: Option<BlockRef>,
    /// The number of requests so far.
    requests: u64,
    /// The last block that takes a host's `slow_block_time`.
    slow_blocks_end: Height,
    /// The time from which the degraded replica must know of its fault.
    diagnosed_by: Micros,
    ends_at: Micros,
}

impl World {
    pub fn new(seed: u64, lines: Lines) -> Self {
        let mut random = Random::new(seed);
        let plan = Plan::draw(&mut random);
        let admin = Scheme::KeyedHash.new_key(&mut random);
        let hosts: Vec<Host> = (0..plan.voters).map(|_| Host::new(plan.voters, &mut random)).collect();
        let mut genesis = Genesis {
            service: ServiceId::from_bytes([0; 16]),
            fault_model: plan.model,
            voters: hosts.iter().map(Host::id).collect(),
            machine: KeyValueWithFaults::NAME.to_owned(),
            sessions_max: 64,
            reply_bytes_max: 1 << 20,
            snapshot_bytes: 1 << 40,
        };
        if plan.model == FaultModel::Byzantine {
            genesis = AdminPin::seal(genesis, &admin.public_key());
        }
        World {
            now: SECOND,
            plan,
            counters: Counters::default(),
            trace: Trace::new(lines),
            random,
            queue: EventQueue::new(),
            genesis,
            admin,
            hosts,
            cut: BTreeSet::new(),
            delayed: BTreeMap::new(),
            checker: Checker::default(),
            last_block: None,
            requests: 0,
            slow_blocks_end: Height::new(u64::MAX),
            diagnosed_by: 0,
            ends_at: Micros::MAX,
        }
    }

    fn run_case(&mut self) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("{:?}", self.plan));
        self.start_service();
        while self.now < self.ends_at {
            let (at, event) = self.queue.pop().expect("the event queue is never empty");
            self.now = at;
            match event {
                Event::Process { host, process, event } => self.on_process_event(host, process, event)?,
                Event::Request => self.send_request()?,
                Event::Step(step) => self.take_step(step)?,
            }
        }
        self.check_end()
    }

    fn after(&mut self, delay: Micros, event: Event) {
        self.queue.push(self.now + delay, event);
    }
}

impl Simulation for World {
    fn describe_plan(&self) -> String {
        format!("{:?}", self.plan)
    }

    fn run(&mut self) -> Result<(), Violation> {
        // The case tells more than the seed in a list of failures.
        let plan = self.plan;
        self.run_case()
            .map_err(|violation| Violation { detail: format!("{}; {plan:?}", violation.detail), ..violation })
    }

    fn describe(&self) -> String {
        let hosts: Vec<String> = (0..self.hosts.len()).map(|host| self.describe_host(host)).collect();
        hosts.join("\n  ")
    }

    fn finish(self) -> Record {
        Record { now: self.now, last_block: self.last_block, trace: self.trace, counters: self.counters }
    }
}
