//! Reduces the statuses of a Byzantine service to what f+1 voters agree on. At least one of those is correct.
//!
//! [`reconcile`] replaces what each replica says about the service as a whole, so that the commands can read any row.
//! What a replica says about itself stays. Statuses are not signed, so a replica is known only by its address.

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
    let least = rows.iter().map(|row| row.known_liars_max).fold(1, usize::max);
    let commonest = tally(configurations(rows)).into_iter().max_by_key(|(_, count)| *count);
    match is_byzantine(rows) {
        true => commonest.map_or(least, |(members, _)| members.liars_max().max(least)),
        false => 0,
    }
}

/// Applies the fault model and the f that certificates prove to a replica of `service`.
pub fn hold_to_model(row: &mut Row, service: ServiceId, known: &Configuration) {
    if row.status().is_some_and(|status| status.service == Some(service)) {
        (row.byzantine, row.known_liars_max) = (true, known.liars_max());
    }
}

/// Replaces a replica's membership by the newest certified one, or drops it if it claims a later one. Counting reports
/// is not enough, because removed replicas can join the f faulty voters.
pub fn hold_to_history(row: &mut Row, service: ServiceId, history: &History) {
    let newest = history.newest();
    hold_to_model(row, service, newest);
    let Ok(status) = &mut row.response else { return };
    let height = history.changes_from(Epoch::FIRST).last().map_or(Height::ZERO, |change| change.header.height);
    let claimed = status.membership.take().filter(|it| it.configuration.epoch() <= newest.epoch());
    status.membership = claimed.map(|_| Membership { configuration: newest.clone(), height, settled: true });
}

/// Returns the address of each member on which f+1 replicas agree. While fewer have responded, all of them must agree,
/// so that one endpoint is enough to find the others.
pub fn addresses(rows: &[Row], reports: &AddressReports) -> BTreeMap<ReplicaId, String> {
    let responding: BTreeSet<&ReplicaId> = reports.values().flatten().collect();
    let needed = responding.len().min(liars_max(rows) + 1);
    let mut agreed: Vec<_> = reports.iter().filter(|(_, reporters)| reporters.len() >= needed).collect();
    // The last address of a member wins.
    agreed.sort_by_key(|(_, reporters)| reporters.len());
    agreed.into_iter().map(|(pair, _)| pair.clone()).collect()
}

/// Keeps one row for each replica. A replica that claims another's ID does not hide the one at that member's address.
pub fn drop_duplicates(rows: &mut Vec<Row>, addresses: &BTreeMap<ReplicaId, String>) {
    let is_at_home = |row: &Row| row.replica.and_then(|replica| addresses.get(&replica)) == Some(&row.address);
    rows.sort_by_key(|row| (row.response.is_err(), !is_at_home(row)));
    let heads: Vec<_> = rows.iter().filter_map(Row::status).map(|status| (status.replica, status.head)).collect();
    for row in rows.iter_mut() {
        row.is_contested = row
            .status()
            .is_some_and(|own| heads.iter().any(|(replica, head)| *replica == own.replica && *head > own.head));
    }
    let mut seen = BTreeSet::new();
    rows.retain(|row| row.replica.is_none_or(|replica| seen.insert(replica)));
}

