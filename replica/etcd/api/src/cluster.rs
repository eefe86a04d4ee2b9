//! The list of members in the Cluster service.

use std::net::SocketAddr;

use lockstep_etcd::pb;
use lockstep_replica_ingress::replica::Member;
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
        let all = self.api.overview().await?.members;
        let mut members = Vec::new();
        for member in &all {
            let id = member_id(member.replica);
            let address = address_of(member, &all);
            let client_urls = match address {
                Some(address) => vec![format!("{scheme}://{address}")],
                // A check of the cluster's health tries every URL, so a voter without one would pass it. No connection
                // reaches port 0. etcd's clients do not adopt the URL of a member without a name.
                None if member.votes => vec![format!("{scheme}://0.0.0.0:0/unknown-address-of-{id:x}")],
                None => Vec::new(),
            };
            members.push(pb::Member {
                id,
                name: address.map(name).unwrap_or_default().to_owned(),
                peer_ur_ls: member.peer_address.iter().map(|peer| format!("http://{peer}")).collect(),
                client_ur_ls: client_urls,
                is_learner: !member.votes,
            });
        }
        members.sort_by_key(|member| member.id);
        Ok(pb::MemberListResponse { header: self.api.header(0), members })
    }
}

/// Returns a member's client address, unless it is disconnected and another member now answers there.
fn address_of<'a>(member: &'a Member, all: &[Member]) -> Option<&'a str> {
    let address = member.client_address.as_deref()?;
    let is_connected = member.peer_address.is_some();
    let has_taken_over = |other: &Member| other.peer_address.is_some() && other.client_address == member.client_address;
    if !is_connected && all.iter().any(has_taken_over) {
        return None;
    }
    Some(address)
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
    fn dead_member_loses_its_address_to_a_successor() {
        let member = |number: u8, address: &str, is_connected: bool| Member {
            slot: lockstep_types::Slot::new(number.into()),
            replica: lockstep_types::ReplicaId::from_bytes([number; 16]),
            votes: true,
            client_address: Some(address.to_owned()),
            peer_address: is_connected.then(String::new),
        };
        let all = [member(1, "a:1", false), member(2, "b:1", false), member(3, "b:1", true)];
        assert_eq!(all.each_ref().map(|member| address_of(member, &all)), [Some("a:1"), None, Some("b:1")]);
    }

    #[test]
    fn member_is_named_after_its_pod_or_its_address() {
        assert_eq!(name("kv-0.kv-peers.apps.svc:7400"), "kv-0");
        for address in ["127.0.0.1:7400", "[::1]:7400", "localhost:7400"] {
            assert_eq!(name(address), address);
        }
    }
}
