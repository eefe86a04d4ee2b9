//! Turns the reports of a Byzantine service into facts. The functions are pure.
//!
//! A status call proves no identity, so the operator records the first identity that it sees on each claim, before it
//! uses that identity. From then on the pod can neither take the place of another member nor obtain a second vote by
//! posing as a new replica. A pod that reports anything else is a *stranger*, and counts as not responding. Only a
//! person replaces it: a faulty replica that got a new volume on its own node would hold two votes.
//!
//! A replica is believed if it says that it is not ready, because that affects only itself. Every other statement needs
//! f+1 voters, one of which must be correct. Another site counts as at most f of them, whatever its addresses report.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::{ReplicaStatus, ReportSet, StatusReport, Usage};
use lockstep_types::{Configuration, Epoch, Genesis, NotReadyCode, ReplicaId};

use super::evidence;
use crate::cluster::replicas;
use crate::model::observed::proven::Facts;
use crate::model::observed::{Diverged, Members, Observed, Replica};
use crate::model::site::RemotePod;

/// The blocks by which a voter may see a standby behind itself. Peers announce their heads only with each heartbeat, so
/// this exceeds the lag that the standby itself may report.
const WITNESSED_LAG: u64 = 512;

/// Rewrites the replicas in `observed` from their reports. `service` is the genesis and the newest certified
/// configuration. `aged` becomes [`Facts::aged`].
pub fn establish(observed: &mut Observed, service: Option<(&Genesis, &Configuration)>, aged: BTreeSet<usize>) {
    let mut facts = Facts { strangers: strangers(observed, service), aged, ..Facts::default() };
    if let Some((genesis, configuration)) = service {
        // Evidence proves itself, so it counts even in the report of a stranger.
        let reports = observed.details.all_reports().map(|(_, report)| report);
        facts.faulty = evidence::offenders(genesis.service, configuration, reports);
    }

    // Without its claim, a pod's identity cannot be checked.
    let Observed { details, claims, pods, sites, .. } = observed;
    details.reports.retain(|ordinal, _| claims.contains_key(ordinal) && !facts.strangers.contains(ordinal));

    // Each replica starts with only what it may say about itself.
    for (ordinal, pod) in pods.iter_mut() {
        pod.replica = details.reports.get(ordinal).map(self_report);
        // A replica controls its own probes, and could hold up a rollout by never staying ready for long.
        pod.stable |= facts.aged.contains(ordinal);
    }
    sites.replicas = details.remote_reports.iter().map(|(pod, report)| (*pod, self_report(report))).collect();

    // The rest is filled in from what f+1 voters agree on.
    if let Some((genesis, configuration)) = service {
        keep_witnesses(&mut details.remote_reports, genesis, configuration);
        let report_of = |id| details.all_reports().map(|(_, report)| report).find(|report| report.status.replica == id);
        let voters = ReportSet::voters(configuration, report_of);
        record_agreed(&voters, configuration, &mut facts);
        let leader = voters.agree(|report| report.status.leader);
        let deployment = voters.agree(|report| Some(&report.machine.as_ref()?.deployment)).cloned().map(Box::new);

        let local = pods.values_mut().filter_map(|pod| pod.replica.as_mut());
        let remote =
            sites.replicas.values_mut().filter(|replica| replica.service.is_none_or(|id| id == genesis.service));
        for replica in local.chain(remote) {
            replica.is_leader = Some(replica.id) == leader;
            replica.deployment = deployment.clone();
            replica.caught_up &= voters.confirm(|report| sees_caught_up(&report.status, replica.id));
            correct(replica, genesis, &facts);
        }

        let are_timers_failing =
            voters.confirm(|report| report.timer_failure.as_ref().is_some_and(|failure| failure.is_recent()));
        if !are_timers_failing {
            for report in details.reports.values_mut() {
                report.timer_failure = None;
            }
        }
    }
    observed.byzantine = Some(facts);
}

/// Keeps the reports of at most f voters of each other site.
fn keep_witnesses(remote: &mut BTreeMap<RemotePod, StatusReport>, genesis: &Genesis, configuration: &Configuration) {
    let mut voters_by_site = BTreeMap::<usize, usize>::new();
    remote.retain(|pod, StatusReport { status, .. }| {
        let is_voter =
            status.service == Some(genesis.service) && configuration.voters().values().any(|id| *id == status.replica);
        if !is_voter {
            return false;
        }
        let voters = voters_by_site.entry(pod.site).or_default();
        *voters += 1;
        *voters <= configuration.liars_max()
    });
}

