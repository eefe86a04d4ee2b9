//! Fuzzes the etcd machine with a sequence of arbitrary requests, queries, watches and pauses.
//!
//! A request either fails and adds no revision, or has a receipt from which its response renders. A watch of the whole
//! history ends. The final state restores from its own snapshot, which checks every entry.
#![no_main]

use std::sync::Arc;

use lockstep_etcd::watch::{Hub, Options, Page, Step};
use lockstep_etcd::{Budget, Error, Etcd, Guard, Receipt, Request, View, pb, render};
use lockstep_fuzz::fuzz_target;
use lockstep_machine::Sandbox;
use lockstep_types::{Command, FeatureLevel};
use prost::Message;

/// The first byte of the first kind of request, and the number of kinds.
const FIRST_TAG: u8 = 0xe0;
const TAGS: u8 = 9;
const BUDGET: Budget = Budget { entries: 100_000, bytes: 4 << 20 };

fuzz_target!(|data: &[u8]| run(data));

/// Each step is a kind, a length and that many bytes.
fn run(mut data: &[u8]) {
    let mut service = Sandbox::new(Arc::new(Etcd));
    if data.len().is_multiple_of(2) {
        service.block(&[Command::SetFeatureLevel { level: FeatureLevel::LATEST }]);
    }
    while let Some((&[kind, length], rest)) = data.split_first_chunk() {
        let body;
        (body, data) = rest.split_at(rest.len().min(length.into()));
        match kind % (TAGS + 4) {
            kind @ 0..TAGS => execute(&mut service, &[&[FIRST_TAG + kind], body].concat()),
            TAGS => execute(&mut service, body),
            10 => drop(service.query([&[FIRST_TAG], body].concat())),
            11 => watch(view(&service), body),
            _ => {
                let blocks = service.advance(u64::from(kind) * 20);
                assert!(blocks.iter().all(|block| block.failed_timers.is_empty()), "a timer failed");
            }
        }
    }
    service.restart().expect("the machine accepts its own entries");
}

fn view(service: &Sandbox) -> View<'_> {
    View::Live(service.executor().store())
}

fn execute(service: &mut Sandbox, request: &[u8]) {
    let before = view(service).head();
    let Ok(reply) = service.call(request.to_vec()) else {
        return assert_eq!(view(service).head(), before, "a failed request changed the store");
    };
    let receipt = Receipt::decode(&reply).expect("a reply is a receipt");
    assert_eq!((receipt.base, receipt.revision), (before.revision, view(service).head().revision));
    if let Request::Operation(operation) =
        Request::decode(Guard::split(request).1).expect("an executed request decodes")
    {
        let error = render(Some(view(service)), &operation, &receipt, &mut { BUDGET }).err();
        assert!(matches!(error, None | Some(Error::ResponseTooLarge)), "{operation:?} has no response: {error:?}");
    }
}

fn watch(view: View<'_>, request: &[u8]) {
    // The front end refuses a negative revision.
    let Some(request) = pb::WatchCreateRequest::decode(request).ok().filter(|it| it.start_revision >= 0) else {
        return;
    };
    let (mut hub, head) = (Hub::new(1 << 20), view.head());
    let stream = hub.open(());
    // The hub starts halfway, so that the watch reads both the store and the window.
    let Ok(_) = hub.create(stream, Options::from(&request), (head.revision + 1) / 2) else { return };
    while let Some(from) = hub.wanted().filter(|from| from.revision <= head.revision) {
        hub.append(Page::read(view, from));
    }
    while let Some(Step::Read(read)) = hub.step(stream) {
        let Ok(batch) = read.in_window().map_or_else(|| read.in_store(view, &mut { BUDGET }), Ok) else { return };
        hub.complete(stream, &batch);
        for response in batch.into_responses(None) {
            pb::WatchResponse::decode(response).expect("a response decodes");
        }
    }
}
