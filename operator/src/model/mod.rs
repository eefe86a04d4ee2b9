//! The plain data of a reconcile: the validated spec, the observation, and the objects of a service.

pub mod admin_key;
pub mod canary;
pub mod code;
pub mod command_pod;
pub mod consent;
pub mod drift;
pub mod history;
pub mod memory;
pub mod node;
pub mod object;
pub mod observed;
pub mod problem;
pub mod proven;
pub mod restore;
pub mod site;
pub mod stored;
pub mod stranded;
pub mod tls_settings;
pub mod validate;
