//! The messages and gRPC clients that are generated from etcd's protocol definitions.

#![allow(missing_docs, clippy::all, reason = "generated code")]

pub use etcdserverpb::*;
pub use mvccpb::{Event, KeyValue, event};

/// The encoded `FileDescriptorSet` of all etcd services.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../etcd.descriptors");

pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}

pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}
