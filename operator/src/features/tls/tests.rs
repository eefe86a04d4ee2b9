//! Tests for the modes of a rollout, the checks of a user's Secrets, and the operator's choice of transport.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use lockstep_api::resource::{BundleKind, TrustBundle};
use lockstep_tls::HANDSHAKE_BYTE;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::check::Holder;
use super::fixtures::{admin, issued, with_tls};
use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::cluster::link::contact_pods;
use crate::model::observed::Token;
use crate::model::observed::tls::PodTls;
use crate::model::site::Place;
use crate::model::validate::tests::{byzantine, example, genesis};

const OWN: &str = "{secrets: {replica: own, admin: own-admin}}";

fn mode(clients_required: bool, peers_required: bool) -> Option<TlsMode> {
    Some(TlsMode { secret: "kv.lockstep-replica".to_owned(), trust_bundle: None, clients_required, peers_required })
}

/// Returns `size` pods that have this template and respond.
fn running(size: usize, template: Option<TlsMode>, contact: Contact) -> Observed {
    let pods = (0..size).map(|ordinal| (ordinal, PodTls { mode: template.clone(), contact })).collect();
    Observed { size: Some(size), tls: Seen { has_set: true, template, pods, admin: None }, ..Observed::default() }
}

fn levels(service: &Service) -> Option<(TlsLevel, TlsLevel)> {
    service.status.tls.as_ref().map(|status| (status.clients, status.peers))
}

/// Replaces pods with ones that respond with `image` until none is outdated, and returns the templates on the way.
/// Each pod is absent and then silent before it responds.
fn roll(service: &mut Service, observed: &mut Observed, image: Contact) -> Vec<Option<TlsMode>> {
    let mut templates = vec![];
    let mut reconcile = |observed: &mut Observed| {
        observed.tls.template = is_enabled(service, &observed.tls).then(|| mode::next(service, observed));
        service.status.tls = mode::levels(service, &observed.tls, observed.tls.template.as_ref());
        templates.push(observed.tls.template.clone());
        templates.dedup();
        assert!(templates.len() < 5, "the template does not settle: {templates:?}");
        let pods = || observed.tls.pods.values();
        let requires =
            |pod: &PodTls| pod.contact == Contact::Tls && pod.mode.as_ref().is_some_and(|it| it.peers_required);
        let is_split = pods().any(requires) && pods().any(PodTls::is_plaintext);
        assert!(!is_split || service.fault_model == lockstep_types::FaultModel::Byzantine, "{:?}", observed.tls);
    };
    reconcile(observed);
    let is_outdated = |seen: &Seen, pod: &PodTls| pod.mode != seen.template || pod.contact != image;
    while let Some((&ordinal, _)) = observed.tls.pods.iter().find(|(_, pod)| is_outdated(&observed.tls, pod)) {
        observed.tls.pods.remove(&ordinal);
        reconcile(observed);
        let mode = observed.tls.template.clone();
        for contact in [Contact::Unknown, image] {
            observed.tls.pods.insert(ordinal, PodTls { mode: mode.clone(), contact });
            reconcile(observed);
        }
    }
    templates
}

#[test]
fn plaintext_service_stays_as_it_is_until_it_asks_and_then_goes_through_optional() {
    for (size, mut service) in [(1, example()), (3, example()), (4, byzantine(4))] {
        let mut observed = running(size, None, Contact::Plaintext);
        assert_eq!(roll(&mut service, &mut observed, Contact::Plaintext), [None]);
        assert_eq!(levels(&service).map(|(clients, _)| clients), Some(TlsLevel::Plaintext));

        service.tls = with_tls("{clients: Required}").tls;
        assert_eq!(roll(&mut service, &mut observed, Contact::Tls), [mode(false, size == 4), mode(true, true)]);
        assert_eq!(levels(&service), Some((TlsLevel::Required, TlsLevel::Required)));

        service.tls = example().tls;
        assert_eq!(roll(&mut service, &mut observed, Contact::Tls), [mode(false, true)]);
        assert_eq!(levels(&service), Some((TlsLevel::Optional, TlsLevel::Required)));
    }
}

