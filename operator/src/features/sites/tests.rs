//! Tests of a site's objects and status.

use lockstep_api::resource::Status;
use serde_json::json;

use super::*;
use crate::build;
use crate::conditions::tests::{at, observed};
use crate::conditions::{self, DEGRADED, READY, SITES_CONNECTED, SPREAD};
use crate::model::observed::tls::{Contact, PodTls, TlsMode};
use crate::model::site::RemotePod;
use crate::model::validate::Service;
use crate::model::validate::tests::{genesis, service};

/// The pods of the other sites.
const B: RemotePod = RemotePod { site: 1, ordinal: 0 };
const C: RemotePod = RemotePod { site: 2, ordinal: 0 };

fn site_a(more: &str) -> Service {
    let site = "{name: a, sites: [{name: a, addresses: ['a0.example:30400']}, {name: b, addresses: [b0.example]}, \
                {name: c, addresses: ['[fd00::1]']}]";
    let tls = "{clients: Required, secrets: {replica: r, admin: a}}";
    let example = include_str!("../../../../examples/kv.yaml").replace("replicas: 3", "replicas: 1");
    Service { recorded: Some(genesis(3)), ..service(&format!("{example}  tls: {tls}\n  site: {site}{more}}}\n")) }
}

#[test]
fn pods_dial_the_other_sites_and_advertise_their_own_address() {
    let container = json!(build::pod_template(&site_a("")))["spec"]["containers"][0].clone();
    let peers = "--peers=kv-peers.apps.svc:7401,b0.example:7401,[fd00::1]:7401";
    assert!(container["args"].as_array().unwrap().contains(&json!(peers)), "{container}");
    assert_eq!(container["env"][1], json!({"name": "LOCKSTEP_SITE_ADDRESSES", "value": "kv-0=a0.example:30400"}));
    assert_eq!(build::pod_template(&site_a(", leaving: true")), build::pod_template(&site_a("")));
}

#[test]
fn pod_is_exposed_only_while_it_requires_certificates() {
    let service = site_a(", service: {type: NodePort, annotations: {dns: $(HOST)}}");
    let exposed = |clients_required| {
        let mode = Some(TlsMode { secret: "r".into(), trust_bundle: None, clients_required, peers_required: true });
        let mut observed = Observed::default();
        observed.tls.pods.insert(0, PodTls { mode, contact: Contact::Tls });
        json!(services::wanted(&service, &observed))
    };
    assert_eq!(exposed(false), json!([]));
    let built = &exposed(true)[0];
    assert_eq!(
        (&built["metadata"]["name"], &built["metadata"]["annotations"]["dns"]),
        (&json!("kv-site-0"), &json!("a0.example"))
    );
    assert_eq!(built["spec"]["selector"][build::POD_NAME_LABEL], "kv-0");
    assert_eq!(built["spec"]["ports"][1]["nodePort"], 30401);
    assert_eq!(built["spec"]["ports"][1]["targetPort"], "peer");
}

#[test]
fn unreachable_site_leaves_this_one_ready_and_degrades_it_after_a_minute() {
    let (mut service, mut observed) = (site_a(""), observed(3));
    for (ordinal, pod) in [(1, B), (2, C)] {
        let replica = observed.pods.remove(&ordinal).unwrap().replica.unwrap();
        observed.sites.replicas.insert(pod, replica);
    }
    let mut reconcile = |observed: &Observed, second| -> Status {
        let progress = Progress { failure: None, now: at(second), recheck: STEADY };
        service.status = conditions::status(&service, observed, &Decision::Converged, None, &[&progress], &at(second));
        service.status.clone()
    };
    let holds = |status: &Status| {
        [READY, SITES_CONNECTED, SPREAD, DEGRADED].map(|it| status.condition(it).unwrap().status == "True")
    };
    assert_eq!(holds(&reconcile(&observed, 0)), [true, true, true, false]);
    observed.sites.replicas.remove(&C);
    assert_eq!(holds(&reconcile(&observed, 10)), [true, false, true, false]);
    let status = reconcile(&observed, 71);
    assert_eq!(holds(&status), [true, false, true, true]);
    assert_eq!(status.condition(DEGRADED).unwrap().message, "no replica of site c responds at [fd00::1]:7400");
    assert_eq!(status.members[2].pod.as_deref(), Some("c/kv-0"));
    let expected = json!({"name": "c", "reachable": false, "voters": 1, "readyVoters": 0, "primary": false});
    assert_eq!((status.ready_replicas, status.sites[0].primary, json!(status.sites[2])), (1, true, expected));

    service.site.as_mut().unwrap().sites.pop();
    let progress = Progress { failure: None, now: at(80), recheck: STEADY };
    let status = conditions::status(&service, &observed, &Decision::Converged, None, &[&progress], &at(80));
    assert!(status.condition(DEGRADED).unwrap().message.contains("kubectl lockstep members remove r3 -s kv -n apps"));
}
