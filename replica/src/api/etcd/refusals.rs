//! The methods that Lockstep does not serve. Each refusal names Lockstep's way to do the same.

use tonic::Status;

/// Returns the error of a method that has no handler.
pub(super) fn refusal(path: &str) -> Status {
    let method = path.strip_prefix("/etcdserverpb.").and_then(|name| name.split_once('/'));
    let reason = match method.unwrap_or_default() {
        // etcd's clients recognize this text, and then go on without a token.
        ("Auth", "Authenticate") => return Status::failed_precondition("etcdserver: authentication is not enabled"),
        ("Auth", _) => {
            "etcd's users and roles are not supported; give clients certificates with roles and key prefixes in \
             `spec.tls.clientCertificates`"
        }
        ("Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote") => {
            "the operator manages the members; change `spec.replicas` in the service's resource"
        }
        ("Maintenance", "Snapshot") => "etcd's snapshot files are not supported; use `lockstep backup`",
        ("Maintenance", "MoveLeader") => "etcd's API cannot move the leader; use `lockstep transfer`",
        ("Maintenance", "Downgrade") => {
            "there is no etcd version to downgrade; the replicas' image sets the release of Lockstep"
        }
        _ => "this method of etcd's API is not supported",
    };
    Status::unimplemented(format!("lockstep: {reason}"))
}