#[test]
fn old_image_is_upgraded_and_rolled_back_through_optional() {
    for size in [1, 3] {
        let mut service = example();
        let first = Some(mode::next(&service, &Observed::default()));
        assert_eq!(first, mode(false, true));
        let mut observed = running(size, first, Contact::Plaintext);
        assert_eq!(roll(&mut service, &mut observed, Contact::Plaintext), [mode(false, false)]);
        assert_eq!(levels(&service), Some((TlsLevel::Plaintext, TlsLevel::Plaintext)));
        assert_eq!(unsupported(&service, &observed.tls), None);
        assert!(unsupported(&with_tls("{}"), &observed.tls).is_some());

        assert_eq!(roll(&mut service, &mut observed, Contact::Tls), [mode(false, false), mode(false, true)]);
        service.tls = with_tls("{peers: Optional}").tls;
        assert_eq!(roll(&mut service, &mut observed, Contact::Tls), [mode(false, false)]);
        assert_eq!(roll(&mut service, &mut observed, Contact::Plaintext), [mode(false, false)]);
    }
}

#[test]
fn deleted_stateful_set_returns_with_the_mode_of_its_service() {
    let mut service = Service { recorded: Some(genesis(3)), ..example() };
    assert!(is_enabled(&example(), &Seen::default()) && !is_enabled(&service, &Seen::default()));
    let mut observed = running(3, mode(false, true), Contact::Unknown);
    (observed.tls.has_set, observed.tls.template, observed.size) = (false, None, None);
    assert!(is_enabled(&service, &observed.tls));
    assert_eq!(Some(mode::next(&service, &observed)), mode(false, true));
    service.status.tls =
        mode::levels(&service, &running(3, mode(false, true), Contact::Tls).tls, observed.tls.current().as_ref());
    service.status.tls = mode::levels(&service, &Seen::default(), None);
    assert!(is_enabled(&service, &Seen::default()));
}

/// Returns the Secrets of [`OWN`], from a CA of their own.
fn own_secrets(now: SystemTime) -> Secrets {
    let issued = issued(&example(), now);
    [("own", "kv.lockstep-replica"), ("own-admin", "kv.lockstep-admin")]
        .map(|(name, from)| (name.into(), issued[from].clone()))
        .into()
}

fn refusal(step: &Step) -> String {
    match step.hold.clone().map(|hold| hold.cause) {
        Some(HoldCause::Problem(problem)) => problem.message,
        other => format!("{other:?}"),
    }
}

#[test]
fn wrong_secret_of_the_user_does_not_reach_the_template() {
    let (service, now) = (with_tls(OWN), SystemTime::now());
    let (good, other) = (own_secrets(now), own_secrets(now));
    let observed = running(3, None, Contact::Plaintext);
    let with = |name: &str, secret: &Secret| {
        good.clone().into_iter().chain([(name.to_owned(), secret.clone())]).collect::<Secrets>()
    };
    let mut no_ca = good["own"].clone();
    no_ca.data.get_or_insert_default().remove("ca.crt");
    let day = Duration::from_secs(86_400);
    for (secrets, time, expected) in [
        (Secrets::new(), now, "Secret own is not usable: it does not exist"),
        (with("own", &no_ca), now, "it has no entry ca.crt"),
        (with("own", &good["own-admin"]), now, "kv/admin, but needs lockstep://apps/kv/replica"),
        (with("own-admin", &other["own-admin"]), now, "do not accept each other"),
        (good.clone(), now + 91 * day, "the certificate expired at"),
        (good.clone(), now - day, "is not valid before"),
    ] {
        let step = assess(&service, &observed, &secrets, Plan::default(), time);
        assert!(step.mode.is_none() && refusal(&step).contains(expected), "{}", refusal(&step));
    }
    let step = assess(&service, &observed, &good, Plan::default(), now + 85 * day);
    assert_eq!((refusal(&step).as_str(), step.mode.map(|mode| mode.secret).as_deref()), ("None", Some("own")));
    assert!(step.problems[0].message.contains("last tenth"), "{:?}", step.problems);
}

