//! The commands. Each one with arguments of its own has a module with those and its `run` function.

pub mod backup;
pub mod bench;
pub mod bootstrap;
pub mod bundle;
pub mod call;
pub mod certificate;
pub mod chain;
pub mod completion;
pub mod dev;
pub mod evidence;
pub mod gateway;
pub mod import;
pub mod key;
pub mod kv;
pub mod load;
pub mod machine;
pub mod members;
pub mod quota;
pub mod receipt;
pub mod recover;
pub mod snapshot;
pub mod status;
pub mod transfer;
pub mod watch;
pub mod why;
