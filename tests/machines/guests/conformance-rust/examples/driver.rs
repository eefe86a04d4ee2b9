//! Runs the commands of a scenario on the SDK's test host, and prints what they do.

use std::time::Duration;

use conformance_machine::Conformance;
use lockstep::testing::{Failure, Sent, Service};
use lockstep::{Caller, Machine, Role};

fn main() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut service = Service::with_destinations::<Conformance>(&["payments", "mail"]);
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        println!("> {line}");
        if let Err(failure) = execute(&mut service, &line) {
            println!("{} {}", failure.code, failure.detail);
        }
        service.events.drain(..).for_each(|event| println!("event {} {}", event.topic, str(&event.payload)));
        service.logs.drain(..).for_each(|line| println!("log {line}"));
    }
}

fn execute(service: &mut Service, line: &str) -> Result<(), Failure> {
    let (command, argument) = split(line);
    let (first, rest) = split(argument);
    match command {
        "call" => println!("reply {}", service.call(argument)?),
        "query" => println!("reply {}", service.query(argument)?),
        "advance" => service.advance(Duration::from_millis(argument.parse().unwrap()))?,
        "as" if first == "user" => {
            let (id, claims) = rest.split_once(' ').unwrap_or((rest, "{}"));
            service.caller = Caller::new(id, Role::User).with_claims(&claims.parse::<serde_json::Value>().unwrap());
        }
        "schedules" => {
            service.schedules().iter().for_each(|it| println!("schedule {} {} {}", it.name, it.cron, it.zone))
        }
        "fire" => service.fire_schedule(first)?,
        "as" => service.caller = Caller::new(rest, Role::from_name(first).unwrap()),
        "messages" => service.messages().into_iter().for_each(print_message),
        "answer" => {
            let (status, body) = split(rest);
            service.answer_with_headers(first.parse().unwrap(), status.parse().unwrap(), &[("x-mock", "yes")], body)?;
        }
        "fail" => service.fail(first.parse().unwrap(), rest)?,
        "unsent" => service.fail_unsent(first.parse().unwrap(), rest)?,
        "lose" => service.lose_response(first.parse().unwrap()),
        "begin" => service.begin_attempt(first.parse().unwrap()),
        "backfills" => service.backfills().iter().for_each(|name| println!("backfill {name}")),
        "describe" => println!("description {}", Conformance::describe()),
        _ => println!("unknown command"),
    }
    Ok(())
}

fn print_message(Sent { id, destination, message, .. }: Sent) {
    let mut fields = vec![destination, message.method, message.path];
    fields.extend(message.headers.iter().map(|(name, value)| format!("{}={value}", name.to_lowercase())));
    fields.retain(|field| !field.is_empty());
    println!("message {id} {} {}", fields.join(" "), str(&message.body));
}

fn split(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn str(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}