/// Backup pods mount the Secret that the status names, and run an image that the resource's author chooses.
#[test]
fn admin_secret_of_another_service_does_not_reach_the_status() {
    let now = SystemTime::now();
    let neighbour = crate::model::tls_settings::Settings::read("apps", "shop", None, false).expect("settings");
    let mut secrets = issued(&example(), now);
    secrets.extend(issued(&Service { name: "shop".into(), tls: neighbour, ..example() }, now));
    let observed = running(3, mode(false, true), Contact::Tls);
    for (admin, expected) in [("shop.lockstep-admin", None), ("kv.lockstep-admin", Some("kv.lockstep-admin"))] {
        let service = with_tls(&format!("{{secrets: {{replica: missing, admin: {admin}}}}}"));
        let status = assess(&service, &observed, &secrets, Plan::default(), now).status.expect("a status");
        assert_eq!(status.admin_secret.as_deref(), expected);
    }
}

#[test]
fn bundle_with_a_private_key_does_not_reach_the_template() {
    let (mut secrets, observed) = (own_secrets(SystemTime::now()), running(3, None, Contact::Plaintext));
    let combined = ["ca.crt", "tls.key"].map(|file| store::entry(&secrets["own"], file).expect("a file")).concat();
    secrets.extend([store::bundle_entry(&bundle(), combined)]);
    let (step, _) = reconcile(&mut with_bundle(), &observed, &secrets);
    assert!(step.mode.is_none() && refusal(&step).contains("private key"), "{}", refusal(&step));
}

#[test]
fn unusable_secret_holds_a_rollout() {
    let observed = running(3, mode(false, true), Contact::Tls);
    let step = assess(&example(), &observed, &Secrets::new(), Plan::default(), SystemTime::now());
    assert!(step.hold.expect("a hold").prevents_restarts);
    assert_eq!(step.mode, mode(false, true));
}

#[test]
fn another_ca_is_accepted_only_while_no_pod_runs() {
    let (mut service, now) = (with_tls(OWN), SystemTime::now());
    let (observed, mut secrets) = (running(3, mode(false, true), Contact::Tls), issued(&example(), now));
    service.status.tls = assess(&example(), &observed, &secrets, Plan::default(), now).status;
    secrets.extend(own_secrets(now));
    let used = |step: Step| (step.mode.expect("a mode").secret, step.status.and_then(|status| status.admin_secret));

    let step = assess(&service, &observed, &secrets, Plan::default(), now);
    assert!(
        refusal(&step).contains("set spec.replicas to 0")
            && !step.hold.as_ref().is_some_and(|hold| hold.prevents_restarts),
        "{}",
        refusal(&step)
    );
    assert_eq!(used(step), ("kv.lockstep-replica".into(), Some("kv.lockstep-admin".into())));
    let stopped = running(0, mode(false, true), Contact::Unknown);
    assert_eq!(
        used(assess(&service, &stopped, &secrets, Plan::default(), now)),
        ("own".into(), Some("own-admin".into()))
    );
}

#[test]
fn admin_certificate_that_the_running_pods_would_reject_is_not_used() {
    let (mut service, now) = (with_tls(OWN), SystemTime::now());
    let (observed, mut secrets) = (running(3, mode(false, true), Contact::Tls), issued(&example(), now));
    service.status.tls = assess(&example(), &observed, &secrets, Plan::default(), now).status;
    // Both new Secrets trust both CAs, but only the replicas' certificate comes from the old one.
    let (mut replica, mut admin) = (secrets["kv.lockstep-replica"].clone(), own_secrets(now)["own-admin"].clone());
    let both = [&replica, &admin].map(|secret| store::entry(secret, "ca.crt").expect("a CA").to_vec()).concat();
    for secret in [&mut replica, &mut admin] {
        secret.data.get_or_insert_default().insert("ca.crt".into(), ByteString(both.clone()));
    }
    secrets.extend([("own".into(), replica), ("own-admin".into(), admin)]);
    let step = assess(&service, &observed, &secrets, Plan::default(), now);
    assert!(refusal(&step).contains("set spec.replicas to 0"), "{}", refusal(&step));
    assert_eq!(step.status.and_then(|status| status.admin_secret).as_deref(), Some("kv.lockstep-admin"));
}

fn bundle() -> TrustBundle {
    TrustBundle::new(BundleKind::ConfigMap, "roots", "all.pem")
}

