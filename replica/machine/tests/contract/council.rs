//! A council replaces the admin key. Only what enough members have approved takes effect, and only once.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::Executor;
use lockstep_proof::{AdminPin, Frame, Request, Signer, approve};
use lockstep_types::block::decode_body;
use lockstep_types::codec::Reader;
use lockstep_types::control::{Compiled, Control, Inquiry};
use lockstep_types::council::{Approval, Council, CouncilStatus, Mandate, Member, NOT_APPROVED, Proposal};
use lockstep_types::retention::RetentionPeriods;
use lockstep_types::{
    Block, BlockHeader, Change, Command, Epoch, FailureCode, FeatureLevel, LogTime, Outcome, ServiceId, Slot,
};

use crate::format_v4::{ADMIN, genesis, key};
use crate::replays::block;
use crate::script::{Scripted, activate, plain, upload};

pub const MEMBERS: [u8; 4] = [21, 22, 23, 24];
const CLIENT: u8 = 11;
const START: u64 = 1_700_000_000_000;
const EXPIRES: LogTime = LogTime::from_millis(START + 60_000);

pub struct Service {
    pub executor: Executor,
    now: u64,
}

pub fn council(members: &[u8], threshold: u8) -> Council {
    let members = members.iter().map(|seed| Member::new(format!("m{seed}"), key(*seed).public_key().0));
    Council::new(members.collect(), threshold).unwrap()
}

fn add(seed: u8) -> Bytes {
    Request::AddClientKey(key(seed).public_key()).encode()
}

pub fn approvals(proposal: &Proposal, members: &[u8]) -> Vec<Approval> {
    members.iter().map(|seed| approve(&key(*seed), proposal)).collect()
}

impl Service {
    fn with(executor: Executor) -> Self {
        let mut service = Service { executor, now: START };
        let requests = [add(CLIENT), Control::SetCouncil(council(&MEMBERS, 3)).encode()];
        assert_eq!(service.block(&[(ADMIN, &requests)]), ["ok", "ok"]);
        service
    }

    fn new() -> Self {
        Self::with(Executor::with_machine(&genesis(), Arc::new(Scripted { runs_code: true, ..Scripted::default() })))
    }

    fn outcomes(&mut self, frames: &[(u8, &[Bytes])]) -> Vec<Outcome> {
        let height = self.executor.applied().next();
        let sign = |(signer, requests): &(u8, &[Bytes])| {
            Frame::sign(genesis().service, &key(*signer), [0; 16], height.get(), requests).unwrap()
        };
        let frames: Vec<Frame> = frames.iter().map(sign).collect();
        let plain = block(height, &frames, Some(1));
        let log_time = LogTime::from_millis(self.now);
        let change =
            plain.header().change.filter(|_| self.executor.mandate().permits(&frames[0].requests()[0], log_time));
        let block = Block::new(BlockHeader { log_time, change, ..*plain.header() }, plain.body().clone());
        let mut entries = decode_body(block.body().clone()).unwrap();
        entries.insert(1, Command::SetFeatureLevel { level: FeatureLevel::DEADLINES }.encode());
        self.executor.apply(block.header(), block.hash(), &entries).outcomes
    }

    /// Returns `ok` for each success, and the code and the detail of each failure.
    fn block(&mut self, frames: &[(u8, &[Bytes])]) -> Vec<String> {
        let describe = |outcome| match outcome {
            Outcome::Failed { failure } => {
                format!("{} {}", failure.code.name(), String::from_utf8_lossy(&failure.detail))
            }
            Outcome::Replied { .. } | Outcome::SnapshotPoint { .. } => "ok".to_owned(),
            outcome => outcome.to_string(),
        };
        self.outcomes(frames).into_iter().map(describe).collect()
    }

    fn send(&mut self, signer: u8, request: Bytes) -> String {
        self.block(&[(signer, &[request])]).remove(0)
    }

