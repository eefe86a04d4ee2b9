//! Tests a state machine for determinism on simulated replicas.
