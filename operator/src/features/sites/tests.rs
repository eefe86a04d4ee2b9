//! Tests of a site's objects and status.

use lockstep_api::resource::Status;
use lockstep_client::SiteStatement;
use lockstep_types::{Change, NotReadyCode};
use serde_json::json;

use super::*;
use crate::build;
use crate::conditions::links::tests::{lasting, shown};
use crate::conditions::tests::{at, observed};
use crate::conditions::{self, DEGRADED, FAULT_TOLERANT, PROGRESSING, READY, SITES_CONNECTED, SPREAD};
use crate::model::observed::Members;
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

#[test]
fn voter_of_a_site_that_has_never_responded_is_not_to_be_removed() {
    let mut observed = observed(3);
    observed.pods.retain(|ordinal, _| *ordinal == 0);
    let progress = Progress { failure: None, now: at(0), recheck: STEADY };
    let status = conditions::status(&site_a(""), &observed, &Decision::Converged, None, &[&progress], &at(0));
    assert_eq!(status.members[1].pod, None);
    assert!(!json!(status.conditions).to_string().contains("members remove"), "{:?}", status.conditions);
}

/// Returns three sites that agree and each ask for one voter, as site a sees them.
fn agreeing(service: &Service) -> Observed {
    let site = service.site.as_ref().unwrap();
    let mut observed = observed(3);
    for (ordinal, pod, name) in [(1, B, "b"), (2, C, "c")] {
        let replica = observed.pods.remove(&ordinal).unwrap().replica.unwrap();
        observed.sites.replicas.insert(pod, replica);
        let statement = SiteStatement {
            name: name.into(),
            voters: 1,
            sites: site.sites.clone(),
            settings: site.settings.clone(),
            ..Default::default()
        };
        observed.sites.statements.insert(Place::Remote(pod), statement);
    }
    observed
}

fn status_at(service: &Service, observed: &Observed, second: i64) -> Status {
    let progress = Progress { failure: None, now: at(second), recheck: STEADY };
    conditions::status(service, observed, &Decision::Converged, None, &[&progress], &at(second))
}

#[test]
fn missing_link_between_two_other_sites_is_reported_with_its_address() {
    let service = site_a("");
    let observed = Observed { missing_links: lasting(&[(2, 3), (3, 2)]), ..agreeing(&service) };
    let status = status_at(&service, &observed, 0);
    let links = "b/kv-0 is not connected to c/kv-0 at [fd00::1]:7401, c/kv-0 is not connected to b/kv-0 at \
                 b0.example:7401;";
    for (type_, holds) in [(SITES_CONNECTED, "False"), (FAULT_TOLERANT, "False"), (DEGRADED, "True")] {
        let shown = shown(&status, type_);
        assert!(shown.starts_with(&format!("{holds} ReplicasNotConnected")) && shown.contains(links), "{shown}");
    }
    assert!(shown(&status, SPREAD).starts_with("False ReplicasNotConnected: the service cannot lose site a"));
    assert!(shown(&status, READY).starts_with("True"));
}

#[test]
fn founder_is_not_ready_while_the_other_sites_cannot_join() {
    let service = Service { recorded: Some(genesis(1)), ..site_a("") };
    let mut observed = agreeing(&service);
    let mut configuration = genesis(1).configuration();
    for replica in observed.sites.replicas.values_mut() {
        configuration = configuration.apply(&Change::AddStandby { replica: replica.id }).unwrap();
        replica.members = Some(Members { configuration: genesis(1).configuration(), settled: true });
        replica.not_ready = Some(NotReadyCode::Joining);
    }
    let founder = observed.pods.get_mut(&0).unwrap().replica.as_mut().unwrap();
    founder.members = Some(Members { configuration, settled: true });

    let status = status_at(&service, &observed, 0);
    let waiting = "WaitingForSites: the service has 1 of its 3 voters; waiting for site b, c to join";
    assert_eq!(shown(&status, READY), format!("False {waiting}"));
    assert_eq!(shown(&status, PROGRESSING), format!("True {waiting}"));

    observed.missing_links = lasting(&[(2, 1)]);
    let status = status_at(&service, &observed, 0);
    for type_ in [READY, SITES_CONNECTED, DEGRADED] {
        let shown = shown(&status, type_);
        assert!(shown.contains("b/kv-0 is not connected to kv-0 at a0.example:30401"), "{shown}");
    }

    // Two voters are not a size, so the service is not about to grow.
    observed.sites.statements.get_mut(&Place::Remote(C)).unwrap().voters = 0;
    assert!(shown(&status_at(&service, &observed, 0), READY).starts_with("True"));
}

#[test]
fn expired_certificate_is_not_taken_for_a_silent_site() {
    let service = site_a("");
    let mut observed = agreeing(&service);
    observed.sites.replicas.remove(&C);
    observed.sites.rejected.insert(C);
    observed.sites.expired.insert(C);
    let remote = shown(&status_at(&service, &observed, 0), SITES_CONNECTED);
    assert!(remote.contains("the certificate of site c has expired; renew it"), "{remote}");

    let admin = crate::features::tls::fixtures::admin();
    let expiry = admin.current().certificate().not_after.duration_since(std::time::UNIX_EPOCH).unwrap();
    observed.tls.admin = Some(admin);
    let own = shown(&status_at(&service, &observed, expiry.as_secs() as i64 + 1), SITES_CONNECTED);
    assert!(own.starts_with("False CertificateInvalid") && own.ends_with("its certificate has expired"), "{own}");
}
