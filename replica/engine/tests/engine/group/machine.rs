//! A state machine that runs in background tasks, and helpers for groups that use it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};

use bytes::Bytes;
use lockstep_engine::{Operation, Task};
use lockstep_machine::machine::TimerNames;
use lockstep_machine::{
    Code, Context, Inputs, Instance, KeyValue, KeyValueWithFaults, StateMachine, Store, Transaction, Unavailable,
};
use lockstep_types::{Command, Failure};

use super::{Group, Running, slot, small_segments};

/// A request that emits the event `right`.
pub const EMIT: &[u8] = b"emit";
/// A request that sets a timer, which emits the event `fired` after [`TIMER_MS`].
pub const SET_TIMER: &[u8] = b"set timer";
pub const TIMER_MS: u64 = 1_200;
/// A request or a query whose reply is the time that it sees.
pub const TIME: &[u8] = b"time";
/// A query that waits twice at [`Background::gate`].
pub const WAIT: &[u8] = b"wait";

/// The key-value machine with faults, and with the requests above.
#[derive(Clone, Debug)]
pub struct Background {
    key_value: KeyValueWithFaults,
    is_unavailable: Arc<AtomicBool>,
    miswrites_event: Arc<AtomicBool>,
    pub gate: Arc<Barrier>,
}

impl Background {
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.is_unavailable.store(is_unavailable, Ordering::Relaxed);
    }

    /// Makes the next [`EMIT`] emit `wrong`.
    pub fn miswrite_event(&self) {
        self.miswrites_event.store(true, Ordering::Relaxed);
    }
}

impl StateMachine for Background {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        if self.is_unavailable.load(Ordering::Relaxed) {
            return Err(Unavailable("compiling".to_owned()));
        }
        Ok(Box::new(BackgroundInstance { machine: self.clone(), key_value: self.key_value.instantiate(None)? }))
    }
}

/// A request that [`Inline`] considers slow.
pub const SLOW: &[u8] = b"slow";

/// The key-value machine, with one slow request.
#[derive(Debug)]
pub struct Inline;

impl StateMachine for Inline {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        KeyValue.instantiate(None)
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn is_slow(&self, requests: Inputs<'_, '_>, _: TimerNames<'_, '_>, _: &Store) -> bool {
        requests.filter(|request| *request == SLOW).count() > 0
    }
}

struct BackgroundInstance {
    machine: Background,
    key_value: Box<dyn Instance>,
}

impl Instance for BackgroundInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        match request {
            EMIT => {
                let is_wrong = self.machine.miswrites_event.swap(false, Ordering::Relaxed);
                transaction.emit(if is_wrong { "wrong" } else { "right" }.to_owned(), Vec::new())?;
            }
            SET_TIMER => transaction.set_timer(b"timer".to_vec(), TIMER_MS)?,
            TIME => return self.query(context, request, transaction.store()),
            _ => return self.key_value.apply(context, request, transaction),
        }
        Ok(Bytes::new())
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        if request == WAIT {
            self.machine.gate.wait();
            self.machine.gate.wait();
            return Ok(Bytes::new());
        }
        if request == TIME {
            return Ok(context.log_time.as_millis().to_string().into());
        }
        self.key_value.query(context, request, store)
    }

    fn on_timer(&mut self, _: &Context, _: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        transaction.emit("fired".to_owned(), Vec::new())
    }
}

/// Starts a group of three that runs [`Background`]. The machine of replica `n` is at index `n - 1`.
pub fn start() -> (Group, [Background; 3]) {
    let mut group = Group::stopped(3, small_segments());
    let machines = [1, 2, 3].map(|number| group.up_with_background(number));
    group.until("there is a leader", |group| group.leader().is_some());
    group.until_equal();
    (group, machines)
}

pub fn plain(request: &'static [u8]) -> Operation {
    Operation::Command(Command::Plain { body: request.into() }.encode())
}

impl Group {
    pub fn up_with_background(&mut self, number: u32) -> Background {
        let key_value = KeyValueWithFaults::named(format!("r{number}"));
        let machine = Background {
            key_value,
            is_unavailable: Arc::default(),
            miswrites_event: Arc::default(),
            gate: Arc::new(Barrier::new(2)),
        };
        self.hosts.get_mut(&slot(number)).unwrap().machine = Arc::new(machine.clone());
        self.up(number);
        machine
    }

    pub fn running(&self, number: u32) -> &Running {
        self.hosts[&slot(number)].up.as_ref().expect("the replica is running")
    }

    pub fn pause_task(&mut self, number: u32, paused: bool) {
        self.hosts.get_mut(&slot(number)).unwrap().task_paused = paused;
    }

    pub fn pause_jobs(&mut self, number: u32, paused: bool) {
        self.hosts.get_mut(&slot(number)).unwrap().jobs_paused = paused;
    }

    pub fn pause_reads(&mut self, number: u32, paused: bool) {
        self.hosts.get_mut(&slot(number)).unwrap().reads_paused = paused;
    }

    /// Takes a replica's next task of reads, which the caller must run.
    pub fn take_reads(&mut self, number: u32) -> Task {
        self.pause_reads(number, true);
        self.until("a read runs", |group| !group.running(number).reads.is_empty());
        self.pause_reads(number, false);
        self.hosts.get_mut(&slot(number)).unwrap().up.as_mut().unwrap().reads.remove(0)
    }

    /// Lets a replica finish its next task, and no other.
    pub fn finish_task(&mut self, number: u32) {
        self.until("the replica has a task", |group| group.running(number).task.is_some());
        self.pause_task(number, false);
        self.turn();
        self.pause_task(number, true);
        self.turn();
    }

    /// Returns the topics of the events in a replica's view.
    pub fn topics(&self, number: u32) -> Vec<String> {
        self.running(number).view.events_after(0).expect("no event is compacted").map(|event| event.topic).collect()
    }

    pub fn run_for_ms(&mut self, milliseconds: u64) {
        (0..milliseconds).for_each(|_| self.turn());
    }
}