fn with_bundle() -> Service {
    with_tls("{secrets: {replica: own, admin: own-admin}, trustBundle: {name: roots, key: all.pem}}")
}

/// Returns a bundle with the CAs of these Secrets.
fn bundle_of(holders: &[&Secret]) -> (String, Secret) {
    let authorities = holders.iter().flat_map(|secret| store::entry(secret, "ca.crt").expect("a CA"));
    store::bundle_entry(&bundle(), authorities.copied().collect())
}

/// Assesses `secrets`, stores the status, and returns the step and the pods after its rollout.
fn reconcile(service: &mut Service, observed: &Observed, secrets: &Secrets) -> (Step, Observed) {
    let step = assess(service, observed, secrets, Plan::default(), SystemTime::now());
    service.status.tls = step.status.clone();
    let rolled = running(3, step.mode.clone(), Contact::Tls);
    (step, rolled)
}

#[test]
fn trust_bundle_lets_each_holder_change_its_ca_separately() {
    let (old, new) = (own_secrets(SystemTime::now()), own_secrets(SystemTime::now()));
    let mut service = with_tls(OWN);
    let (_, observed) = reconcile(&mut service, &running(3, None, Contact::Tls), &old);
    let (_, observed) = reconcile(&mut service, &observed, &old);
    let mut secrets = old.clone();
    secrets.insert("own".into(), new["own"].clone());
    let message = refusal(&reconcile(&mut service, &observed, &secrets).0);
    assert!(message.contains("the client rejects the replicas' certificate: its CA is not in ca.crt"), "{message}");

    // A bundle that is missing or incomplete reaches neither the template nor the status.
    service.tls = with_bundle().tls;
    for (entry, cause) in [(None, "the bundle does not exist"), (Some(bundle_of(&[&old["own"]])), "its CA is not in")] {
        secrets.extend(entry);
        let (step, _) = reconcile(&mut service, &observed, &secrets);
        let message = refusal(&step);
        assert!(message.contains("key all.pem of ConfigMap roots") && message.contains(cause), "{message}");
        assert_eq!((&step.mode, store::bundle_in_use(&service)), (&observed.tls.template, None));
        assert!(!step.hold.expect("a hold").prevents_restarts);
    }

    secrets.extend([bundle_of(&[&old["own"], &new["own"]])]);
    secrets.get_mut("own").and_then(|secret| secret.data.as_mut()).expect("entries").remove("ca.crt");
    let (step, observed) = reconcile(&mut service, &observed, &secrets);
    assert_eq!((refusal(&step).as_str(), step.mode.and_then(|it| it.trust_bundle)), ("None", Some(bundle())));
    assert_eq!(store::bundle_in_use(&service), Some(&bundle()));
    for change in [("own-admin".into(), new["own-admin"].clone()), bundle_of(&[&new["own"]])] {
        secrets.extend([change]);
        let (step, _) = reconcile(&mut service, &observed, &secrets);
        assert_eq!((refusal(&step).as_str(), &step.mode), ("None", &observed.tls.template));
    }
}

#[test]
fn secrets_of_another_ca_are_accepted_once_a_bundle_with_both_is_rolled_out() {
    let (mut service, mut secrets) = (example(), issued(&example(), SystemTime::now()));
    secrets.extend(own_secrets(SystemTime::now()));
    secrets.extend([bundle_of(&[&secrets["own"], &secrets["kv.lockstep-replica"]])]);
    let (_, before) = reconcile(&mut service, &running(3, mode(false, true), Contact::Tls), &secrets);
    let switch = |service: &Service, observed: &Observed| {
        refusal(&reconcile(&mut Service { tls: with_bundle().tls, ..service.clone() }, observed, &secrets).0)
    };
    assert!(switch(&service, &before).contains("first roll out a spec.tls.trustBundle"));
    service.tls.trust_bundle = Some(bundle());
    let (_, after) = reconcile(&mut service, &before, &secrets);
    assert!(switch(&service, &before).contains("first roll out a spec.tls.trustBundle"));
    assert_eq!(switch(&service, &after), "None");
}

