//! Derives findings about unreachable members and empty replicas.
//!
//! Replacing a member has three steps: add an empty replica as a standby, promote it once it has caught up, and remove
//! the old member. This module infers how far a replacement has got and advises on the remaining steps. All functions
//! are pure.

use std::collections::BTreeSet;
use std::path::Path;

use lockstep_client::{Membership, ReplicaStatus};
use lockstep_types::{FaultModel, ReplicaId, Slot};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use super::sites::{link_advice, runs_elsewhere};
use crate::local::replacement::{Replacement, removal};
use crate::view::{Row, availability, is_voter, sites};

/// The stage that the replacement of an unreachable member has reached.
enum Stage<'a> {
    /// There is no replacement.
    NotStarted,
    /// An empty replica is running but has not been added.
    Empty(&'a Row),
    /// The replacement is a standby and is catching up.
    CatchingUp(&'a Row, &'a ReplicaStatus, Slot),
    /// The replacement votes, so there are more voters than at bootstrap.
    Promoted,
}

/// Returns a finding for each unreachable member, and for each empty replica that replaces none of them.
pub fn findings(rows: &[Row], newest: Option<&Membership>, context: &Context) -> Vec<Finding> {
    let Some(membership) = newest else { return Vec::new() };
    let replacements = Replacements::of(rows, membership, context);
    let mut matched = BTreeSet::new();
    let mut found = Vec::new();
    for (slot, replica) in &replacements.missing {
        let row = rows.iter().find(|row| row.replica == Some(*replica));
        let stage = replacements.stage(*slot, row);
        if let Stage::Empty(newcomer) = stage {
            matched.insert(newcomer.replica);
        }
        found.push(replacements.unreachable_member(*slot, *replica, row, &stage));
    }
    let unmatched = replacements.empty.iter().filter(|row| !matched.contains(&row.replica));
    found.extend(unmatched.map(|row| replacements.empty_replica(row)));
    found
}

/// Returns the commands that replace the replica at `address`. They first move `data` away, if given, and finally
/// remove `old`.
pub fn commands(
    rows: &[Row],
    membership: &Membership,
    context: &Context,
    address: &str,
    data: Option<&Path>,
    old: Option<Slot>,
) -> String {
    let other_voters = other_voters(rows, membership, address);
    let token = context.local_service.token.as_deref();
    let replacement = Replacement { address, others: &other_voters, token, data, old, proposal: context.proposal };
    replacement.commands(membership.configuration.fault_model()).join("\n")
}

/// Says how the empty replica at `address` takes the place of the member `old`.
pub fn steps(context: &Context, address: &str, old: Slot) -> String {
    // Under a council, a promotion before the removal would give the replica's owner two votes.
    if context.proposal.is_some() {
        let replace = context.change(&format!("members replace {old} --with {address}"));
        return format!("and replace the member with `lockstep {replace}`");
    }
    format!(
        "add it with `lockstep members add {address} --voter`, then remove the old member with `lockstep members \
         remove {old}`"
    )
}

/// Returns the addresses of the reachable voters, except `address`.
pub fn other_voters(rows: &[Row], membership: &Membership, address: &str) -> Vec<String> {
    let mut addresses = Vec::new();
    for row in rows {
        let Some(status) = row.status() else { continue };
        let Some(slot) = membership.configuration.slot_of(status.replica) else { continue };
        if is_voter(membership, slot) && status.retired.is_none() && row.address != address {
            addresses.push(row.address.clone());
        }
    }
    addresses
}

/// The members and replicas that may be involved in a replacement.
struct Replacements<'a> {
    rows: &'a [Row],
    membership: &'a Membership,
    context: &'a Context,
    /// The unreachable members.
    missing: Vec<(Slot, ReplicaId)>,
    /// The replicas that belong to no service.
    empty: Vec<&'a Row>,
    /// Set if a quorum of voters is reachable and can vote, which any membership change requires.
    has_quorum: bool,
}