    fn status(&mut self, number: u64) -> CouncilStatus {
        let [Outcome::Replied { reply }] = &self.outcomes(&[(CLIENT, &[Inquiry::Council(number).encode()])])[..] else {
            panic!("a reply")
        };
        Reader::decode(reply.clone(), CouncilStatus::read).unwrap()
    }

    fn proposal(&mut self, requests: &[Bytes]) -> Proposal {
        Proposal::new(genesis().service, self.status(0).passed + 1, EXPIRES, requests).unwrap()
    }

    fn submission(&mut self, requests: &[Bytes]) -> Bytes {
        let proposal = self.proposal(requests);
        Control::Pass(proposal.clone(), approvals(&proposal, &MEMBERS[1..])).encode()
    }

    fn pass(&mut self, requests: &[Bytes]) {
        let submission = self.submission(requests);
        assert_eq!(self.send(CLIENT, submission), "ok");
    }

    /// Returns what a voter is to report about the permitted code.
    fn awaited(&self, voter: u32) -> Option<Compiled> {
        self.executor.awaited_code(Slot::new(voter)).map(|awaited| awaited.report)
    }

    fn has_key(&self, seed: u8) -> bool {
        self.executor.client_keys().any(|it| it == key(seed).public_key())
    }
}

fn not_approved() -> String {
    format!("not_authorized {NOT_APPROVED}")
}

/// Returns a service with one resolution that is done, and one that is not, and the requests that it has executed.
pub fn with_resolutions() -> (Executor, Vec<Control>) {
    let mut service = Service::new();
    service.pass(&[add(30)]);
    assert_eq!(service.send(CLIENT, add(30)), "ok");
    assert_eq!(service.send(CLIENT, Command::Snapshot.encode()), "ok");
    let submission = service.submission(&[add(31), upload("application")[0].encode()]);
    assert_eq!(service.send(CLIENT, submission.clone()), "ok");
    (service.executor, vec![Control::SetCouncil(council(&MEMBERS, 3)), Control::decode(&submission).unwrap()])
}

#[test]
fn no_single_key_changes_anything() {
    let mut service = Service::new();
    service.pass(&[Request::AddClientKey(key(ADMIN).public_key()).encode()]);
    assert_eq!(service.send(ADMIN, Request::ClientKeys.encode()), "not_authorized ");
    assert_eq!(service.send(CLIENT, add(ADMIN)), "ok");
    let requests = [
        add(30),
        Request::RevokeClientKey(key(CLIENT).public_key()).encode(),
        Request::ChangeMembers { change: Change::Remove { slot: Slot::new(1) }, epoch: Epoch::FIRST }.encode(),
        Command::SetQuota { bytes: std::num::NonZeroU64::new(1) }.encode(),
        upload("application")[0].encode(),
        activate("application", 0).encode(),
        Control::SetCouncil(council(&[ADMIN], 1)).encode(),
        Control::Pause(true).encode(),
        Control::TrustGateway(key(CLIENT).public_key().0, true).encode(),
    ];
    for signer in [ADMIN, MEMBERS[0], CLIENT] {
        for request in &requests {
            assert_eq!(service.send(signer, request.clone()), not_approved());
        }
        assert!(service.send(signer, plain("count").encode()).starts_with("invalid"));
    }
}

