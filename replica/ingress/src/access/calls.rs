//! The table of the calls on the client port, and what each needs of a certificate.

use lockstep_tls::Role::{self, Admin, Read, Write};

/// What a call needs of the caller's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Any certificate of the service, including that of its replicas.
    Certificate,
    /// At least this role. The call then checks each of its requests.
    Role(Role),
    /// At least this role, and no prefixes.
    AllKeys(Role),
}

/// Returns the need of a gRPC method or an HTTP route. One that is not in the table needs the role admin.
pub(super) fn need(path: &str) -> Need {
    row(path).unwrap_or(Need::Role(Admin))
}

/// Returns whether a path belongs to one of etcd's gRPC services.
pub fn is_etcd(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| path.starts_with(package))
}

/// Returns whether a method of etcd's API needs the role root, once authentication is enabled. The others check their
/// requests. The exceptions reveal nothing that `Admin/Status` does not.
pub fn needs_root(path: &str) -> bool {
    let (service, method) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
    match service {
        "etcdserverpb.KV" | "etcdserverpb.Watch" | "etcdserverpb.Lease" => false,
        "v3lockpb.Lock" | "v3electionpb.Election" => false,
        "etcdserverpb.Auth" => !matches!(method, "Authenticate" | "AuthStatus" | "UserGet" | "RoleGet"),
        "etcdserverpb.Cluster" => method != "MemberList",
        "etcdserverpb.Maintenance" => !matches!(method, "Status" | "Alarm"),
        _ => true,
    }
}

/// Returns whether a call gives an empty replica its service.
pub(super) fn bootstraps(path: &str) -> bool {
    matches!(path, "/lockstep.v1.Admin/Genesis" | "/lockstep.v1.Admin/Join")
}

fn row(path: &str) -> Option<Need> {
    Some(match path.strip_prefix('/')?.split_once('/')? {
        ("lockstep.v1.KeyValue", "Put" | "Delete" | "CompareAndSet")
        | ("lockstep.v1.Machine", "Call")
        | ("v1", "call" | "webhook") => Need::Role(Write),

        // A transaction or a request to `Client` needs the role write only if it can write.
        ("lockstep.v1.KeyValue", "Get" | "Scan" | "Transaction")
        | ("lockstep.v1.Client", "Exchange" | "Call")
        | ("lockstep.v1.Machine", "Query")
        | ("v1", "query" | "subscribe")
        | ("lockstep.v1.Byzantine", "GetEpochs")
        | (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => Need::Role(Read),

        // An event can contain any data.
        ("lockstep.v1.Machine", "Watch") | ("v1", "events") => Need::AllKeys(Read),

        // The metrics name every route.
        ("lockstep.v1.Admin", "Metrics") => Need::AllKeys(Read),

        // A control request is also checked against the declared workers.
        ("lockstep.v1.Control", "Execute" | "AwaitOutbox") | ("v1", "openapi.json") => Need::AllKeys(Read),
        // A faulty replica would ignore finer rules, so none are offered.
        ("lockstep.v1.Byzantine", "Submit" | "PrepareCode") => Need::AllKeys(Write),

        ("lockstep.v1.Client", "Locate")
        | ("lockstep.v1.Admin", "Status" | "RelayStatus")
        | ("v1", "status")
        | ("grpc.health.v1.Health", "Check" | "Watch") => Need::Certificate,

        (
            "lockstep.v1.Admin",
            "Genesis" | "Join" | "HandOver" | "ChangeMembers" | "SuggestPeers" | "TakeSnapshot" | "SetQuota"
            | "UploadCode" | "ActivateCode" | "Import" | "AnnounceSite",
        )
        | ("lockstep.v1.Backup", "ReadSnapshot" | "ReadLog")
        | ("lockstep.v1.Byzantine", "GetBlocks") => Need::Role(Admin),

        // A transaction needs the role write only if it can write.
        ("etcdserverpb.KV", "Range" | "RangeStream" | "Txn")
        | ("etcdserverpb.Watch", "Watch")
        | ("etcdserverpb.Lease", "LeaseTimeToLive") => Need::Role(Read),
        ("etcdserverpb.KV", "Put" | "DeleteRange")
        | ("etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive") => Need::Role(Write),
        ("etcdserverpb.Lease", "LeaseLeases") => Need::AllKeys(Read),
        ("etcdserverpb.KV", "Compact") => Need::AllKeys(Write),

        ("v3electionpb.Election", "Leader" | "Observe") => Need::Role(Read),
        ("v3lockpb.Lock", "Lock" | "Unlock") | ("v3electionpb.Election", "Campaign" | "Proclaim" | "Resign") => {
            Need::Role(Write)
        }

        // No action of `Alarm` changes anything.
        ("etcdserverpb.Cluster", "MemberList")
        | ("etcdserverpb.Maintenance", "Status" | "Alarm")
        | ("etcdserverpb.Auth", "AuthStatus" | "Authenticate") => Need::Role(Read),
        ("etcdserverpb.Maintenance", "Hash" | "HashKV") => Need::AllKeys(Read),
        ("etcdserverpb.Maintenance", "Defragment") => Need::AllKeys(Write),
        // A snapshot includes the password hashes.
        ("etcdserverpb.Maintenance", "Snapshot") => Need::Role(Admin),

        ("etcdserverpb.Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote")
        | ("etcdserverpb.Maintenance", "MoveLeader" | "Downgrade")
        | ("etcdserverpb.Auth", _) => Need::Role(Admin),

        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_has_a_row() {
        let sets = [
            lockstep_wire::FILE_DESCRIPTOR_SET,
            lockstep_etcd::pb::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut paths = Vec::new();
        for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).expect("descriptors").file) {
            // The client port does not serve `Peer`.
            for service in file.service.iter().filter(|service| service.name() != "Peer") {
                let prefix = format!("/{}.{}", file.package(), service.name());
                paths.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
            }
        }
        assert!(paths.len() > 30, "only {paths:?} were found");
        paths.retain(|path| row(path).is_none());
        assert!(paths.is_empty(), "add {paths:?} to this table and to the one in tests/replica/roles.rs");
    }

    #[test]
    fn unknown_call_needs_admin() {
        for path in ["/lockstep.v1.KeyValue/Clear", "/lockstep.v1.KeyValue/Get/", "//v1/status", "/v1", "*", ""] {
            assert_eq!(need(path), Need::Role(Admin), "{path}");
        }
    }
}
