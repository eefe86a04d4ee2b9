//! Reduces the statuses of a Byzantine service to what f+1 voters agree on. At least one of those is correct.
//!
//! [`reconcile`] replaces what each replica says about the service as a whole, so that the commands can read any row.
//! What a replica says about itself stays. Statuses are not signed, so a replica is known only by its address.
//!
//! For example, with four voters (f = 1), of which r4 claims to lead:
//!
//! ```text
//!       as reported              after `reconcile`
//!       role       leader        role       leader
//! r1    leader     r1            leader     r1
//! r2    follower   r1            follower   r1
//! r3    follower   r1            follower   r1
//! r4    leader     r4            follower   r1
//! ```

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::proof::History;
use lockstep_client::{MemberStatus, Membership, ReplicaStatus, ReportSet, Role};
use lockstep_types::{Configuration, Epoch, Genesis, Height, ReplicaId, ServiceId};

use crate::CliError;
use crate::text::one_line;
use crate::view::{self, Row};

/// For each member and address, the replicas that have reported this pair.
pub type AddressReports = BTreeMap<(ReplicaId, String), BTreeSet<ReplicaId>>;

/// Returns `true` if the replicas were started for the Byzantine fault model.
pub fn is_byzantine(rows: &[Row]) -> bool {
    rows.iter().any(|row| row.byzantine)
}

/// Returns the number of replicas that may lie, according to the most widely reported membership and the credentials.
pub fn liars_max(rows: &[Row]) -> usize {
    if !is_byzantine(rows) {
        return 0;
    }
    // The reports may raise f, but not lower it below 1 or below what certificates prove.
    let lower_bound = rows.iter().map(|row| row.known_liars_max).fold(1, usize::max);
    let most_reported = tally(configurations(rows)).into_iter().max_by_key(|(_, count)| *count);
    match most_reported {
        Some((configuration, _)) => configuration.liars_max().max(lower_bound),
        None => lower_bound,
    }
}

/// Applies the fault model and the f that certificates prove to a replica of `service`.
pub fn apply_fault_model(row: &mut Row, service: ServiceId, known: &Configuration) {
    if row.status().is_some_and(|status| status.service == Some(service)) {
        row.byzantine = true;
        row.known_liars_max = known.liars_max();
    }
}

/// Replaces a replica's membership by the newest certified one, or drops it if it claims a later one. Counting reports
/// is not enough, because removed replicas can join the f faulty voters.
pub fn apply_certified_membership(row: &mut Row, service: ServiceId, history: &History) {
    let newest = history.newest();
    apply_fault_model(row, service, newest);
    let Ok(status) = &mut row.response else { return };

    let Some(claimed) = status.membership.take() else { return };
    if claimed.configuration.epoch() <= newest.epoch() {
        let height = history.changes_from(Epoch::FIRST).last().map_or(Height::ZERO, |change| change.header.height);
        status.membership = Some(Membership { configuration: newest.clone(), height, settled: true });
    }
}

/// Returns the address of each member on which f+1 replicas agree. While fewer have responded, all of them must agree,
/// so that one endpoint is enough to find the others.
pub fn addresses(rows: &[Row], reports: &AddressReports) -> BTreeMap<ReplicaId, String> {
    let responding: BTreeSet<&ReplicaId> = reports.values().flatten().collect();
    let needed = responding.len().min(liars_max(rows) + 1);
    let mut agreed: Vec<_> = reports.iter().filter(|(_, reporters)| reporters.len() >= needed).collect();
    // The map keeps the last address of each member, which this order makes the one with the most reporters.
    agreed.sort_by_key(|(_, reporters)| reporters.len());
    agreed.into_iter().map(|(pair, _)| pair.clone()).collect()
}

/// Keeps one row for each replica. A replica that claims another's ID does not hide the one at that member's address.
pub fn drop_duplicates(rows: &mut Vec<Row>, addresses: &BTreeMap<ReplicaId, String>) {
    // The first row of each replica is kept, so the rows that have responded at the member's own address go first.
    let is_at_member_address =
        |row: &Row| row.replica.and_then(|replica| addresses.get(&replica)) == Some(&row.address);
    rows.sort_by_key(|row| (row.response.is_err(), !is_at_member_address(row)));

    // Before the other rows are dropped, record whether one of them has a higher head.
    let heads: Vec<_> = rows.iter().filter_map(Row::status).map(|status| (status.replica, status.head)).collect();
    let has_higher_duplicate =
        |own: &ReplicaStatus| heads.iter().any(|(replica, head)| *replica == own.replica && *head > own.head);
    for row in rows.iter_mut() {
        row.is_contested = row.status().is_some_and(has_higher_duplicate);
    }

    let mut seen = BTreeSet::new();
    rows.retain(|row| match row.replica {
        Some(replica) => seen.insert(replica),
        None => true,
    });
}