#[test]
fn flawed_proposal_is_refused_with_its_cause() {
    let mut service = Service::new();
    let earlier = service.submission(&[add(29)]);
    assert_eq!(service.send(CLIENT, earlier.clone()), "ok");
    let proposal = service.proposal(&[add(30)]);
    let changed = |change: fn(&mut Proposal)| {
        let mut proposal = proposal.clone();
        change(&mut proposal);
        Control::Pass(proposal.clone(), approvals(&proposal, &MEMBERS)).encode()
    };
    let signed = |members: &[u8]| Control::Pass(proposal.clone(), approvals(&proposal, members)).encode();
    let of_another = approvals(&service.proposal(&[add(31)]), &MEMBERS[2..3]);
    let spliced = Control::Pass(proposal.clone(), [approvals(&proposal, &MEMBERS[..2]), of_another].concat()).encode();
    let cases = [
        (earlier, "the number 1 has passed already"),
        (changed(|it| it.number = 3), "has the number 3, but the next is 2"),
        (changed(|it| it.service = ServiceId::from_bytes([7; 16])), "is for service 0707"),
        (changed(|it| it.expires = LogTime::from_millis(START - 1)), "has expired"),
        (signed(&MEMBERS[..2]), "has 2 of the 3 approvals"),
        (signed(&[21, 22, 22]), "has 2 of the 3 approvals"),
        (signed(&[21, 22, ADMIN]), "is not that of a member"),
        (spliced.clone(), "the approval of m23 is not a signature on this proposal"),
    ];
    for (submission, cause) in cases {
        let refusal = service.send(CLIENT, submission);
        assert!(refusal.starts_with("permission_denied") && refusal.contains(cause), "{refusal}");
        assert_eq!(service.send(CLIENT, add(30)), not_approved());
    }
    // Only the forger is rejected for the rest of the block.
    let outcomes = service.block(&[(CLIENT, &[spliced.clone(), spliced]), (MEMBERS[0], &[signed(&MEMBERS[..3])])]);
    assert_eq!(outcomes[1..], ["busy ", "ok"]);
}

#[test]
fn requests_of_a_resolution_run_once_each_and_in_order() {
    let mut service = Service::new();
    let revoke = Request::RevokeClientKey(key(30).public_key()).encode();
    service.pass(&[add(30), revoke.clone(), add(31)]);
    assert_eq!(service.send(CLIENT, revoke.clone()), not_approved());
    assert_eq!(service.send(99, add(30)), "not_authorized ");
    assert_eq!(
        service.block(&[(CLIENT, &[add(30), add(30), revoke.clone()])]),
        ["ok".into(), not_approved(), not_approved()]
    );
    assert_eq!(service.send(MEMBERS[0], revoke), "ok");
    assert_eq!(service.send(CLIENT, add(30)), not_approved());

    service.now = EXPIRES.as_millis() + 1;
    assert_eq!(service.send(CLIENT, add(31)), not_approved());
    let resolution = service.status(1).resolution.unwrap();
    let names: Vec<_> = resolution.approvals.iter().map(|(name, _)| &**name).collect();
    assert_eq!(
        (resolution.done, names, service.has_key(30), service.has_key(31)),
        (2, vec!["m22", "m23", "m24"], false, false)
    );
}

#[test]
fn failed_request_keeps_its_approval() {
    let mut service = Service::new();
    let activation = activate("application", 0).encode();
    service.pass(&[activation.clone(), add(30)]);
    for _ in 0..2 {
        assert_eq!(service.send(CLIENT, activation.clone()), "no_code ");
    }
    assert_eq!(service.send(CLIENT, add(30)), not_approved());
}

#[test]
fn resolution_voids_the_rest_of_the_one_before() {
    let mut service = Service::new();
    let quota = Command::SetQuota { bytes: None }.encode();
    service.pass(&[quota.clone(), add(30)]);
    let next = service.submission(&[add(31)]);
    assert_eq!(service.block(&[(CLIENT, &[quota, next])]), ["ok", "ok"]);
    assert_eq!([1, 2].map(|number| service.status(number).resolution.unwrap().done), [1, 0]);
    assert_eq!([add(30), add(31)].map(|request| service.send(CLIENT, request)), [not_approved(), "ok".into()]);
}