#[test]
fn ca_counts_as_trusted_once_every_replica_reports_it() {
    let holders = [own_secrets(SystemTime::now()), own_secrets(SystemTime::now())].map(|it| it["own"].clone());
    let secrets = Secrets::from([bundle_of(&[&holders[0], &holders[1]])]);
    let both = holders.map(|it| Holder::read(&it).expect("usable files").material.authorities()[0].fingerprint.clone());
    let replica = |authorities: &[String]| Loaded {
        pod: String::new(),
        certificate: String::new(),
        authorities: [authorities, &["invented".to_owned()]].concat(),
    };
    let trusted = |replicas: &[Loaded]| check::trusted(&secrets, &bundle(), replicas, 2);
    assert_eq!(trusted(&[replica(&both), replica(&both)]), both);
    assert_eq!(trusted(&[replica(&both), replica(&both[..1])]), both[..1]);
    assert!(trusted(&[replica(&both)]).is_empty());
}

#[tokio::test]
async fn operator_calls_with_the_bundle_of_either_kind() {
    let (own, other) = (own_secrets(SystemTime::now()), own_secrets(SystemTime::now()));
    let pem = store::entry(&other["own"], "ca.crt").expect("a CA").to_vec();
    let expected = Holder::read(&other["own"]).expect("usable files").material.authorities().to_vec();
    let api = FakeApi::new(move |_: &str, path: &str| match path.trim_start_matches("/api/v1/namespaces/apps/") {
        "configmaps/roots" => Reply::Ok(json!({"metadata": {}, "data": {"all.pem": str::from_utf8(&pem).ok()}})),
        "secrets/hidden" => Reply::Ok(json!({"metadata": {}, "data": {"all.pem": ByteString(pem.clone())}})),
        "secrets/own-admin" => Reply::Ok(json!(own["own-admin"])),
        _ => Reply::NotFound,
    });
    for bundle in [bundle(), TrustBundle::new(BundleKind::Secret, "hidden", "all.pem")] {
        let mut service = with_bundle();
        service.tls.trust_bundle = Some(bundle);
        let admin = Store::default().refresh(&api.context(), &service).await.expect("readable");
        assert_eq!(admin.expect("a certificate").current().authorities(), expected);
    }
}

#[test]
fn unsupported_certificate_is_reported_with_its_cause() {
    let chain = include_str!("../../../../replica/tls/tests/company/sha512.pem");
    let key = include_str!("../../../../replica/tls/tests/company/p256.key");
    let root = chain.split_inclusive("-----END CERTIFICATE-----\n").last().expect("a root");
    let entries = [("tls.crt", chain), ("tls.key", key), ("ca.crt", root)];
    let data = Some(entries.map(|(name, pem)| (name.to_owned(), ByteString(pem.into()))).into());
    let secrets = Secrets::from([("own".to_owned(), Secret { data, ..Secret::default() })]);
    let material = Holder::read(&secrets["own"]).expect("well-formed files").material;
    let mut service = with_tls(OWN);
    service.tls.service = material.identity().service.clone();
    let step = assess(&service, &Observed::default(), &secrets, Plan::default(), material.certificate().not_before);
    assert!(refusal(&step).contains("ECDSA with SHA-512, which is not supported; have it"), "{}", refusal(&step));
}

#[test]
fn pod_with_certificates_is_never_called_with_the_token() {
    let link = |contact, admin| {
        let mut observed = running(1, mode(false, false), contact);
        (observed.token, observed.tls.admin) = (Token::Present("token".into()), admin);
        observed.addresses.insert(0, "127.0.0.1:7400".into());
        observed.link(Place::Local(0)).map(|link| link.certificates.is_some())
    };
    assert_eq!([link(Contact::Tls, Some(admin())), link(Contact::Unknown, Some(admin()))], [Some(true); 2]);
    assert_eq!([link(Contact::Unknown, None), link(Contact::Plaintext, None)], [None, Some(false)]);
}