/// Replaces each replica's claims about the genesis, the members and the leader by those of f+1 replicas. Without
/// such agreement, the members and the leader become unknown.
pub fn reconcile(rows: &mut [Row]) {
    for row in rows.iter_mut() {
        escape_texts(row);
    }
    // Replicas of other services are discarded first, so that their reports do not count below.
    if let Some(genesis) = genesis(rows).cloned() {
        for row in rows.iter_mut() {
            apply_genesis(row, &genesis);
        }
    }

    // Find what f+1 replicas agree on.
    let membership = membership(rows);
    let configuration = membership.as_ref().map(|membership| &membership.configuration);
    let members = configuration.map(|configuration| members(rows, configuration)).unwrap_or_default();
    let leader = configuration.and_then(|configuration| voters(rows, configuration).agree(|row| row.status()?.leader));
    let is_timer_failure_confirmed = reports_of(rows, configuration).confirm(|row| row.timer_failure.is_some());

    // Write that into every row.
    for row in rows {
        if !is_timer_failure_confirmed {
            row.timer_failure = None;
        }
        let Ok(status) = &mut row.response else { continue };
        if status.genesis.is_some() {
            status.membership.clone_from(&membership);
            status.members.clone_from(&members);
            status.leader = leader;
        } else {
            status.membership = None;
            status.members = Vec::new();
            status.leader = None;
        }
        if let Some(slot) = configuration.and_then(|configuration| configuration.slot_of(status.replica)) {
            status.slot = Some(slot);
        }
        if status.leader == Some(status.replica) {
            status.role = Role::Leader;
        } else if status.role == Role::Leader {
            status.role = Role::Follower;
        }
    }
}

/// Returns the genesis that f+1 replicas report.
pub fn genesis(rows: &[Row]) -> Option<&Genesis> {
    reports_of(rows, None).agree(|row| row.status()?.genesis.as_ref())
}

/// Returns `true` if f+1 voters follow one leader, which may itself be unreachable from here.
pub fn has_byzantine_leader(rows: &[Row]) -> bool {
    is_byzantine(rows) && rows.iter().filter_map(Row::status).any(|status| status.leader.is_some())
}

/// Returns the agreed membership of reconciled rows.
///
/// # Errors
/// Fails if too few replicas agree on one.
pub fn require_membership(rows: &[Row]) -> Result<&Membership, CliError> {
    if rows.iter().all(|row| row.status().is_some_and(|status| status.genesis.is_none())) {
        return Err(CliError::failed("the service is not bootstrapped yet; see `lockstep why`"));
    }
    view::membership(rows).ok_or_else(|| CliError::Failed(format!("{}; {RESTORE_ADVICE}", describe_shortage(rows))))
}

/// The next step if too few replicas agree.
pub const RESTORE_ADVICE: &str = "start the other replicas, or list all replicas in --endpoints";

/// Explains why the membership is unknown.
pub fn describe_shortage(rows: &[Row]) -> String {
    let reachable = rows.iter().filter_map(Row::status).count();
    format!("the membership is unconfirmed: too few replicas report the same one (reachable: {reachable})")
}

/// Returns the highest head that f+1 voters have reached.
pub fn head(rows: &[Row]) -> Option<Height> {
    reports(rows).reach(|row| Some(row.status()?.head))
}

/// Returns whether f+1 voters are ready to serve requests.
pub fn is_ready(rows: &[Row]) -> bool {
    reports(rows).confirm(|row| row.status().is_some_and(ReplicaStatus::is_ready))
}

/// Returns the reports that count among reconciled rows. In the crash model, any one replica is believed.
///
/// The membership of such rows is the true one, and so is its f, because [`membership`] has applied [`liars_max`].
pub fn reports(rows: &[Row]) -> ReportSet<'_, Row> {
    if !is_byzantine(rows) {
        return reports_of(rows, None);
    }
    let configuration = view::membership(rows).map(|membership| &membership.configuration);
    reports_of(rows, configuration)
}

