//! Tests of the machine contract: rollback, limits, events, timers, idempotency keys, code, quotas and feature levels.

mod calls;
mod code;
mod format_v2;
mod format_v3;
mod format_v4;
mod format_v5;
mod idempotency;
mod import;
mod quota;
mod script;
mod timers;