#[tokio::test]
async fn plaintext_is_tried_only_while_the_status_does_not_require_tls() {
    for (recorded, falls_back) in [(mode(false, false), true), (mode(false, true), false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addresses = [(0, listener.local_addr().expect("an address").to_string())].into();
        let (mut service, mut seen) = (example(), running(1, recorded, Contact::Tls).tls);
        (service.status.tls, seen.admin) = (mode::levels(&service, &seen, seen.template.as_ref()), Some(admin()));
        let mut first_bytes = vec![];
        let hang_up = async {
            while let Ok((mut stream, _)) = listener.accept().await {
                first_bytes.extend(stream.read_u8().await.ok());
            }
        };
        tokio::select! {
            reports = contact_pods(&service, &addresses, &mut seen) => assert!(reports.is_empty()),
            () = hang_up => {}
        }
        assert!(first_bytes.contains(&HANDSHAKE_BYTE), "{first_bytes:?}");
        assert_eq!(first_bytes.contains(&b'P'), falls_back, "{first_bytes:?}");
        assert!(!seen.pods[&0].is_plaintext(), "only a status proves that an image has no TLS");
    }
}

#[test]
fn verification_holds_until_a_renewal_or_a_change() {
    let (service, now, day) = (example(), SystemTime::now(), Duration::from_secs(86_400));
    let (secrets, seen) = (issued(&service, now), running(3, mode(false, true), Contact::Tls).tls);
    let verify = |at| Verified::new(&service, &secrets, &seen, vec![], &plan::plan(&service, &secrets, &[], at), at);
    let verified = verify(now).expect("nothing is left to do");
    for days in [0, 59, 60, 61, 91] {
        let at = now + days * day;
        assert_eq!([verified.plan(&service, &seen, &[], at).is_some(), verify(at).is_some()], [days < 60; 2], "{days}");
    }
    assert!(verified.plan(&service, &seen, &[], now - day).is_none(), "the clock was set back");
    assert!(verified.plan(&with_tls("{caGeneration: 7}"), &seen, &[], now).is_none());
    assert!(verified.plan(&service, &Seen::default(), &[], now).is_none());
    assert!(verified.plan(&service, &seen, &[Loaded::default()], now).is_none());
}

/// Returns a service with these Secrets, which were issued at `now`, and a time just after their expiry.
fn named_secrets(replica: &str, admin: &str, now: SystemTime) -> (Service, Secrets, SystemTime) {
    let service = with_tls(&format!("{{secrets: {{replica: {replica}, admin: {admin}}}}}"));
    let own = own_secrets(now);
    let secrets = Secrets::from([(replica.into(), own["own"].clone()), (admin.into(), own["own-admin"].clone())]);
    let expiry = check::first_expiry(&service, &secrets).expect("certificates");
    (service, secrets, expiry + Duration::from_secs(1))
}

#[test]
fn expiry_is_blamed_on_the_certificate_and_has_the_remedy_of_its_issuer() {
    for (replica, admin, is_from_sites) in [("own", "own-admin", false), ("kv.site-replica", "kv.site-admin", true)] {
        let (service, secrets, expired) = named_secrets(replica, admin, SystemTime::now());
        for contact in [Contact::NoHandshake, Contact::Rejected] {
            let pods = crate::conditions::tests::observed(0).pods;
            let observed = Observed { pods, ..running(3, mode(true, true), contact) };
            let step = assess(&service, &observed, &secrets, Plan::default(), expired);
            let message = refusal(&step);
            assert_eq!(step.problems, []);
            assert!(message.contains("certificate expired") && message.contains("renew it"), "{message}");
            assert_eq!(message.contains("lockstep sites"), is_from_sites, "{message}");
        }
        let warning = check::expiring(&service, &secrets, expired - Duration::from_secs(60)).expect("a warning");
        assert_eq!(warning.message.contains("lockstep sites"), is_from_sites, "{warning:?}");
    }
}

#[test]
fn failed_handshake_suggests_an_old_image_only_if_the_replica_has_ended_it() {
    use crate::cluster::link::classify;
    for (error, expected) in [
        ("TLS handshake failed: the replica does not speak TLS", Contact::NoHandshake),
        ("the connection closed during the TLS handshake", Contact::NoHandshake),
        ("TLS handshake failed: the certificate expired at 2027-01-05T15:00:00Z", Contact::Rejected),
        ("TLS handshake failed: the other end aborted the TLS handshake: AccessDenied", Contact::Rejected),
        ("no answer to the TLS handshake within 5s", Contact::Unknown),
    ] {
        assert_eq!(classify(error), expected, "{error}");
    }
}
