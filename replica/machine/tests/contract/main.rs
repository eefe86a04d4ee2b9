//! Tests of the machine contract: rollback, limits, events, timers, idempotency keys, code and feature levels.

mod calls;
mod code;
mod format_v2;
mod idempotency;
mod script;
mod timers;
