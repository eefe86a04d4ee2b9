//! Runs the commands of a scenario on the real WebAssembly host.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use lockstep_machine::Sandbox;
use lockstep_types::limits::BLOCK_COMMANDS_MAX;
use lockstep_types::{CodeLimits, Command, Failure, FailureCode, Outcome};
use lockstep_wasm::{LogKind, Module, Options, WasmMachine};

use crate::Result;
use crate::scenario::Step;

/// A new service that runs a component with the default limits.
pub struct Component {
    service: Sandbox,
    logs: Receiver<String>,
}

impl Component {
    pub fn load(file: &[u8]) -> Result<Component> {
        let (sender, logs) = mpsc::channel();
        let machine = WasmMachine::new(Options::default().with_log(move |line| {
            if line.kind == LogKind::Message {
                sender.send(format!("log {line}")).expect("the component outlives its calls");
            }
        }));
        let (module, limits) = (Module::from_file(file)?, CodeLimits::default());
        machine.load(&module.code(limits))?;
        let mut service = Sandbox::new(Arc::new(machine)).with_seed(1);
        service.deploy(module.id(), &module.packed(), limits)?;
        Ok(Component { service, logs })
    }

    /// Repeats a request in one instance, so that the guest collects garbage, and prints the steps that it takes.
    pub fn repeat(&self, request: &str) -> Result<()> {
        let command = Command::Plain { body: request.to_owned().into() };
        let block = |count| self.service.clone().block(&vec![command.clone(); count]);
        for outcome in block(BLOCK_COMMANDS_MAX).outcomes {
            if let Outcome::Failed { failure } = outcome
                && failure.code != FailureCode::Rejected
            {
                return Err(format!("in a full block of {request}: {failure}").into());
            }
        }
        let (first, further) = (block(1).steps, (block(11).steps - block(1).steps) / 10);
        println!("steps: {first} for the first request of a block, {further} for each of the next ten");
        self.logs.try_iter().for_each(drop);
        Ok(())
    }

    /// Returns the transcript of a scenario.
    pub fn run(&self, scenario: &[Step]) -> Result<Vec<Step>> {
        let mut service = self.service.clone();
        scenario.iter().map(|step| self.execute(&mut service, &step.command)).collect()
    }

    fn execute(&self, service: &mut Sandbox, command: &str) -> Result<Step> {
        let last_event = service.executor().machine_status().last_event;
        let result = match command.split_once(' ') {
            Some(("call", request)) => Some(service.call(request.to_owned())),
            Some(("query", request)) => Some(service.query(request)),
            Some(("advance", delay)) => {
                let mut failed = service.advance(delay.parse()?).into_iter().flat_map(|block| block.failed_timers);
                failed.next().map(|timer| Err(timer.failure))
            }
            _ => return Err(format!("unknown command: {command}").into()),
        };
        let mut output = Vec::from_iter(result.map(|result| match result {
            Ok(reply) => format!("reply {}", text(&reply)),
            Err(Failure { code, detail }) => format!("{} {}", code.name(), text(&detail)),
        }));
        let view = service.executor().view();
        let events = view.events_after(last_event).ok_or("the events were compacted")?;
        output.extend(events.map(|event| format!("event {} {}", event.topic, text(&event.payload))));
        output.extend(self.logs.try_iter());
        Ok(Step { command: command.to_owned(), output })
    }
}

/// Shows binary replies with escapes.
fn text(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}
