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
        let mut transcript = Vec::new();
        for block in scenario.chunk_by(|_, next| next.joins_block) {
            transcript.extend(self.execute(&mut service, block)?);
        }
        Ok(transcript)
    }

    fn execute(&self, service: &mut Sandbox, block: &[Step]) -> Result<Vec<Step>> {
        let last_event = service.executor().machine_status().last_event;
        let results = match (block.len(), block[0].command.split_once(' ')) {
            (1, Some(("query", request))) => vec![service.query(request).into()],
            (1, Some(("advance", delay))) => {
                let failed = service.advance(delay.parse()?).into_iter().flat_map(|block| block.failed_timers);
                failed.map(|timer| Outcome::Failed { failure: timer.failure }).collect()
            }
            _ => service.block(&block.iter().map(call).collect::<Result<Vec<_>>>()?).outcomes,
        };
        let mut lines = results.into_iter().map(|outcome| match outcome {
            Outcome::Replied { reply } => format!("reply {}", text(&reply)),
            Outcome::Failed { failure: Failure { code, detail } } => format!("{} {}", code.name(), text(&detail)),
            other => format!("{other:?}"),
        });
        let mut steps = block.to_vec();
        steps.iter_mut().for_each(|step| step.output = Vec::from_iter(lines.next()));
        let output = &mut steps[block.len() - 1].output;
        let view = service.executor().view();
        let events = view.events_after(last_event).ok_or("the events were compacted")?;
        output.extend(events.map(|event| format!("event {} {}", event.topic, text(&event.payload))));
        output.extend(self.logs.try_iter());
        Ok(steps)
    }
}

fn call(step: &Step) -> Result<Command> {
    let request = step.command.strip_prefix("call ").ok_or_else(|| format!("unexpected command: {}", step.command))?;
    Ok(Command::Plain { body: request.to_owned().into() })
}

/// Shows binary replies with escapes.
fn text(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}
