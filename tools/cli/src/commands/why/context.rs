//! The context of a diagnosis: how the advice names the service, its replicas and the commands to run.

use std::collections::BTreeMap;

use lockstep_types::{CodeId, ReplicaId, Slot};

use super::local::LocalService;
use crate::local::proposal::NextProposal;
use crate::output::tools::Tools;
use crate::view::Row;

/// The environment in which the service runs, which determines the names and commands in the advice.
#[derive(Clone, Debug)]
pub struct Context {
    /// The service's display name.
    pub service: String,
    /// The prefix of Lockstep commands, such as `lockstep`.
    pub program: String,
    /// The prefix of kubectl commands.
    pub kubectl: String,
    /// The prefix of helm commands.
    pub helm: String,
    /// Set if an operator manages the membership, so the user must not add or remove replicas.
    pub has_operator: bool,
    /// The namespace of a service on Kubernetes.
    pub namespace: Option<String>,
    /// The pod of each member, according to the operator.
    pub pods: BTreeMap<ReplicaId, String>,
    /// The code that the service's resource names, if that is known.
    pub wanted_code: Option<CodeId>,
    /// The service's files, if it runs on this machine.
    pub local_service: LocalService,
    /// Set if a council is known to govern the service.
    pub proposal: Option<NextProposal>,
}

impl Context {
    /// Returns the context of a service that is run manually or by `lockstep dev`.
    pub fn local() -> Self {
        let Tools { kubectl, helm, .. } = Tools::new(None, None);
        let service = "the service".to_owned();
        let program = "lockstep".to_owned();
        Context {
            service,
            program,
            kubectl,
            helm,
            has_operator: false,
            namespace: None,
            pods: BTreeMap::new(),
            wanted_code: None,
            local_service: LocalService::default(),
            proposal: None,
        }
    }

    /// Returns the context of a service that an operator runs in the cluster that `tools` target.
    pub fn of_cluster(tools: &Tools, namespace: &str, service: &str, pods: BTreeMap<ReplicaId, String>) -> Self {
        let Tools { kubectl, lockstep, helm } = tools.clone();
        let program = format!("{lockstep} -n {namespace} -s {service}");
        Context {
            service: service.to_owned(),
            program,
            kubectl,
            helm,
            has_operator: true,
            namespace: Some(namespace.to_owned()),
            pods,
            wanted_code: None,
            local_service: LocalService::default(),
            proposal: None,
        }
    }

    /// Returns the Lockstep command with these arguments.
    pub fn command(&self, rest: &str) -> String {
        format!("{} {rest}", self.program)
    }

    /// Returns the arguments that make an admin's change, or that propose it to the council.
    pub(super) fn change(&self, arguments: &str) -> String {
        match self.proposal {
            Some(proposal) => proposal.arguments("", arguments),
            None => arguments.to_owned(),
        }
    }

    /// Returns a replica's display name: its pod, or its slot and address.
    pub(super) fn name(&self, row: &Row) -> String {
        // The pods of other sites are named SITE/POD.
        if let Some(replica) = row.replica
            && let Some(pod) = self.pods.get(&replica)
            && pod.contains('/')
        {
            return pod.clone();
        }
        // The address that a pod advertises starts with its name.
        if self.has_operator
            && let Some((pod, _)) = row.address.split_once('.')
        {
            return pod.to_owned();
        }
        match row.status().and_then(|status| status.slot) {
            Some(slot) => format!("{slot} ({})", row.address),
            None => row.address.clone(),
        }
    }

    /// Returns the display name of an unreachable member.
    pub(super) fn name_of_unreachable(&self, slot: Slot, replica: ReplicaId, row: Option<&Row>) -> String {
        if self.has_operator
            && let Some(pod) = self.pods.get(&replica)
        {
            return pod.clone();
        }
        let row_with_address = row.filter(|row| row.address != "-");
        match row_with_address {
            Some(row) if self.has_operator => self.name(row),
            Some(row) => format!("{slot} ({})", row.address),
            None => slot.to_string(),
        }
    }
}
