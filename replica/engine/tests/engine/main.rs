//! Integration tests of the engine. They form one binary, so the engine and the helpers are compiled only once.

mod background;
mod backlog;
mod corruption;
mod divergence;
mod divergence_without_quorum;
mod feature_level;
mod format_v1;
mod forwarding;
mod group;
mod identity;
mod leadership;
mod log;
mod log_recovery;
mod newer_format;
mod quota;
mod readiness;
mod replaced_block;
mod rollback;
mod scripted;
mod single_voter;
mod snapshot_corruption;
mod snapshot_disk_full;
mod snapshot_restart;
mod snapshots;
mod timers;
mod unreadable_snapshots;
