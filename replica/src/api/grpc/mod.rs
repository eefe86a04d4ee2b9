//! The gRPC services that carry unsigned requests to the state machine.

pub mod client;
pub mod control;
pub mod key_value;
pub mod machine;
