//! Tests of the machine contract: rollback, limits, events, timers, idempotency keys, code, quotas and feature levels.

mod attempts;
mod backfills;
mod callers;
mod calls;
mod code;
mod format_v2;
mod format_v3;
mod format_v4;
mod format_v5;
mod format_v7;
mod format_v8;
mod idempotency;
mod import;
mod inbox;
mod indexes;
mod outbox;
mod quota;
mod renumbering;
mod repairs;
mod replays;
mod script;
mod shares;
mod signed_levels;
mod timers;
mod visitors;
