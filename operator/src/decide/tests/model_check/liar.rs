//! Runs each operation on a Byzantine service in which one replica lies in its status, and judges every action by the
//! true state. The liar is the leader at first, and keeps lying after a restart.

use lockstep_client::{ReplicaStatus, Role, StatusReport};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lie {
    Silent,
    Compiling,
    NoGenesis,
    Retired,
    /// It reports the identity of its neighbour.
    Impostor,
    /// It reports another service.
    Foreign,
    /// It reports that it is ready, but its peers do not hear from it.
    Ready,
    /// It reports that it leads a later epoch with another member, and that it reaches nobody.
    Usurper,
    /// It poses as a new replica.
    Emptied,
    /// It tells another of the [`LASTING`] lies in each reconcile.
    Changing,
}

/// The lies that leave the liar's volume in place.
const LASTING: [Lie; 8] =
    [Lie::Silent, Lie::Compiling, Lie::NoGenesis, Lie::Retired, Lie::Impostor, Lie::Foreign, Lie::Ready, Lie::Usurper];
const LIAR: usize = 0;
/// The reconciles within which an operation must end.
const STEPS_MAX: usize = 150;

fn tell(lie: Lie, model: &Model, cluster: &mut Cluster) {
    let reports = &mut cluster.details.reports;
    let Some(other) = reports.values().last().map(|report| report.status.clone()) else { return };
    let truth = reports.remove(&LIAR).map_or(other, |report| report.status);
    let truth = ReplicaStatus { replica: model.id(LIAR), not_ready: None, ..truth };
    let status = match lie {
        Lie::Silent | Lie::Changing => return,
        Lie::Compiling => ReplicaStatus { not_ready: Some("compiles".into()), ..truth },
        Lie::NoGenesis => ReplicaStatus::unborn(truth.replica, 1),
        Lie::Retired => ReplicaStatus { retired: Some("rolled back".into()), ..truth },
        Lie::Impostor => ReplicaStatus { replica: model.id(LIAR + 1), ..truth },
        Lie::Foreign => ReplicaStatus { service: Some(OTHER), ..truth },
        Lie::Ready => truth,
        Lie::Emptied => ReplicaStatus::unborn(id(200), 1),
        Lie::Usurper => {
            let later = model.configuration().apply(&Change::AddStandby { replica: id(200) }).expect("valid");
            let membership =
                truth.membership.clone().map(|it| lockstep_client::Membership { configuration: later, ..it });
            ReplicaStatus { role: Role::Leader, leader: Some(truth.replica), members: vec![], membership, ..truth }
        }
    };
    reports.insert(LIAR, StatusReport::new(status, Some(NotReadyCode::ExecutionStalled)));
}

/// Asserts that `action` costs only the liar, and leaves a quorum.
fn check_action(model: &Model, action: &Action) {
    let (before, after) = (model.configuration(), model.act(action));
    let is_expendable = |ordinal: usize| ordinal == LIAR || !model.has_member(&before, ordinal);
    let holder = |id| (0..model.instances.len()).find(|at| model.instances[*at].disk.is_some() && model.id(*at) == id);
    let is_harmless = match action {
        Action::ReplaceVolume { ordinal, .. } => is_expendable(*ordinal),
        Action::DeleteClaims { claims } => claims.iter().all(|(ordinal, _)| !model.has_member(&before, *ordinal)),
        Action::ChangeMembers { change: Change::AddStandby { replica }, .. } => holder(*replica).is_some(),
        Action::ChangeMembers { change: Change::Remove { slot }, .. } => {
            holder(before.member(*slot).expect("a member")).is_none_or(|ordinal| ordinal >= model.wanted)
        }
        Action::HandOver { .. } => false,
        _ => true,
    };
    assert!(is_harmless, "{model:?}: {action:?}");
    let members = after.configuration();
    assert!(after.ready_voters(&members) >= members.quorum(), "{model:?}: {action:?} loses the quorum");
}

