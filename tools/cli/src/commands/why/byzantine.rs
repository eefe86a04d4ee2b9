//! Derives the findings that only a Byzantine service has, and keeps one replica's word from deciding the verdict.

use lockstep_types::{Configuration, FaultModel};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use super::redundancy::Redundancy;
use super::replacing;
use crate::local::replacement::Replacement;
use crate::text::quoted;
use crate::view::offences::{self, Offence};
use crate::view::{self, Row, agreement};

/// Adds the findings about evidence to `found`, and downgrades doubts about the state that at most f replicas have.
pub fn complete(mut found: Vec<Finding>, rows: &[Row], context: &Context, redundancy: &Redundancy) -> Vec<Finding> {
    let doubts = found.iter().filter(|finding| finding.reason == Reason::StateInDoubt).count();
    // Up to f replicas may be lying, so their doubts do not show that the service is down.
    if doubts <= agreement::liars_max(rows) {
        for finding in &mut found {
            if finding.reason == Reason::StateInDoubt {
                finding.severity = Severity::Wrong;
            }
        }
    }

    let Some(membership) = view::membership(rows) else { return found };
    let offences: Vec<Offence> = offences::offences(rows).into_iter().filter(|offence| !offence.is_removed).collect();
    if let Some(finding) = too_many_offenders(&offences, &membership.configuration, context) {
        found.push(finding);
    }
    found.extend(offences.iter().map(|offence| offender(offence, rows, context, redundancy)));
    found
}

/// Returns the finding for bootstrapped replicas of which too few agree on the membership.
pub fn unconfirmed(rows: &[Row], context: &Context) -> Finding {
    let next = if context.has_operator { "check the other pods" } else { agreement::RESTORE_ADVICE };
    Finding::new(Severity::Down, Reason::QuorumLost, &context.service, agreement::describe_shortage(rows), next)
        .with_command(context.command("status"))
}

/// Returns a finding if more members are proven faulty than the service tolerates.
fn too_many_offenders(offences: &[Offence], configuration: &Configuration, context: &Context) -> Option<Finding> {
    let count = offences.len();
    let tolerated = configuration.liars_max();
    if count <= tolerated {
        return None;
    }
    let message = format!("{count} members are faulty, but the service tolerates {tolerated}; replies may be wrong");
    let next = "stop the clients, and save the evidence and the chain before you replace any replica";
    let finding = Finding::new(Severity::Wrong, Reason::Equivocated, &context.service, message, next);
    Some(finding.with_command(context.command("evidence export evidence.json")))
}

/// Returns the finding for a member that is proven faulty. It advises a replacement only if that loses no data.
fn offender(offence: &Offence, rows: &[Row], context: &Context, redundancy: &Redundancy) -> Finding {
    let replica = offence.evidence.offender();
    let row = rows.iter().find(|row| row.replica == Some(replica));
    let name = context.name_of_unreachable(offence.slot, replica, row);
    let message = format!("{}, so it is faulty or someone else has its key", offence.evidence);
    let finding = |next: &str| Finding::new(Severity::Wrong, Reason::Equivocated, &name, &message, next);
    if let Some(warning) = redundancy.deletion_warning(&name) {
        return finding(&warning);
    }
    let save = format!("save the evidence with `{}`", context.command("evidence export FILE"));
    // The pods of other sites are named SITE/POD, and no command in this cluster reaches them.
    if context.pods.get(&replica).is_some_and(|pod| pod.contains('/')) {
        return finding(&format!("{save}, and give it to the council, which can replace the replica"));
    }
    match replacement(offence, row, rows, context) {
        Some(command) if context.has_operator || context.local_service.replicas.contains_key(&replica) => {
            finding(&format!("{save}, then replace the replica")).with_command(command)
        }
        Some(command) => {
            finding(&format!("{save}, restart the replica with an empty directory, then replace the member"))
                .with_command(command)
        }
        None => finding(&format!("{save}, then replace the replica")),
    }
}

