//! Tests of how resources are read, validated and translated.

mod backups;
mod destinations;
mod etcd;
mod files;
mod frozen;
mod replica_options;
mod settings;
mod sites;
mod tls;
mod wasm;
mod web;
