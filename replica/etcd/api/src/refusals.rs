//! The methods that Lockstep does not serve. Each refusal names Lockstep's way to do the same.

use tonic::Status;

/// Returns the error of a method that has no handler.
pub(super) fn refusal(path: &str) -> Status {
    let method = path.strip_prefix("/etcdserverpb.").and_then(|name| name.split_once('/'));
    let reason = match method.unwrap_or_default() {
        ("Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote") => {
            "etcd's API cannot change the members; use `lockstep members`, or on Kubernetes change `spec.replicas`"
        }
        ("Maintenance", "Downgrade") => {
            "there is no etcd version to downgrade; the replicas' image sets the release of Lockstep"
        }
        _ => "this method of etcd's API is not supported",
    };
    Status::unimplemented(format!("lockstep: {reason}"))
}