impl<'a> Replacements<'a> {
    fn of(rows: &'a [Row], membership: &'a Membership, context: &'a Context) -> Self {
        let reachable: BTreeSet<ReplicaId> = rows.iter().filter_map(|row| Some(row.status()?.replica)).collect();
        let members = membership.configuration.members();
        let missing = members.filter(|(_, replica)| !reachable.contains(replica)).collect();
        let empty = rows.iter().filter(|row| row.status().is_some_and(|status| status.service.is_none())).collect();
        let has_quorum = availability::has_seen_quorum(rows);
        Replacements { rows, membership, context, missing, empty, has_quorum }
    }

    /// Returns the stage of a member's replacement. A candidate counts as the replacement if it has the member's
    /// address, or if it is the only candidate for the only missing member.
    fn stage(&self, slot: Slot, row: Option<&Row>) -> Stage<'a> {
        let configuration = &self.membership.configuration;
        let is_replacement = |candidate: &Row, candidate_count: usize| {
            let has_same_address = row.is_some_and(|row| row.address == candidate.address);
            let is_only_match = self.missing.len() == 1 && candidate_count == 1;
            has_same_address || is_only_match
        };

        for &candidate in &self.empty {
            if is_replacement(candidate, self.empty.len()) {
                return Stage::Empty(candidate);
            }
        }

        let standbys = configuration.standbys();
        for candidate in self.rows {
            let Some(status) = candidate.status() else { continue };
            let Some(candidate_slot) = configuration.slot_of(status.replica) else { continue };
            if standbys.contains_key(&candidate_slot) && is_replacement(candidate, standbys.len()) {
                return Stage::CatchingUp(candidate, status, candidate_slot);
            }
        }