#[test]
fn council_deploys_code_and_calls_it_as_an_admin() {
    let mut service = Service::new();
    let mut requests: Vec<Bytes> = upload("application").iter().map(Command::encode).collect();
    requests.extend([activate("application", 0).encode(), plain("caller").encode()]);
    service.pass(&requests);
    let [uploads @ .., activation, call] = &requests[..] else { panic!("three or more requests") };
    uploads.iter().for_each(|upload| assert_eq!(service.send(CLIENT, upload.clone()), "ok"));
    let report = service.awaited(1).expect("the code is stored").encode();
    (1..=4).for_each(|voter| assert_eq!(service.send(voter, report.clone()), "ok"));
    assert_eq!(service.send(CLIENT, activation.clone()), "ok");
    let reply = "council admin".into();
    assert_eq!(service.outcomes(&[(CLIENT, std::slice::from_ref(call))]), [Outcome::Replied { reply }]);
    let reply = format!("{} write", key(MEMBERS[0]).public_key()).into();
    assert_eq!(
        service.outcomes(&[(MEMBERS[0], &[Request::Query("caller".into()).encode()])]),
        [Outcome::Replied { reply }]
    );

    let history = Inquiry::History("payments".to_owned(), Vec::new()).encode();
    assert_eq!([CLIENT, MEMBERS[0]].map(|signer| service.send(signer, history.clone())), ["not_authorized ", "ok"]);
}

#[test]
fn no_client_can_activate_code_that_a_quorum_has_not_compiled() {
    // This replica would stall on the code.
    let mut service = Service::new();
    let (uploads, activation) = (upload("unavailable"), activate("unavailable", 0).encode());
    service.pass(&[uploads.iter().map(Command::encode).collect(), vec![activation.clone()]].concat());
    assert_eq!(service.awaited(1), None);
    uploads.iter().for_each(|upload| assert_eq!(service.send(CLIENT, upload.encode()), "ok"));
    let report = service.awaited(1).expect("the code is stored");
    let mut activate_after = |reports: &[(u8, Compiled)]| {
        reports.iter().for_each(|(signer, report)| _ = service.send(*signer, report.encode()));
        service.send(CLIENT, activation.clone())
    };
    assert!(activate_after(&[]).starts_with("busy r1, r2, r3, r4 must still compile the code"));
    let earlier = Compiled { revision: report.revision - 1 };
    let void = [(2, report), (CLIENT, report), (MEMBERS[0], report), (3, earlier)];
    assert!(activate_after(&[&[(1, report), (2, report)], &void[..]].concat()).starts_with("busy r3, r4 must"));
    assert_eq!([1, 3].map(|voter| service.awaited(voter)), [None, Some(report)]);

    // The reports do not count for a later proposal of the same code.
    assert_eq!(service.send(3, report.encode()), "ok");
    service.pass(std::slice::from_ref(&activation));
    (1..=4).for_each(|voter| assert_eq!(service.send(voter, report.encode()), "ok"));
    assert!(service.send(CLIENT, activation).starts_with("busy r1, r2, r3, r4 must"));
}

#[test]
fn activation_waits_for_the_last_voter_but_not_for_ever() {
    let mut service = Service::new();
    let (uploads, activation) = (upload("application"), activate("application", 0).encode());
    let requests: Vec<_> = uploads.iter().map(Command::encode).chain([activation.clone()]).collect();
    service.now = START - 1_000_000;
    service.pass(&requests);
    uploads.iter().for_each(|upload| assert_eq!(service.send(CLIENT, upload.encode()), "ok"));
    let report = service.awaited(1).expect("the code is stored").encode();
    for voter in 1..=3 {
        service.now += 100_000;
        assert_eq!(service.send(voter, report.clone()), "ok");
    }
    service.now += 299_000;
    let refusal = "busy r4 must still compile the code; the activation waits up to 1 s for that";
    assert_eq!(service.send(CLIENT, activation.clone()), refusal);
    service.now += 1_000;
    assert_eq!(service.send(CLIENT, activation), "ok");
}

