//! Runs the commands of a scenario on the SDK's test host, and prints what they do.

use std::time::Duration;

use conformance_machine::Conformance;
use lockstep::testing::Service;

fn main() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut service = Service::new::<Conformance>();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        println!("> {line}");
        let result = match line.split_once(' ').unwrap() {
            ("call", request) => service.call(request).map(Some),
            ("query", request) => service.query(request).map(Some),
            (_, delay) => service.advance(Duration::from_millis(delay.parse().unwrap())).map(|()| None),
        };
        match result {
            Ok(reply) => reply.iter().for_each(|reply| println!("reply {reply}")),
            Err(failure) => println!("{} {}", failure.code, failure.detail),
        }
        service.events.drain(..).for_each(|event| println!("event {} {}", event.topic, str(&event.payload)));
        service.logs.drain(..).for_each(|line| println!("log {line}"));
    }
}

fn str(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}
