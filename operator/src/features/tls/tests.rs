//! Tests for the modes of a rollout, the checks of a user's Secrets, and the operator's choice of transport.

use std::time::Duration;

use lockstep_tls::{Certificates, HANDSHAKE_BYTE};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::check::Holder;
use super::fixtures::{issued, with_tls};
use super::*;
use crate::cluster::link::contact_pods;
use crate::model::observed::Token;
use crate::model::observed::tls::PodTls;
use crate::model::validate::tests::{byzantine, example, genesis};

const OWN: &str = "{secrets: {replica: own, admin: own-admin}}";

fn mode(clients_required: bool, peers_required: bool) -> Option<TlsMode> {
    Some(TlsMode { secret: "kv.lockstep-replica".to_owned(), clients_required, peers_required })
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
        Some(Block::Problem(problem)) => problem.message,
        other => format!("{other:?}"),
    }
}

#[test]
fn wrong_secret_of_the_user_does_not_reach_the_template() {
    let (service, now) = (with_tls(OWN), SystemTime::now());
    let (good, other) = (own_secrets(now), own_secrets(now));
    let observed = running(3, None, Contact::Plaintext);
    let with = |name: &str, secret: &k8s_openapi::api::core::v1::Secret| {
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
        secret.data.get_or_insert_default().insert("ca.crt".into(), k8s_openapi::ByteString(both.clone()));
    }
    secrets.extend([("own".into(), replica), ("own-admin".into(), admin)]);
    let step = assess(&service, &observed, &secrets, Plan::default(), now);
    assert!(refusal(&step).contains("set spec.replicas to 0"), "{}", refusal(&step));
    assert_eq!(step.status.and_then(|status| status.admin_secret).as_deref(), Some("kv.lockstep-admin"));
}

fn admin() -> Certificates {
    let holder = Holder::read(&issued(&example(), SystemTime::now())["kv.lockstep-admin"]).expect("usable files");
    Certificates::from_pem(holder.pem).expect("a valid certificate")
}

#[test]
fn pod_with_certificates_is_never_called_with_the_token() {
    let link = |contact, admin| {
        let mut observed = running(1, mode(false, false), contact);
        (observed.token, observed.tls.admin) = (Token::Present("token".into()), admin);
        observed.addresses.insert(0, "127.0.0.1:7400".into());
        observed.link(0).map(|link| link.certificates.is_some())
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