/// Replaces each replica's claims about the genesis, the members and the leader by those of f+1 replicas. Without
/// such agreement, the members and the leader become unknown.
pub fn reconcile(rows: &mut [Row]) {
    rows.iter_mut().for_each(escape_texts);
    if let Some(genesis) = genesis(rows).cloned() {
        rows.iter_mut().for_each(|row| hold_to_genesis(row, &genesis));
    }
    let membership = membership(rows);
    let configuration = membership.as_ref().map(|membership| &membership.configuration);
    let members = configuration.map(|configuration| members(rows, configuration)).unwrap_or_default();
    let leader = configuration.and_then(|it| voters(rows, it).agree(|row| row.status()?.leader));
    let timers_fail = reports_of(rows, configuration).confirm(|row| row.timer_failure.is_some());
    for row in rows {
        row.timer_failure.take_if(|_| !timers_fail);
        let Ok(status) = &mut row.response else { continue };
        (status.membership, status.members, status.leader) = match status.genesis {
            Some(_) => (membership.clone(), members.clone(), leader),
            None => (None, Vec::new(), None),
        };
        status.slot = configuration.and_then(|configuration| configuration.slot_of(status.replica)).or(status.slot);
        status.role = match status.role {
            _ if status.leader == Some(status.replica) => Role::Leader,
            Role::Leader => Role::Follower,
            role => role,
        };
    }
}

/// Returns the genesis that f+1 replicas report.
pub fn genesis(rows: &[Row]) -> Option<&Genesis> {
    reports_of(rows, None).agree(|row| row.status()?.genesis.as_ref())
}

/// Returns `true` if f+1 voters follow one leader, which may itself be unreachable from here.
pub fn has_leader(rows: &[Row]) -> bool {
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
    reports_of(rows, view::membership(rows).filter(|_| is_byzantine(rows)).map(|it| &it.configuration))
}

fn reports_of<'a>(rows: &'a [Row], configuration: Option<&Configuration>) -> ReportSet<'a, Row> {
    configuration.map_or_else(|| ReportSet::assuming(liars_max(rows), rows), |known| voters(rows, known))
}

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
        Some(&status.membership.as_ref()?.configuration).filter(|configuration| votes(status, configuration))
    })
}

/// Returns whether a replica is a voter of `configuration`.
pub fn votes(status: &ReplicaStatus, configuration: &Configuration) -> bool {
    configuration.voters().values().any(|voter| *voter == status.replica)
}

fn voters<'a>(rows: &'a [Row], configuration: &Configuration) -> ReportSet<'a, Row> {
    ReportSet::voters(configuration, |id| rows.iter().find(|row| row.status().is_some_and(|it| it.replica == id)))
}

/// Returns the newest membership that f+1 of its voters report. An invented one cannot lower f, because the most widely
/// reported membership also sets a minimum.
fn membership(rows: &[Row]) -> Option<Membership> {
    let mut candidates = tally(configurations(rows));
    candidates.retain(|(configuration, count)| *count > configuration.liars_max().max(liars_max(rows)));
    let (newest, _) = candidates.into_iter().max_by_key(|(configuration, _)| configuration.epoch())?;
    let mut reported = rows.iter().filter_map(|row| row.status()?.membership.as_ref());
    // A change is final once it is certified.
    reported.find(|membership| membership.configuration == *newest).map(|it| Membership { settled: true, ..it.clone() })
}

/// Returns each member with the progress that f+1 voters have seen.
fn members(rows: &[Row], configuration: &Configuration) -> Vec<MemberStatus> {
    let member = |(slot, replica)| {
        let seen = |row: &Row| {
            let entry = row.status()?.members.iter().find(|it| it.slot == slot)?;
            entry.connected.then_some(entry.acknowledged)
        };
        let agreed = voters(rows, configuration).reach(seen);
        let votes = configuration.voter(slot).is_some();
        MemberStatus { replica, slot, acknowledged: agreed.unwrap_or_default(), connected: agreed.is_some(), votes }
    };
    configuration.members().map(member).collect()
}

/// Discards the status of a replica that does not belong to the service of `genesis`.
fn hold_to_genesis(row: &mut Row, genesis: &Genesis) {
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
            let divergence = status.divergence.as_mut().map(|divergence| &mut divergence.text);
            let optional = [status.not_ready.as_mut(), status.retired.as_mut(), status.snapshots.trouble.as_mut()];
            let always = [&mut status.version, &mut status.state_machine];
            optional.into_iter().flatten().chain(divergence).chain(always).for_each(escape);
        }
    }
}
