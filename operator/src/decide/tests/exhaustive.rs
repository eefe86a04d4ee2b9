//! Checks the invariants of [`decide`] for every combination of pod states in small services.

use super::*;

/// A partial search takes every so many combinations. The number is coprime to the options of a pod, so that each pod
/// still goes through all of them.
const STRIDE: usize = 13;

/// Calls `check` with every combination of states and templates for `n` pods that has at most one leader.
fn for_each_combination(n: usize, states: &[State], check: &mut impl FnMut(&[(State, bool)])) {
    let options: Vec<(State, bool)> = states.iter().flat_map(|state| [(*state, N), (*state, O)]).collect();
    let total = options.len().pow(u32::try_from(n).expect("small"));
    for mut number in (0..total).step_by(if is_search_complete() || n == 1 { 1 } else { STRIDE }) {
        let mut pods = Vec::with_capacity(n);
        for _ in 0..n {
            pods.push(options[number % options.len()]);
            number /= options.len();
        }
        if pods.iter().filter(|(state, _)| *state == Leader).count() <= 1 {
            check(&pods);
        }
    }
}

/// Checks that a stopped service and an inherited StatefulSet lose no member and no data, whatever their pods do.
#[test]
fn every_combination_survives_a_stop_and_an_adoption() {
    let states = [Absent, Terminating, Down, Stuck, Fresh, NotReady, Loading, Ready, Leader, Empty, Foreign];
    let stopped = [example(), with_genesis(example())].map(|service| Service { replicas: 0, ..service });
    let mut heir = of_size(1);
    heir.owner.uid = "second".into();
    let mut set = cluster(&example(), &[]).stateful_set().expect("the StatefulSet").clone();
    set.spec.as_mut().expect("a spec").template = Default::default();
    for_each_combination(3, &states, &mut |pods| {
        let mut cluster = cluster_of_pods(pods);
        for service in &stopped {
            let decision = run_pods(service, &cluster);
            assert!(matches!(decision, Decision::Wait(Wait::Stopping(_) | Wait::Stopped)), "{pods:?}: {decision}");
            assert_eq!(size(service, &cluster), 0, "{pods:?}");
        }
        cluster.objects.insert(set_key(), Object::StatefulSet(Box::new(set.clone())));
        assert_eq!(size(&heir, &cluster), 3, "{pods:?}: a pod that may run a member is removed");
        match run_pods(&heir, &cluster) {
            Decision::Act(Action::RecordGenesis { genesis, adopted }) => {
                let holders = cluster.replicas().filter(|(_, replica)| replica.service == Some(genesis.service));
                assert!(adopted && holders.count() >= 2, "{pods:?}: not the service of a quorum");
            }
            Decision::Act(Action::ReplacePod { ordinal, .. }) => {
                assert!(cluster.replica(ordinal).is_none_or(|replica| replica.service.is_none()), "{pods:?}");
            }
            decision => assert!(matches!(decision, Decision::Wait(_) | Decision::Refuse(_)), "{pods:?}: {decision}"),
        }
    });
}