/// Returns the reports of the voters of `configuration`, or all reports if the voters are unknown.
fn reports_of<'a>(rows: &'a [Row], configuration: Option<&Configuration>) -> ReportSet<'a, Row> {
    match configuration {
        Some(configuration) => voters(rows, configuration),
        None => ReportSet::assuming(liars_max(rows), rows),
    }
}

/// Counts how often each distinct item occurs.
fn tally<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<(T, usize)> {
    let mut counts: Vec<(T, usize)> = Vec::new();
    for item in items {
        match counts.iter_mut().find(|(known, _)| *known == item) {
            Some((_, count)) => *count += 1,
            None => counts.push((item, 1)),
        }
    }
    counts
}

/// Iterates over the configurations that replicas report and in which they vote.
fn configurations(rows: &[Row]) -> impl Iterator<Item = &Configuration> {
    rows.iter().filter_map(Row::status).filter_map(|status| {
        let configuration = &status.membership.as_ref()?.configuration;
        votes(status, configuration).then_some(configuration)
    })
}

/// Returns whether a replica is a voter of `configuration`.
pub fn votes(status: &ReplicaStatus, configuration: &Configuration) -> bool {
    configuration.voters().values().any(|voter| *voter == status.replica)
}

/// Returns one report for each voter of `configuration` that has responded.
fn voters<'a>(rows: &'a [Row], configuration: &Configuration) -> ReportSet<'a, Row> {
    let row_of = |voter| rows.iter().find(|row| row.status().is_some_and(|status| status.replica == voter));
    ReportSet::voters(configuration, row_of)
}

/// Returns the newest membership that f+1 of its voters report. An invented one cannot lower f, because the most widely
/// reported membership also sets a minimum.
fn membership(rows: &[Row]) -> Option<Membership> {
    let mut candidates = tally(configurations(rows));
    candidates.retain(|(configuration, count)| *count > configuration.liars_max().max(liars_max(rows)));
    let (newest, _) = candidates.into_iter().max_by_key(|(configuration, _)| configuration.epoch())?;
    let mut reported = rows.iter().filter_map(|row| row.status()?.membership.as_ref());
    let agreed = reported.find(|membership| membership.configuration == *newest)?;
    // A change is final once it is certified.
    Some(Membership { settled: true, ..agreed.clone() })
}

/// Returns each member with the progress that f+1 voters have seen.
fn members(rows: &[Row], configuration: &Configuration) -> Vec<MemberStatus> {
    let member = |(slot, replica)| {
        let acknowledged_height = |row: &Row| {
            let entry = row.status()?.members.iter().find(|member| member.slot == slot)?;
            entry.connected.then_some(entry.acknowledged)
        };
        let agreed = voters(rows, configuration).reach(acknowledged_height);
        let votes = configuration.voter(slot).is_some();
        MemberStatus { replica, slot, acknowledged: agreed.unwrap_or_default(), connected: agreed.is_some(), votes }
    };
    configuration.members().map(member).collect()
}

/// Discards the status of a replica that does not belong to the service of `genesis`.
fn apply_genesis(row: &mut Row, genesis: &Genesis) {
    let Ok(status) = &mut row.response else { return };
    match (&status.genesis, status.service) {
        (None, None) => {}
        (Some(own), Some(service)) if own == genesis && service == genesis.service => {
            status.state_machine.clone_from(&genesis.machine);
        }
        _ => *row = Row::new(row.address.clone(), None, Err("it reports another genesis than the others".to_owned())),
    }
}

/// Keeps a faulty replica from controlling the terminal, or from adding lines to the advice.
fn escape_texts(row: &mut Row) {
    let escape = |text: &mut String| *text = one_line(&*text);
    escape(&mut row.address);
    match &mut row.response {
        Err(reason) => escape(reason),
        Ok(status) => {
            escape(&mut status.version);
            escape(&mut status.state_machine);
            let optional_texts = [
                status.not_ready.as_mut(),
                status.retired.as_mut(),
                status.snapshots.trouble.as_mut(),
                status.divergence.as_mut().map(|divergence| &mut divergence.text),
            ];
            for text in optional_texts.into_iter().flatten() {
                escape(text);
            }
        }
    }
}
