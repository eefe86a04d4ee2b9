//! The directory and the ports of a service that `lockstep dev` runs, through which other commands find it.

pub mod directory;
pub mod ports;
pub mod replacement;
pub mod running;
pub mod test_issuer;
