//! Tests of the client library against a fake service in the crash model.

mod admin;
mod fake;
mod machine;
mod members;
mod requests;
mod service_admin;
mod tickets;
mod tls;
