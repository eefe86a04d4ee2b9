//! Tests of the write-ahead log through its public API.

mod allocator;
mod common;
mod compaction;
mod correction;
mod corruption;
mod crash;
mod file_disk;
mod gaps;
mod log;