/// Returns the pods that report another service, or an identity that they cannot have.
fn strangers(observed: &Observed, service: Option<(&Genesis, &Configuration)>) -> BTreeSet<usize> {
    let reports = &observed.details.reports;
    let recorded_identity = |ordinal: &usize| observed.claims.get(ordinal).and_then(|claim| claim.replica);
    // A pod whose claim records no identity yet may report any that no other pod has, had or asks for.
    let is_taken = |ordinal: &usize, id: ReplicaId| {
        let is_on_a_claim = observed.claims.values().any(|claim| claim.replica == Some(id));
        let mut other_new_pods =
            reports.iter().filter(|(other, _)| *other != ordinal && recorded_identity(other).is_none());
        let is_contested = other_new_pods.any(|(_, report)| report.status.replica == id);
        let was_removed =
            service.is_some_and(|(_, configuration)| configuration.removed().values().any(|removed| *removed == id));
        is_on_a_claim || is_contested || was_removed
    };

    let mut strangers = BTreeSet::new();
    for (ordinal, StatusReport { status, .. }) in reports {
        let has_wrong_identity = match recorded_identity(ordinal) {
            Some(id) => id != status.replica,
            None => is_taken(ordinal, status.replica),
        };
        let has_wrong_service = match (status.service, service) {
            (Some(reported), Some((genesis, _))) => reported != genesis.service,
            _ => false,
        };
        if has_wrong_identity || has_wrong_service {
            strangers.insert(*ordinal);
        }
    }
    strangers
}

/// Returns what a replica says about itself, without the parts that would affect others or put its text into the
/// status.
fn self_report(report: &StatusReport) -> Replica {
    let replica = replicas::replica(report.clone());
    let diverged = replica.diverged.map(|Diverged { resolved, .. }| {
        let text = if resolved { "reports that it rebuilt its state" } else { "reports that its state is wrong" };
        Diverged { resolved, text: format!("{text}; kubectl lockstep why shows the details") }
    });
    // The flag `retired` would keep other volumes from being replaced, so it counts only as being not ready.
    let not_ready = match replica.not_ready {
        None if replica.retired => Some(NotReadyCode::Retired),
        reported => reported,
    };
    Replica {
        is_leader: false,
        connected_peers: BTreeSet::new(),
        not_ready,
        retired: false,
        diverged,
        deployment: None,
        ..replica
    }
}

/// Replaces a replica's account of its service, and checks that it is in contact with the others.
fn correct(replica: &mut Replica, genesis: &Genesis, facts: &Facts) {
    let Some(members) = &facts.members else { return };
    let is_voter = members.configuration.voters().values().any(|id| *id == replica.id);
    // A voter that keeps asking for the genesis must not take every turn of a running service. It gets the genesis in
    // the background instead.
    let is_running = facts.is_confirmed || members.configuration.epoch() > Epoch::FIRST;
    if replica.service.is_none() && is_voter && is_running {
        replica.service = Some(genesis.service);
        replica.not_ready = Some(NotReadyCode::NotBootstrapped);
    }

    let is_bootstrapped = replica.service.is_some();
    // A replica without a membership counts as loading, and is waited for. Once a quorum reports one, that must end.
    let has_members = is_bootstrapped && (members.settled || replica.members.is_some());
    replica.genesis = is_bootstrapped.then(|| genesis.clone());
    replica.members = has_members.then(|| members.clone());

    if !facts.connected.contains(&replica.id) {
        replica.not_ready.get_or_insert(NotReadyCode::NoLeader);
    }
}

fn sees_connected(status: &ReplicaStatus, id: ReplicaId) -> bool {
    status.members.iter().any(|member| member.replica == id && member.connected)
}

fn sees_caught_up(status: &ReplicaStatus, id: ReplicaId) -> bool {
    let member = status.members.iter().find(|member| member.replica == id && member.connected);
    member.is_some_and(|member| status.head.above(member.acknowledged) <= WITNESSED_LAG)
}

/// Records what f+1 voters say about the service as a whole.
fn record_agreed(voters: &ReportSet<'_, StatusReport>, configuration: &Configuration, facts: &mut Facts) {
    let is_current = |report: &StatusReport| {
        report.status.membership.as_ref().is_some_and(|known| known.configuration.epoch() == configuration.epoch())
    };
    let settled = voters.count(is_current) >= configuration.quorum();
    facts.members = Some(Members { configuration: configuration.clone(), settled });
    facts.is_confirmed = voters.confirm(is_current);

    let members = configuration.members().map(|(_, id)| id);
    facts.connected = members.filter(|id| voters.confirm(|report| sees_connected(&report.status, *id))).collect();

    // The size of the state changes all the time, so the voters need to agree only on the other parts.
    let summary = |usage: Usage| {
        let periods = usage.retention.map(|retention| retention.periods);
        (usage.quota_bytes, usage.quota_automatic, usage.is_nearly_full(), periods)
    };
    facts.usage = voters.representative(|report| report.usage, summary, |usage| usage.state_bytes);
}
