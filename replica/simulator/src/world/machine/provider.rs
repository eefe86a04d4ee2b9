//! The provider, which follows the rules that payment APIs document, and the way to it.
//!
//! - It executes a key once, answers 409 while that is running, and then replays the stored result, even a 500.
//! - Like Stripe, it may mark replays and advise against retrying them. Like PayPal, it may do neither.
//! - It forgets a key after its lifetime.
//! - Its gateway refuses and throttles without looking at the key, the latter also with GitHub's 403.
//! - Requests and responses get lost. It may act late, even after the connection broke, but within the timeout.

use lockstep_types::outbox::{DeliveryKey, HttpResponse};

use super::*;
use crate::checkers::Permit;

/// What the provider remembers about each key: when it first saw the key, and the result once there is one.
#[derive(Default)]
pub(super) struct Provider(BTreeMap<u64, (Micros, Option<HttpResponse>)>);

/// One request on its way.
#[derive(Clone, Copy)]
pub(in crate::world) struct Exchange {
    pub(super) reply_to: ReplyTo,
    pub(super) key: DeliveryKey,
    pub(super) permit: Permit,
    /// The time at which the worker stops waiting.
    pub(super) ends_at: Micros,
    /// Whether the connection breaks before that.
    pub(super) is_broken: bool,
}

/// What a worker sees of a request.
pub(in crate::world) enum Sight {
    Response(HttpResponse),
    /// The connection was refused.
    Unreachable,
    /// The connection broke, or the time ran out.
    Silence,
}

fn response(status: u16, headers: &[(&str, &str)]) -> HttpResponse {
    HttpResponse::new(status, headers.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(), "")
}

impl World {
    fn provider_fails(&mut self, percent: u64) -> bool {
        self.phase == Phase::Chaos && self.random.percent(percent)
    }

    /// Returns the time of a step that ends before the worker stops waiting.
    fn provider_delay(&mut self, exchange: &Exchange) -> Micros {
        let left = exchange.ends_at - self.now;
        let longest = if self.provider_fails(40) { left } else { left / 20 };
        self.random.below(longest)
    }

    /// Sends a request. The worker sees its result at the latest after the timeout.
    pub(super) fn call_provider(
        &mut self,
        reply_to: ReplyTo,
        key: DeliveryKey,
        permit: Permit,
        timeout: Micros,
    ) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("worker {}→provider {key}", reply_to.worker));
        self.workload.books.on_attempt(key.id, permit)?;
        if self.provider_fails(5) {
            self.schedule(1, WorkloadEvent::Seen(reply_to, Sight::Unreachable));
            return Ok(());
        }
        let is_broken = self.provider_fails(20);
        let exchange = Exchange { reply_to, key, permit, ends_at: self.now + timeout, is_broken };
        let wait = if is_broken { self.random.below(timeout / 10) } else { timeout };
        self.schedule(wait, WorkloadEvent::Seen(reply_to, Sight::Silence));
        if !self.provider_fails(5) {
            let delay = self.provider_delay(&exchange);
            self.schedule(delay, WorkloadEvent::Receive(exchange));
        }
        Ok(())
    }

    /// Passes a request through the gateway, and looks up its key.
    pub(super) fn receive_request(&mut self, exchange: Exchange) {
        if self.provider_fails(25) {
            let refusal = match self.random.below(7) {
                0 => response(401, &[]),
                1..4 => response(403, &[]),
                4 => response(429, &[("retry-after", "1")]),
                5 => response(403, &[("x-ratelimit-remaining", "0"), ("x-ratelimit-reset", "2")]),
                _ => response(503, &[]),
            };
            self.count_if(!refusal.headers.is_empty(), Kind::ProviderThrottled);
            return self.respond(exchange, refusal);
        }
        let plan = self.machine_plan().delivery;
        let id = exchange.key.id;
        // Providers prune their keys some time after the lifetime that they promise.
        let is_kept = |since: Micros| !plan.forgets_keys || self.now - since < plan.key_lifetime * 9 / 8;
        match self.workload.provider.0.get(&id).filter(|(since, _)| is_kept(*since)).cloned() {
            Some((_, None)) => {
                self.counters.add(Kind::ProviderBusy);
                self.respond(exchange, response(409, &[]));
            }
            Some((_, Some(mut stored))) => {
                self.counters.add(Kind::ProviderReplayed);
                if plan.marks_replays {
                    let marks = [("idempotent-replayed", "true"), ("stripe-should-retry", "false")];
                    stored.headers = response(stored.status, &marks).headers;
                }
                self.respond(exchange, stored);
            }
            None => {
                self.workload.provider.0.insert(id, (self.now, None));
                let delay = self.provider_delay(&exchange);
                self.schedule(delay, WorkloadEvent::Execute(exchange));
            }
        }
    }

    /// Executes a request, and stores the result under its key.
    pub(super) fn execute_request(&mut self, exchange: Exchange) -> Result<(), Violation> {
        let Exchange { key, permit, .. } = exchange;
        let (status, has_effect) = match self.random.below(10) {
            0 => (402, false),
            1 | 2 if self.phase == Phase::Chaos => (500, self.random.percent(70)),
            _ => (200, true),
        };
        self.trace.line(self.now, format_args!("the provider executes {key}: {status}, effect: {has_effect}"));
        if has_effect {
            let is_timed =
                matches!(permit, Permit::Granted { asked_at, .. } if self.machine_checker().is_timed(asked_at));
            self.workload.books.on_effect(key.id, permit, is_timed)?;
        }
        // Each execution has another body, so the ledger shows which one the handler has seen.
        let result = HttpResponse::new(status, Vec::new(), self.random.bytes().to_vec());
        self.workload.provider.0.entry(key.id).and_modify(|(_, stored)| *stored = Some(result.clone()));
        self.respond(exchange, result);
        Ok(())
    }

    fn respond(&mut self, exchange: Exchange, response: HttpResponse) {
        if !exchange.is_broken && !self.provider_fails(10) {
            self.schedule(0, WorkloadEvent::Seen(exchange.reply_to, Sight::Response(response)));
        }
    }
}
