//! Tests of the tester, with native machines that have known faults and with real components.

mod applications;
mod components;
mod deliveries;
mod determinism;
mod machine;
mod rendering;
mod replay;
mod requests;
mod upgrades;
