//! Runs calls in a component instance, and turns their traps into failures that are the same on every replica.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::machine::{Entry, NO_HANDLER};
use lockstep_machine::{Context, Instance, Transaction};
use lockstep_types::outbox::Answer;
use lockstep_types::{Caller, CodeLimits, Failure, FailureCode, FeatureLevel, route};
use thiserror::Error;
use wasmtime::component::{Component, ComponentExportIndex, ComponentType, InstancePre, Lower, TypedFunc};
use wasmtime::{OutOfMemory, Store, Trap, WasmBacktrace};

use crate::host::{self, Access, Host};
use crate::log::{Admission, Escaped, Log, LogKind, LogLine};
use crate::meter::{counters, trapped};
use crate::rules::{CALL_STEPS, START_STEPS};
use crate::stack;
use crate::world::World;

/// The size to which a name in the description of a handler is cut.
const HANDLER_NAME_BYTES_MAX: usize = 128;

/// A problem of this replica, which other replicas may not have. It must never become the result of a request.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub(crate) struct LocalFault(pub String);

/// Native code that is linked to the host.
pub(crate) struct Program {
    linked: InstancePre<Host>,
    /// The functions of [`Exports`], in order.
    exports: [ComponentExportIndex; 5],
    instantiation_steps: u64,
    pub world: &'static World,
    stack_sources: stack::Sources,
}

impl Program {
    pub fn link(component: &Component, instantiation_steps: u64, source_map: Vec<u8>) -> wasmtime::Result<Program> {
        // This would otherwise happen in the first call, where a failure stops the replica.
        component.initialize_copy_on_write_image()?;
        let find =
            |name| component.get_export_index(None, name).ok_or_else(|| wasmtime::format_err!("no export {name}"));
        let component_type = component.component_type();
        let imports: Vec<&str> = component_type.imports(component.engine()).map(|(name, _)| name).collect();
        let world = World::of(&imports);
        let has_export = world.is_application() && find(stack::EXPORT).is_ok();
        Ok(Program {
            world,
            stack_sources: stack::Sources { has_export, source_map },
            linked: host::linker(component.engine(), world)?.instantiate_pre(component)?,
            exports: [
                find("apply")?,
                find("query")?,
                find("on-timer")?,
                find("migrate")?,
                find(counters::SWAP_EXPORT)?,
            ],
            instantiation_steps,
        })
    }
}

/// The world's `context`.
#[derive(ComponentType, Lower)]
#[component(record)]
struct GuestContext {
    sequence: u64,
    #[component(name = "time-ms")]
    time_ms: u64,
    seed: u64,
    version: u64,
}

/// The result of an export. Wasmtime copies the bytes, whose size the guest's memory limit bounds.
type Returned<T> = (Result<T, Vec<u8>>,);

struct Exports {
    /// The exports of an application are looked up for each call, so that a block without such calls pays nothing.
    instance: wasmtime::component::Instance,
    apply: TypedFunc<(GuestContext, Vec<u8>), Returned<Vec<u8>>>,
    query: TypedFunc<(GuestContext, Vec<u8>), Returned<Vec<u8>>>,
    on_timer: TypedFunc<(GuestContext, Vec<u8>), Returned<()>>,
    migrate: TypedFunc<(GuestContext,), Returned<()>>,
    swap_steps: TypedFunc<(i64,), (i64,)>,
}

