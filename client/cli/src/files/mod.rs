//! The files that commands read and write. Nothing here contacts a service.

pub mod certificates;
pub mod input;
pub mod keys;
pub mod module;
pub mod new_file;
pub mod resource;
pub mod trust;
