//! Creates and builds state machine projects.