#[test]
fn every_combination_keeps_the_invariants() {
    let small = [
        Absent,
        Terminating,
        StuckTerminating,
        Missed,
        Down,
        LongDown,
        Stuck,
        Fresh,
        NotReady,
        Loading,
        NeverReady,
        LongNotReady,
        Ready,
        Leader,
        Empty,
        Foreign,
    ];
    let (moving, overdue) =
        ([Terminating, Stuck, NotReady, Ready, Leader], [LongDown, NeverReady, LongNotReady, Ready, Leader]);
    for (n, states) in [(1, &small[..]), (3, &small[..]), (5, &moving[..]), (5, &overdue[..])] {
        let (unbootstrapped, bootstrapped) = (of_size(n), with_genesis(of_size(n)));
        let quorum = bootstrapped.quorum();
        for_each_combination(n, states, &mut |pods| {
            let ready = |(state, _): &(State, bool)| matches!(state, Ready | Leader);
            let cluster = cluster_of_pods(pods);
            let before = run_pods(&unbootstrapped, &cluster);
            let after = run_pods(&bootstrapped, &cluster);
            if let Decision::Act(Action::ReplacePod { ordinal, .. }) = &before {
                assert!(pods[*ordinal].0 != Missed, "{pods:?}: pod deleted after one missed response");
            }
            // Before bootstrap, a genesis is recorded only if all replicas are empty. None is sent, and leadership is
            // not transferred.
            match &before {
                Decision::Act(Action::RecordGenesis { genesis, adopted }) => {
                    assert!(!adopted && genesis.validate().is_ok(), "{pods:?}");
                    assert!(pods.iter().all(|(state, _)| matches!(state, Fresh | Empty)), "{pods:?}");
                }
                Decision::Act(Action::SendGenesis { .. } | Action::HandOver { .. }) => panic!("{pods:?}: {before:?}"),
                Decision::Converged => panic!("{pods:?}: converged without a genesis"),
                _ => {}
            }
            // After bootstrap, no genesis is recorded. The recorded one is sent only to voters that lack it.
            match &after {
                Decision::Act(Action::RecordGenesis { .. }) => panic!("{pods:?}: a second genesis"),
                Decision::Act(Action::SendGenesis { genesis, targets }) => {
                    assert_eq!(Some(genesis), bootstrapped.recorded.as_ref());
                    assert!(targets.iter().all(|target| pods[*target].0 == Fresh), "{pods:?}");
                }
                Decision::Act(Action::ReplacePod { ordinal, by, .. }) => {
                    assert!(pods[*ordinal].0 != Missed, "{pods:?}: pod deleted after one missed response");
                    let evicted = *by == Removal::Eviction;
                    assert_eq!(evicted, ready(&pods[*ordinal]), "{pods:?}: exactly the ready pods are evicted");
                    let (state, current) = pods[*ordinal];
                    assert!(
                        !current && !matches!(state, Terminating | StuckTerminating),
                        "{pods:?}: the pod is up to date or already terminating"
                    );
                    let others = pods.iter().enumerate().filter(|(other, pod)| other != ordinal && ready(pod)).count();
                    let long = |(state, _): &(State, bool)| {
                        matches!(state, NeverReady | LongNotReady | LongDown | StuckTerminating)
                    };
                    let responding =
                        |(state, _): &(State, bool)| matches!(state, NeverReady | LongNotReady | Ready | Leader);
                    if matches!(state, NeverReady | LongNotReady) && others < n - 1 {
                        let rest = pods.iter().filter(|pod| responding(pod)).count() - 1;
                        let failing = pods.iter().any(|pod| pod.1 && long(pod) && pod.0 != StuckTerminating);
                        assert!(pods.iter().all(|pod| ready(pod) || long(pod)), "{pods:?}: a pod is not overdue yet");
                        assert!(!failing || others < quorum, "{pods:?}: the template fails with a quorum ready");
                        if state == LongNotReady && others < quorum {
                            assert!(!failing && rest >= quorum, "{pods:?}: the voter may be needed");
                        }
                    } else if state != Stuck {
                        assert_eq!(others, n - 1, "{pods:?}: another one is not ready");
                        assert!(n == 1 || others >= quorum, "{pods:?}: no quorum is left");
                        assert!(n == 1 || state != Leader, "{pods:?}: the leader is replaced without a transfer");
                    }
                }
                Decision::Act(Action::HandOver { leader, to, .. }) => {
                    let to = to.local().expect("a local successor");
                    assert_eq!((pods[*leader], pods[to]), ((Leader, O), (Ready, N)), "{pods:?}");
                    assert!(pods.iter().all(ready), "{pods:?}");
                }
                Decision::Converged => {
                    assert!(pods.iter().all(|pod| ready(pod) && pod.1), "{pods:?}: converged");
                }
                _ => {}
            }
            let knows_members =
                |(state, _): &(State, bool)| matches!(state, NotReady | NeverReady | LongNotReady | Ready | Leader);
            if pods.iter().any(|pod| pod.0 == Loading) && !pods.iter().any(knows_members) {
                let lost = matches!(after, Decision::Refuse(Refusal::ReplicaLost { .. }));
                assert!(!lost, "{pods:?}: refused before the membership is known");
            }
            // If a claim is being deleted, its pod is kept and no genesis is recorded.
            for ordinal in (0..n).filter(|_| n <= 3) {
                let mut cluster = cluster_of_pods(pods);
                cluster.claims.get_mut(&ordinal).expect("a claim").terminating = true;
                for service in [&unbootstrapped, &bootstrapped] {
                    match run_pods(service, &cluster) {
                        Decision::Act(Action::ReplacePod { ordinal: deleted, .. }) => {
                            assert_ne!(deleted, ordinal, "{pods:?}: a volume is destroyed");
                        }
                        Decision::Act(Action::RecordGenesis { .. }) => {
                            panic!("{pods:?}: a genesis on a claim being deleted")
                        }
                        _ => {}
                    }
                }
            }
            if pods.iter().all(|pod| ready(pod) && pod.1) {
                assert_eq!(after, Decision::Converged, "{pods:?}");
            }
        });
    }
}