#[test]
fn membership_change_uses_up_its_approval() {
    let mut service = Service::new();
    let change = Change::AddStandby { replica: key(40).public_key().replica_id() };
    let request = Request::ChangeMembers { change, epoch: Epoch::FIRST }.encode();
    service.pass(std::slice::from_ref(&request));
    assert_eq!(service.send(CLIENT, request), "ok");
    assert_eq!(service.executor.mandate(), Mandate::Council(None));
}

#[test]
fn replaced_member_loses_its_vote_and_its_access() {
    let mut service = Service::new();
    let revoke = Request::RevokeClientKey(key(21).public_key()).encode();
    service.pass(std::slice::from_ref(&revoke));
    assert!(service.send(CLIENT, revoke).contains("change the council instead"));

    let (rotation, revision) =
        (Control::SetCouncil(council(&[22, 23, 24, 25], 3)).encode(), service.executor.keys_revision());
    service.pass(std::slice::from_ref(&rotation));
    assert_eq!(service.send(21, rotation), "ok");
    assert_eq!((service.has_key(21), service.has_key(25)), (false, true));
    assert_ne!(service.executor.keys_revision(), revision);
    let proposal = service.proposal(&[add(30)]);
    let mut submit =
        |members: &[u8]| service.send(CLIENT, Control::Pass(proposal.clone(), approvals(&proposal, members)).encode());
    assert!(submit(&[21, 22, 23]).contains("is not that of a member"));
    assert_eq!(submit(&[22, 23, 25]), "ok");
}

#[test]
fn any_client_gets_a_snapshot_but_not_one_for_each_block() {
    let mut service = Service::new();
    assert_eq!(service.send(CLIENT, Command::Snapshot.encode()), "ok");
    let first = service.executor.applied();
    service.now += 9_999;
    assert_eq!(service.send(CLIENT, Command::Snapshot.encode()), format!("{} {first}", FailureCode::Busy.name()));
    service.now += 1;
    assert_eq!([99, CLIENT].map(|signer| service.send(signer, Command::Snapshot.encode())), ["not_authorized ", "ok"]);
}

#[test]
fn built_in_machine_takes_the_control_requests_that_need_no_code() {
    let retention = Control::SetRetention(RetentionPeriods::new(120, 0)).encode();
    let mut service = Service { executor: Executor::new(&genesis()).unwrap(), now: START };
    assert_eq!(service.send(ADMIN, retention.clone()), "ok");
    let mut service = Service::with(service.executor);
    service.pass(std::slice::from_ref(&retention));
    assert_eq!(service.send(CLIENT, retention), "ok");
}

#[test]
fn genesis_can_name_a_council_that_only_its_members_seat() {
    let genesis = AdminPin::seal_jointly(genesis(), &council(&MEMBERS, 3));
    let mut service = Service { executor: Executor::new(&genesis).unwrap(), now: START };
    let seat = |threshold| Control::SetCouncil(council(&MEMBERS, threshold)).encode();
    for (signer, requests) in [(21, vec![seat(1)]), (ADMIN, vec![seat(3)]), (21, vec![seat(3), add(30)])] {
        assert!(service.block(&[(signer, &requests)]).iter().all(|outcome| outcome == "not_authorized "));
    }
    let revision = service.executor.keys_revision();
    assert_eq!([seat(3), seat(3)].map(|request| service.send(22, request)), ["ok".into(), not_approved()]);
    assert_eq!((service.executor.mandate(), service.executor.client_keys().count()), (Mandate::Council(None), 4));
    assert_ne!(service.executor.keys_revision(), revision);
}

#[test]
fn council_inherits_no_upload_of_the_admin() {
    let executor = Executor::with_machine(&genesis(), Arc::new(Scripted { runs_code: true, ..Scripted::default() }));
    let mut service = Service { executor, now: START };
    service.block(&[(ADMIN, &upload("application").iter().map(Command::encode).collect::<Vec<_>>())]);
    assert!(service.executor.machine_status().deployment.staged.is_some());
    assert_eq!(Service::with(service.executor).executor.machine_status().deployment.staged, None);
}
