//! The list of members in the Cluster service.

use std::net::SocketAddr;

use lockstep_etcd::pb;
use tonic::Status;

use super::{Call, member_id};

impl Call {
    pub(super) async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse, Status> {
        if request.linearizable {
            self.barrier().await?;
        }
        // A replica that is rebuilding its state may know only the members of the past.
        self.api.inspect(|_| ()).await?;
        // A port may accept both, and a client that follows these URLs keeps its credentials.
        let scheme = if self.access.uses_tls() { "https" } else { "http" };
        let mut members = Vec::new();
        for member in self.api.overview().await?.members {
            // etcd's clients skip a member without a name, which suits one that has not told this replica its address.
            let (address, peer) = (member.client_address, member.peer_address);
            members.push(pb::Member {
                id: member_id(member.replica),
                name: address.as_deref().map(name).unwrap_or_default().to_owned(),
                peer_ur_ls: peer.iter().map(|peer| format!("http://{peer}")).collect(),
                client_ur_ls: address.iter().map(|address| format!("{scheme}://{address}")).collect(),
                is_learner: !member.votes,
            });
        }
        members.sort_by_key(|member| member.id);
        Ok(pb::MemberListResponse { header: self.api.header(0), members })
    }
}

/// Returns the first label of a qualified host name, which is the pod's name, or else the whole address.
fn name(address: &str) -> &str {
    match address.split_once('.') {
        Some((label, _)) if address.parse::<SocketAddr>().is_err() => label,
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_named_after_its_pod_or_its_address() {
        assert_eq!(name("kv-0.kv-peers.apps.svc:7400"), "kv-0");
        for address in ["127.0.0.1:7400", "[::1]:7400", "localhost:7400"] {
            assert_eq!(name(address), address);
        }
    }
}