/// Lets the operator and Kubernetes take turns until nothing changes. Returns the last state and decision.
fn settle(example: &Service, mut model: Model, lie: Lie) -> (Model, Decision) {
    let mut idle = 0;
    for step in 0..STEPS_MAX {
        let is_lying = model.instances[LIAR].runs && model.instances[LIAR].generation == 0;
        let told = if lie == Lie::Changing { LASTING[step % LASTING.len()] } else { lie };
        model.instances[LIAR].unresponsive = is_lying && told == Lie::Ready;
        model.instances[LIAR].dead = model.instances[LIAR].unresponsive;
        let (service, mut cluster, before) = (model.service(example), model.reported(), model.clone());
        if is_lying {
            tell(told, &model, &mut cluster);
        }
        model.examine(&mut cluster, true);
        (model.size, model.budget) = (size(&service, &cluster), min_available(&service, &cluster));
        let members = model.configuration();
        assert!((model.size..model.instances.len()).all(|at| !model.has_member(&members, at)), "{model:?}");
        assert!(model.budget >= members.quorum(), "{model:?}");
        let decision = run_pods(&service, &cluster);
        if let Decision::Act(action) = &decision {
            check_action(&model, action);
            model = model.act(action);
        }
        let is_news = |next: &Model| model.leader.is_none() || next.leader.is_none() || next.leader == model.leader;
        model = model.recoveries().into_iter().find(is_news).unwrap_or(model);
        idle = if model == before { idle + 1 } else { 0 };
        if idle == if lie == Lie::Changing { LASTING.len() } else { 1 } {
            return (model, decision);
        }
    }
    panic!("{lie:?}: no end in {model:?}")
}

fn for_each_lie(n: u8, most: u8, edit: impl Fn(&mut Model), check: impl Fn(Lie, &Model, &Decision)) {
    let example = example();
    for lie in LASTING.into_iter().chain([Lie::Emptied, Lie::Changing]) {
        let mut start = Model::converged(FaultModel::Byzantine, n, most, ONE_UNRESPONSIVE);
        edit(&mut start);
        let (end, decision) = settle(&example, start, lie);
        check(lie, &end, &decision);
    }
}

fn assert_done(lie: Lie, end: &Model, decision: &Decision) {
    let members = end.configuration();
    let has_place = |(ordinal, instance): (usize, &model::Instance)| match ordinal < end.wanted {
        true => votes(end, &members, ordinal) && !instance.old,
        false => instance.disk.is_none(),
    };
    let is_done = members.members().count() == end.wanted && end.instances.iter().enumerate().all(has_place);
    assert!(is_done, "{lie:?}: {decision:?} in {end:?}");
    assert_eq!(end.instances[LIAR].generation, 0, "{lie:?} got the liar a new volume, and so a second key");
}

fn change_template(model: &mut Model) {
    model.instances.iter_mut().for_each(|instance| instance.old = true);
}

#[test]
fn liar_does_not_block_scaling() {
    for (n, wanted) in [(4, 7), (7, 4), (7, 10)] {
        for_each_lie(n, n.max(wanted), |model| model.wanted = usize::from(wanted), assert_done);
    }
}

#[test]
fn liar_does_not_block_a_replacement() {
    let lose_volume = |model: &mut Model| {
        let instance = &mut model.instances[3];
        (instance.generation, instance.disk, instance.runs) = (1, None, false);
    };
    for_each_lie(7, 7, lose_volume, assert_done);
}

#[test]
fn liar_does_not_block_a_rollout_that_can_spare_it() {
    for_each_lie(7, 7, change_template, assert_done);
}

#[test]
fn rollout_of_four_stops_rather_than_lose_the_quorum() {
    for_each_lie(4, 4, change_template, |lie, end, decision| match lie {
        Lie::Usurper => assert_done(lie, end, decision),
        // It is ready in some reconciles.
        Lie::Changing => {}
        _ => {
            assert!(end.instances[LIAR + 1..].iter().all(|instance| instance.old), "{lie:?}: {end:?}");
            let names_it = match decision {
                Decision::Wait(Wait::NoSpareVoter(3, pods)) => pods.iter().map(|(at, _)| *at).eq([LIAR]),
                other => *other == Decision::Refuse(Refusal::WrongIdentity { pods: vec![LIAR] }),
            };
            assert!(names_it, "{lie:?}: {decision:?}");
        }
    });
}