/// Returns the command that replaces an offender, if its place is known.
fn replacement(offence: &Offence, row: Option<&Row>, rows: &[Row], context: &Context) -> Option<String> {
    let replica = offence.evidence.offender();
    if context.has_operator {
        // The offender could claim any name, so only the operator's record counts.
        let pod = quoted(context.pods.get(&replica)?);
        let namespace = context.namespace.as_ref()?;
        return Some(format!("{} delete pvc/data-{pod} pod/{pod} -n {namespace} --wait=false", context.kubectl));
    }

    let local = context.local_service.replicas.get(&replica);
    let address = match local {
        Some(local) => &local.address,
        None => &row?.address,
    };
    // A member whose address is unknown has a row with this placeholder.
    if address == "-" {
        return None;
    }
    let replacement = Replacement {
        address,
        others: &replacing::other_voters(rows, view::membership(rows)?, address),
        token: context.local_service.token.as_deref(),
        data: local.map(|local| local.data.as_path()),
        old: Some(offence.slot),
        proposal: context.proposal,
    };
    Some(replacement.commands(FaultModel::Byzantine).join("\n"))
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Divergence, StateDoubt};
    use lockstep_types::{Genesis, Height};

    use super::*;
    use crate::commands::evidence::tests::evidence_of;
    use crate::commands::why::of_replicas;
    use crate::fixtures::{context, first};
    use crate::view::agreement::tests::{healthy, with_liar};

    /// Returns rows in which only r1 holds evidence against r4.
    fn accused() -> Vec<Row> {
        let (mut rows, evidence) = (healthy(), evidence_of(4));
        for status in rows.iter_mut().filter_map(|row| row.response.as_mut().ok()) {
            let genesis: &mut Genesis = status.genesis.as_mut().expect("a genesis");
            genesis.voters[3] = evidence.offender();
            status.membership.as_mut().expect("a membership").configuration = genesis.configuration();
        }
        rows[3].replica = Some(evidence.offender());
        rows[3].response.as_mut().expect("a reachable replica").replica = evidence.offender();
        // The second key belongs to no member.
        rows[0].evidence = vec![evidence, evidence_of(5)];
        rows
    }

    #[test]
    fn evidence_names_the_command_that_replaces_the_offender() {
        let command = |context: &Context| {
            let diagnosis = of_replicas(&accused(), context);
            assert_eq!(diagnosis.findings.len(), 1, "{}", diagnosis.text());
            first(&diagnosis, Severity::Wrong, Reason::Equivocated).command.expect("a command")
        };
        let local = command(&context(false));
        assert!(local.starts_with("lockstep members replace r4 --with kv-3.kv-peers.apps.svc:7400 --endpoints kv-0."));
        let pods = [(evidence_of(4).offender(), "kv-3".to_owned())].into();
        let in_cluster = command(&Context { pods, ..context(true) });
        assert_eq!(in_cluster, "kubectl delete pvc/data-kv-3 pod/kv-3 -n apps --wait=false");
    }

    #[test]
    fn offender_at_another_site_is_left_to_the_council() {
        let pods = [(evidence_of(4).offender(), "d/kv-0".to_owned())].into();
        let diagnosis = of_replicas(&accused(), &Context { pods, ..context(true) });
        let finding = first(&diagnosis, Severity::Wrong, Reason::Equivocated);
        assert!(finding.command.is_none() && finding.next.contains("council"), "{finding:?}");
    }

    #[test]
    fn offender_is_kept_while_the_quorum_needs_it() {
        let mut rows = accused();
        rows[1].response = Err("connection refused".to_owned());
        let finding = first(&of_replicas(&rows, &context(false)), Severity::Wrong, Reason::Equivocated);
        assert!(finding.command.is_none() && finding.next.contains("3 other voters must be ready"), "{finding:?}");
    }

    #[test]
    fn one_replica_cannot_declare_the_service_unavailable() {
        let rows = with_liar(|status| {
            let (doubt, block, text) = (StateDoubt::Open, Height::new(1), "all states differ".to_owned());
            status.divergence = Some(Divergence { doubt, block, exact: true, key: None, witness: None, text });
        });
        first(&of_replicas(&rows, &context(false)), Severity::Wrong, Reason::StateInDoubt);
    }

    #[test]
    fn quorum_is_three_of_four() {
        for (reachable, message) in [(2, "2 of 4 voters reachable, but a quorum is 3"), (1, "unconfirmed")] {
            let mut rows = healthy();
            rows.truncate(reachable);
            agreement::reconcile(&mut rows);
            let finding = first(&of_replicas(&rows, &context(false)), Severity::Down, Reason::QuorumLost);
            assert!(finding.message.contains(message), "{finding:?}");
        }
    }
}
