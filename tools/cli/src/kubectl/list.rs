//! `kubectl lockstep list`: lists the services in a namespace or cluster.

use clap::Args;
use kube::ResourceExt;
use lockstep_api::resource::ReplicatedService;
use serde::Serialize;

use crate::OutputOptions;
use crate::output::table::{Cell, Tone, render};

/// Arguments of `list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// List the services in all namespaces.
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,
    #[command(flatten)]
    pub output: OutputOptions,
}

/// One service in the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Listed {
    namespace: String,
    name: String,
    /// The status of the Ready condition. `None` until the operator has reconciled the service.
    ready: Option<String>,
    replicas: i32,
    ready_replicas: i32,
    leader: Option<String>,
    /// The reason why the service is not ready.
    why: Option<String>,
}

impl From<&ReplicatedService> for Listed {
    fn from(service: &ReplicatedService) -> Self {
        let status = service.status.as_ref();
        let ready = status.and_then(|status| status.condition("Ready"));
        Listed {
            namespace: service.namespace().unwrap_or_default(),
            name: service.name_any(),
            ready: ready.map(|condition| condition.status.clone()),
            replicas: service.spec.replicas,
            ready_replicas: status.map_or(0, |status| status.ready_replicas),
            leader: status.and_then(|status| status.leader.clone()),
            why: ready.filter(|ready| ready.status != "True").map(|ready| ready.message.clone()),
        }
    }
}

/// Formats the list as a table.
pub fn table(services: &[Listed], namespace: Option<&str>, colours: bool) -> String {
    if services.is_empty() {
        let scope = namespace.map_or_else(|| "any namespace".to_owned(), |namespace| format!("namespace {namespace}"));
        return format!("no ReplicatedService in {scope}\n");
    }
    let lines: Vec<[Cell; 5]> = services.iter().map(cells).collect();
    render(["NAMESPACE", "NAME", "REPLICAS", "LEADER", "READY"], &lines, colours)
}

fn cells(service: &Listed) -> [Cell; 5] {
    let ready = match (&service.ready, &service.why) {
        (Some(ready), _) if ready == "True" => Cell::new("yes", Tone::Good),
        (_, Some(why)) => Cell::new(format!("no: {why}"), Tone::Bad),
        (_, None) => Cell::new("no: not reconciled by the operator yet", Tone::Bad),
    };
    [
        service.namespace.as_str().into(),
        service.name.as_str().into(),
        format!("{}/{}", service.ready_replicas, service.replicas).into(),
        service.leader.as_deref().unwrap_or("-").into(),
        ready,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_shows_why_services_are_not_ready() {
        let service = |name: &str, ready: Option<&str>, why: Option<&str>| Listed {
            namespace: "apps".to_owned(),
            name: name.to_owned(),
            ready: ready.map(str::to_owned),
            replicas: 3,
            ready_replicas: 2,
            leader: ready.map(|_| format!("{name}-0")),
            why: why.map(str::to_owned),
        };
        let services = [
            service("kv", Some("True"), None),
            service("locks", Some("False"), Some("waiting until locks-2 is ready")),
            service("new", None, None),
        ];
        let expected = "\
NAMESPACE  NAME   REPLICAS  LEADER   READY
apps       kv     2/3       kv-0     yes
apps       locks  2/3       locks-0  no: waiting until locks-2 is ready
apps       new    2/3       -        no: not reconciled by the operator yet
";
        assert_eq!(table(&services, None, false), expected);
        assert_eq!(table(&[], Some("apps"), false), "no ReplicatedService in namespace apps\n");
    }
}