#[derive(Clone, Copy)]
enum Call<'a> {
    Apply(&'a [u8]),
    Query(&'a [u8]),
    Timer(&'a [u8]),
    Migrate,
    /// The answer and the message's tag.
    Answer(&'a Answer, &'a [u8]),
    Backfill(&'a str, Option<Entry<'a>>),
    Describe,
}

impl Call<'_> {
    /// Describes the handler for the log.
    fn handler(self) -> String {
        let named = |kind, bytes: &[u8]| format!("{kind} {}", Escaped { bytes, limit: HANDLER_NAME_BYTES_MAX });
        let routed = |kind, request| route::of(request).map_or(String::from(kind), |name| named(kind, name.as_bytes()));
        match self {
            Call::Apply(request) => routed("call", request),
            Call::Query(request) => routed("query", request),
            Call::Timer(name) => named("timer", name),
            Call::Migrate => "migration".into(),
            Call::Answer(answer, _) => format!("{}/{}", named("answer", answer.destination.as_bytes()), answer.key.id),
            Call::Backfill(name, _) => named("backfill", name.as_bytes()),
            Call::Describe => "description".into(),
        }
    }
}

/// The reason why a call did not return. The instance cannot be used again.
enum Stop {
    Failed(Failure),
    Fault(LocalFault),
}

/// A component instance that has not trapped.
struct Guest {
    store: Store<Host>,
    exports: Exports,
    /// The value of the guest's step counter between calls.
    budget: u64,
    /// Whether a failure comes with the headers and the body of its last response.
    sees_last_response: bool,
}

impl Guest {
    /// Instantiates the program for a call, and returns the steps that this took.
    fn start(program: &Program, limits: CodeLimits, host: Host, call: Call<'_>) -> Result<(Guest, u64), Stop> {
        let mut store = Store::new(program.linked.engine(), host);
        store.limiter(|host| host);
        // Wasmtime's own accounting of copied bytes varies with its version.
        store.set_hostcall_fuel(usize::MAX);
        store.data_mut().steps_max = START_STEPS;
        let instantiate = |store: &mut Store<Host>| {
            let instance = program.linked.instantiate(&mut *store)?;
            let [apply, query, on_timer, migrate, swap_steps] = &program.exports;
            let exports = Exports {
                instance,
                apply: instance.get_typed_func(&mut *store, apply)?,
                query: instance.get_typed_func(&mut *store, query)?,
                on_timer: instance.get_typed_func(&mut *store, on_timer)?,
                migrate: instance.get_typed_func(&mut *store, migrate)?,
                swap_steps: instance.get_typed_func(&mut *store, swap_steps)?,
            };
            let (left,) = exports.swap_steps.call(store, (limits.steps as i64,))?;
            wasmtime::Result::<_>::Ok((exports, START_STEPS.saturating_sub_signed(left)))
        };
        match instantiate(&mut store) {
            Ok((exports, steps)) => {
                let steps = steps + store.data().steps;
                let sees_last_response = program.world.level >= FeatureLevel::DEADLINES;
                Ok((Guest { store, exports, budget: limits.steps, sees_last_response }, steps))
            }
            Err(error) if error.is::<Failure>() || error.is::<Trap>() || error.is::<WasmBacktrace>() => {
                Err(explain(&mut store, program, call, &error))
            }
            // The component was validated, so an error outside its code comes from the operating system.
            Err(error) => Err(Stop::Fault(LocalFault(format!("cannot create an instance: {error:#}")))),
        }
    }

    /// Makes a call that may take `budget` steps, and returns its result and its steps.
    fn call(&mut self, context: &Context, call: Call<'_>, budget: u64) -> wasmtime::Result<(Returned<Vec<u8>>, u64)> {
        let Guest { store, exports, .. } = self;
        if mem::replace(&mut self.budget, budget) != budget {
            exports.swap_steps.call(&mut *store, (budget as i64,))?;
        }
        let host = store.data_mut();
        (host.sequence, host.steps, host.steps_max) = (context.sequence, 0, budget);
        host.has_client = matches!(call, Call::Apply(_) | Call::Query(_));
        host.answer_details = match call {
            Call::Answer(answer, _) => (
                answer.details.as_ref().map_or(0, |it| it.attempts),
                answer.is_uncertain(),
                answer.last_response().map_or(0, |it| it.status),
            ),
            _ => (0, false, 0),
        };
        let (sequence, version) = (context.sequence, context.version);
        let context = GuestContext { sequence, time_ms: context.log_time.as_millis(), seed: context.seed(), version };
        let no_reply = |(result,): Returned<()>| result.map(|()| Vec::new());
        let (result, input) = match call {
            Call::Apply(request) => (exports.apply.call(&mut *store, (context, request.to_vec()))?.0, request.len()),
            Call::Query(request) => (exports.query.call(&mut *store, (context, request.to_vec()))?.0, request.len()),
            Call::Timer(name) => (no_reply(exports.on_timer.call(&mut *store, (context, name.to_vec()))?), name.len()),
            Call::Migrate => (no_reply(exports.migrate.call(&mut *store, (context,))?), 0),
            Call::Answer(answer, tag) => {
                let (status, failure) =
                    answer.result.as_ref().map_or_else(|reason| (0, &**reason), |it| (it.status, ""));
                let response = answer.last_response().filter(|_| status != 0 || self.sees_last_response);
                let (headers, body) = response.map_or((&[][..], &[][..]), |it| (&it.headers[..], &it.body[..]));
                let arguments = (context, answer.key.id, &*answer.destination, tag, status, headers, body, failure);
                let function = exports.instance.get_typed_func(&mut *store, "on-answer")?;
                (no_reply(function.call(&mut *store, arguments)?), answer.bytes() + tag.len())
            }
            Call::Backfill(name, entry) => {
                let function = exports.instance.get_typed_func(&mut *store, "backfill")?;
                let bytes = entry.map_or(0, |(key, value)| key.len() + value.len());
                (no_reply(function.call(&mut *store, (context, name, entry))?), bytes)
            }
            Call::Describe => {
                let function = exports.instance.get_typed_func::<_, Returned<Vec<u8>>>(&mut *store, "describe")?;
                (function.call(&mut *store, (context,))?.0, 0)
            }
        };
        let (left,) = exports.swap_steps.call(&mut *store, (budget as i64,))?;
        let (Ok(output) | Err(output)) = &result;
        store.data_mut().charge(CALL_STEPS + budget.saturating_sub_signed(left), input + output.len())?;
        Ok(((result,), store.data().steps))
    }
}

/// Decides what an error from guest code means, and logs it. The store is useless afterwards.
fn explain(store: &mut Store<Host>, program: &Program, call: Call<'_>, error: &wasmtime::Error) -> Stop {
    let trap = error.downcast_ref::<Trap>();
    if error.is::<LocalFault>() || error.is::<OutOfMemory>() || trap == Some(&Trap::StackOverflow) {
        return Stop::Fault(LocalFault(error.root_cause().to_string()));
    }
    let frames = error.downcast_ref::<WasmBacktrace>().map_or(&[][..], WasmBacktrace::frames);
    let exceeded = frames.first().and_then(trapped::exceeded_limit).map(Failure::from);
    let failure = error.downcast_ref::<Failure>().cloned().or(exceeded);
    let admission = store.data().log.admit(LogKind::Trap);
    if admission != Admission::Nothing {
        let cause = match &failure {
            // The steps of the guest and of the host are added up only then, so there is no stack.
            Some(failure @ Failure { code: FailureCode::OutOfSteps, .. }) if frames.is_empty() => {
                format!("{failure}, by the time that the handler returned")
            }
            Some(failure) => failure.to_string(),
            // The guest trapped, or broke a rule of the canonical ABI.
            None => format!("{}: {}", FailureCode::Trapped.description(), error.root_cause()),
        };
        let stack = (admission == Admission::LineAndStack).then(|| stack::find(store, &program.stack_sources, error));
        let (Host { log, sequence, .. }, stack) = (store.data(), &stack.unwrap_or_default());
        let (handler, text) = (&call.handler(), cause.as_bytes());
        log.write(&LogLine { kind: LogKind::Trap, sequence: *sequence, handler, stack, text });
    }
    Stop::Failed(failure.unwrap_or_else(|| FailureCode::Trapped.into()))
}

/// The state that a call works on.
enum State<'a> {
    Read(&'a lockstep_machine::Store),
    Write(&'a mut Transaction),
}

/// The executor's view of a guest. It creates the guest at the first call, and again after each trap.
pub(crate) struct WasmInstance {
    program: Arc<Program>,
    limits: CodeLimits,
    log: Arc<Log>,
    guest: Option<Guest>,
    caller: Caller,
    steps: u64,
}

impl WasmInstance {
    pub fn new(program: Arc<Program>, limits: CodeLimits, log: Arc<Log>) -> Self {
        WasmInstance { program, limits, log, guest: None, caller: Caller::ANONYMOUS, steps: 0 }
    }

    /// Creates the guest. Its cost counts for the block, but not for the call that happens to come first.
    fn start(&mut self, context: &Context, call: Call<'_>) -> Result<Guest, Stop> {
        let mut host = Host::new(self.limits.memory_bytes, Arc::clone(&self.log));
        (host.sequence, host.caller) = (context.sequence, self.caller.clone());
        let started = Guest::start(&self.program, self.limits, host, call);
        self.steps += self.program.instantiation_steps + started.as_ref().map_or(START_STEPS, |(_, steps)| *steps);
        started.map(|(guest, _)| guest)
    }

    fn try_call(&mut self, context: &Context, call: Call<'_>, mut state: State<'_>) -> Result<Bytes, Stop> {
        let budget = match call {
            Call::Answer(..) | Call::Backfill(..) | Call::Describe if !self.is_application() => {
                return Err(Stop::Failed(Failure::rejected(NO_HANDLER)));
            }
            Call::Migrate | Call::Describe => CodeLimits::MIGRATION_STEPS,
            _ => self.limits.steps,
        };
        let guest = match &mut self.guest {
            Some(guest) => guest,
            None => {
                let guest = self.start(context, call)?;
                self.guest.insert(guest)
            }
        };
        let host = guest.store.data_mut();
        host.access = match &mut state {
            State::Read(store) => Access::Read(store.freeze()),
            State::Write(transaction) => {
                mem::swap(*transaction, &mut host.transaction);
                Access::Write
            }
        };
        let returned = guest.call(context, call, budget);
        let host = guest.store.data_mut();
        host.access = Access::None;
        if let State::Write(transaction) = state {
            mem::swap(transaction, &mut host.transaction);
        }
        match returned {
            Ok(((result,), steps)) => {
                self.steps += steps;
                result.map(Bytes::from).map_err(|detail| Stop::Failed(Failure::rejected(detail)))
            }
            Err(error) => {
                let stop = explain(&mut guest.store, &self.program, call, &error);
                // A trapped instance cannot be asked for its count.
                self.steps += budget;
                self.guest = None;
                Err(stop)
            }
        }
    }

    fn execute(&mut self, context: &Context, call: Call<'_>, state: State<'_>) -> Result<Bytes, Failure> {
        self.try_call(context, call, state).map_err(|stop| match stop {
            Stop::Failed(failure) => failure,
            Stop::Fault(fault) => panic!(
                "this replica cannot run the state machine, and stops because another replica might get a different \
                 result: {fault}"
            ),
        })
    }
}

impl Instance for WasmInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.execute(context, Call::Apply(request), State::Write(transaction))
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &lockstep_machine::Store) -> Result<Bytes, Failure> {
        self.try_call(context, Call::Query(request), State::Read(store)).map_err(|stop| match stop {
            Stop::Failed(failure) => failure,
            Stop::Fault(error) => {
                tracing::error!(%error, "query failed for lack of local resources");
                FailureCode::Busy.into()
            }
        })
    }

    fn on_timer(&mut self, context: &Context, name: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        self.execute(context, Call::Timer(name), State::Write(transaction)).map(drop)
    }

    fn migrate(&mut self, context: &Context, transaction: &mut Transaction) -> Result<(), Failure> {
        self.execute(context, Call::Migrate, State::Write(transaction)).map(drop)
    }

    /// Runs an empty query on an empty store in another guest. How the machine answers it does not matter.
    fn check_limits(&mut self, context: &Context) -> Result<(), FailureCode> {
        let mut trial = WasmInstance::new(Arc::clone(&self.program), self.limits, Arc::new(Log::Off));
        let result = trial.execute(context, Call::Query(&[]), State::Read(&lockstep_machine::Store::default()));
        self.steps += trial.steps;
        match result {
            Err(Failure { code: code @ (FailureCode::OutOfSteps | FailureCode::OutOfMemory), .. }) => Err(code),
            _ => Ok(()),
        }
    }

    fn is_application(&self) -> bool {
        self.program.world.is_application()
    }

    fn required_level(&self) -> FeatureLevel {
        self.program.world.level
    }

    fn set_caller(&mut self, caller: &Caller) {
        self.caller = caller.clone();
        if let Some(guest) = &mut self.guest {
            guest.store.data_mut().caller = caller.clone();
        }
    }

    fn on_answer(
        &mut self,
        context: &Context,
        answer: &Answer,
        tag: &[u8],
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        self.execute(context, Call::Answer(answer, tag), State::Write(transaction)).map(drop)
    }

    fn backfill(
        &mut self,
        context: &Context,
        name: &str,
        entry: Option<Entry<'_>>,
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        self.execute(context, Call::Backfill(name, entry), State::Write(transaction)).map(drop)
    }

    fn describe(&mut self, context: &Context, store: &lockstep_machine::Store) -> Result<Bytes, Failure> {
        self.execute(context, Call::Describe, State::Read(store))
    }

    fn steps(&self) -> u64 {
        self.steps
    }
}
