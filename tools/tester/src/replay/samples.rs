//! Keeps recorded successes, with which a rehearsal answers similar messages that are still pending.

use std::collections::HashMap;

use lockstep_types::outbox::{HttpRequest, HttpResponse};

use crate::probe::Call;

/// The most responses to keep, each of which may have 256 KiB.
const SAMPLES_MAX: usize = 256;

/// A destination, a method, and a path without its query and without the segments that look like ids.
type Kind = (String, String, String);

fn kind(destination: &str, request: &HttpRequest) -> Kind {
    let segments = request.path.split('?').next().unwrap_or_default().split('/');
    let looks_like_id = |segment: &str| segment.contains(|character: char| character.is_ascii_digit());
    let path: Vec<_> = segments.map(|segment| if looks_like_id(segment) { "*" } else { segment }).collect();
    (destination.to_owned(), request.method.clone(), path.join("/"))
}

/// The last response with status 2xx for each kind of message.
#[derive(Debug, Default)]
pub(super) struct Samples {
    unanswered: HashMap<u64, Kind>,
    responses: HashMap<Kind, HttpResponse>,
}

impl Samples {
    /// Takes a recorded call.
    pub fn add(&mut self, Call { answer, effects, .. }: &Call) {
        if let Some(answer) = answer
            && let Some(kind) = self.unanswered.remove(&answer.key.id)
            && let Ok(response) = &answer.result
            && response.status / 100 == 2
            && (self.responses.len() < SAMPLES_MAX || self.responses.contains_key(&kind))
        {
            self.responses.insert(kind, response.clone());
        }
        let kinds = effects.messages.iter().map(|sent| kind(&sent.destination, &sent.request));
        self.unanswered.extend((effects.first_message..).zip(kinds));
    }

    pub fn response(&self, destination: &str, request: &HttpRequest) -> Option<HttpResponse> {
        self.responses.get(&kind(destination, request)).cloned()
    }
}