        // A promoted replacement looks like any other voter. It shows only in the number of voters, which must have
        // grown since the bootstrap by at least one for each missing voter.
        let genesis = self.rows.iter().find_map(|row| row.status()?.genesis.as_ref());
        let added_voters = match genesis {
            Some(genesis) => configuration.voters().len().saturating_sub(genesis.voters.len()),
            None => 0,
        };
        let missing_voters = self.missing.iter().filter(|(slot, _)| is_voter(self.membership, *slot)).count();
        if is_voter(self.membership, slot) && added_voters >= missing_voters {
            Stage::Promoted
        } else {
            Stage::NotStarted
        }
    }

    /// Returns the finding for an unreachable member, with the steps that remain from `stage`.
    fn unreachable_member(&self, slot: Slot, replica: ReplicaId, row: Option<&Row>, stage: &Stage) -> Finding {
        let local = self.context.local_service.replicas.get(&replica);
        let about = match local {
            Some(local) => format!("{slot} ({})", local.address),
            None => self.context.name_of_unreachable(slot, replica, row),
        };
        let why = row.and_then(|row| row.response.as_ref().err()).map(|why| format!(": {why}")).unwrap_or_default();
        let role = if is_voter(self.membership, slot) { "voter" } else { "standby" };
        let message = format!("{role} {slot} is unreachable{why}");
        let problem =
            |message: String, next: &str| Finding::new(Severity::Wrong, Reason::ReplicaSilent, &about, message, next);

        // A local pod has no site in its name.
        let is_local_pod = self.context.has_operator && !about.contains('/');
        if !is_local_pod && let Some(site) = sites::site_of(self.rows, replica) {
            if runs_elsewhere(self.rows, replica) {
                let message = format!("{role} {slot} at site {site} is running, but this site is not connected to it");
                return problem(message, &link_advice(self.rows, replica));
            }
            let next = self.site_advice(&site);
            return problem(format!("{role} {slot} at site {site} is unreachable{why}"), &next);
        }
        if self.context.has_operator {
            return problem(message, &self.operator_advice(slot, stage));
        }
        if !self.has_quorum {
            return problem(message, "restart it with its data");
        }

        let replace =
            |address: &str, data| commands(self.rows, self.membership, self.context, address, data, Some(slot));
        match stage {
            Stage::NotStarted => {
                if let Some(local) = local
                    && let Some(failed) = &local.failed
                {
                    let message = format!("{role} {slot} is unreachable; last error in its log: {failed}");
                    let next =
                        "fix the cause in the error; if its data is lost or damaged, replace it with these commands";
                    return problem(message, next).with_command(replace(&local.address, Some(&local.data)));
                }
                let address = row.map(|row| row.address.as_str()).filter(|address| *address != "-");
                let address = address.or(local.map(|local| local.address.as_str()));
                // Attach no command: the replica may return, so removing a voter must not be the first thing to try.
                let steps = steps(self.context, address.unwrap_or("ADDRESS"), slot);
                let next = format!(
                    "restart it with its data; only if the data is lost, start it with an empty directory, {steps}"
                );
                problem(message, &next)
            }
            Stage::Empty(newcomer) => {
                let message = format!("{role} {slot} is lost: the replica at {} is new and empty", newcomer.address);
                let next = format!("add the new replica as a voter, then remove {slot}");
                problem(message, &next).with_command(replace(&newcomer.address, None))
            }
            Stage::CatchingUp(newcomer, status, standby) => {
                let lag = status.lag();
                let message = format!("{message}; its replacement {standby} is still a standby, {lag} blocks behind");
                let next = format!(
                    "let {standby} catch up, promote it, then remove {slot}; these commands resume an interrupted \
                     replacement"
                );
                problem(message, &next).with_command(replace(&newcomer.address, None))
            }
            Stage::Promoted => {
                let message = format!("{message}; a new voter has replaced it");
                let other_voters = other_voters(self.rows, self.membership, "");
                let token = self.context.local_service.token.as_deref();
                let command = removal(slot, &other_voters, token, self.context.proposal);
                problem(message, &format!("remove {slot} to complete the replacement")).with_command(command)
            }
        }
    }

    /// Returns the next step for an unreachable member at another site.
    fn site_advice(&self, site: &str) -> String {
        let check = format!("check site {site} and the network to it");
        // Without a quorum, neither an operator nor the user can change the members.
        if !self.has_quorum {
            return format!(
                "{check}; the member must return with its data, because no quorum is left to replace it; if the data \
                 is lost, see docs/operations/recovery.md#recover-from-a-surviving-site"
            );
        }
        if self.membership.configuration.fault_model() == FaultModel::Byzantine {
            return format!(
                "{check}; its own operator restarts it, but only the council can replace it; see \
                 docs/operations/organisations.md#operate-your-site"
            );
        }
        format!(
            "{check}; its own operator repairs it; if the site will not return, see \
             docs/operations/sites.md#replace-a-lost-site"
        )
    }

    /// Returns the next step for a service whose members the operator replaces.
    fn operator_advice(&self, slot: Slot, stage: &Stage) -> String {
        match stage {
            Stage::NotStarted => {
                "check its pod and its log; if its volume is intact, it rejoins with its data".to_owned()
            }
            Stage::Empty(_) | Stage::CatchingUp(..) | Stage::Promoted if self.has_quorum => {
                format!("wait: the operator lets the new replica catch up, promotes it, then removes {slot}")
            }
            Stage::Empty(_) | Stage::CatchingUp(..) | Stage::Promoted => {
                "restore the volumes: a member cannot be replaced without a quorum".to_owned()
            }
        }
    }

    /// Returns the finding for an empty replica that cannot be matched to a missing member.
    fn empty_replica(&self, row: &Row) -> Finding {
        let name = self.context.name(row);
        let message = "the replica is empty and is not a member of the running service".to_owned();
        let problem = |next| Finding::new(Severity::Wrong, Reason::ReplicaUnborn, &name, message, next);
        if self.context.has_operator {
            problem("wait: the operator adds it once the other replicas have a quorum")
        } else {
            problem("add it, then remove the member whose data was lost")
                .with_command(self.context.command("members list"))
        }
    }
}
