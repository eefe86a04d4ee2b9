//! Fetches the status of every replica of a service.
//!
//! A survey starts at the given endpoints and then follows the member addresses that those replicas report, so a single
//! endpoint is enough to find the whole service. For a Byzantine service, [`agreement`] then removes what only one
//! replica claims.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use lockstep_client::{AdminClient, AdminError, Epochs, Routes, StatusReport, Way};
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId};
use tokio::task::JoinSet;

use crate::CliError;
use crate::connect::options::{self, ServiceOptions};
use crate::view::agreement::{self, AddressReports};
use crate::view::{Row, check_reachable, check_service_id, membership, offences};

/// The timeout for a status call. A live replica responds immediately.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns one row per replica, ordered by slot, with unreachable replicas last. `timeout` applies to each call.
///
/// # Errors
/// Fails if an endpoint is not `host:port`, or the replicas prove conflicting membership changes.
pub async fn survey(service: &ServiceOptions, timeout: Duration) -> Result<Vec<Row>, CliError> {
    let (mut addresses, mut rows) = resolve(service).await?;
    let mut advertised: BTreeMap<ReplicaId, String> = BTreeMap::new();
    let mut reports = AddressReports::new();
    let trusted = options::trusted(service);
    while !addresses.is_empty() {
        let mut requests: JoinSet<_> = std::mem::take(&mut addresses)
            .into_iter()
            .map(|address| query(service.routes.clone(), address, timeout))
            .collect();
        while let Some(response) = requests.join_next().await {
            let (mut row, members) = response.map_err(CliError::failed)?;
            if let Some((genesis, epochs)) = &trusted {
                agreement::hold_to_model(&mut row, genesis.service, epochs.history().newest());
            }
            for member in &members {
                reports.entry(member.clone()).or_default().extend(row.replica);
            }
            rows.push(row);
            advertised.extend(members);
        }
        // Query the members that have not been found yet. Compare IDs, because a replica can have several addresses.
        let mut known: BTreeSet<ReplicaId> = rows.iter().filter_map(|row| row.replica).collect();
        if agreement::is_byzantine(&rows) {
            // A replica may have claimed the ID of another.
            (advertised, known) = (agreement::addresses(&rows, &reports), BTreeSet::new());
        }
        let queried: BTreeSet<&String> = rows.iter().map(|row| &row.address).collect();
        let is_new =
            |(replica, address): &(&ReplicaId, &String)| !known.contains(*replica) && !queried.contains(*address);
        addresses = advertised.iter().filter(is_new).map(|(_, address)| address.clone()).collect();
    }
    for row in rows.iter_mut().filter(|row| row.replica.is_none()) {
        row.replica = advertised.iter().find(|(_, address)| **address == row.address).map(|(replica, _)| *replica);
    }
    if agreement::is_byzantine(&rows) {
        certify_members(&mut rows, trusted, &service.routes, timeout).await?;
        agreement::drop_duplicates(&mut rows, &advertised);
        agreement::reconcile(&mut rows);
    }
    dedup(&mut rows);
    let displaced = displaced(&rows, &advertised);
    rows.extend(displaced);
    Ok(rows)
}

/// Holds the rows to the membership that certificates prove, from the credentials or else from the agreed genesis.
async fn certify_members(
    rows: &mut [Row],
    trusted: Option<(Genesis, Epochs)>,
    routes: &Routes,
    timeout: Duration,
) -> Result<(), CliError> {
    let is_reported =
        |genesis: &Genesis| rows.iter().filter_map(Row::status).any(|it| it.genesis.as_ref() == Some(genesis));
    let known = trusted.filter(|(genesis, _)| is_reported(genesis)).map(|(_, epochs)| epochs);
    let agreed = agreement::genesis(rows).filter(|genesis| genesis.fault_model == FaultModel::Byzantine);
    let Some(mut epochs) = known.or_else(|| agreed.map(Epochs::new)) else { return Ok(()) };
    let if_ahead = |row: &Row| {
        row.status()?.membership.as_ref().filter(|it| it.configuration.epoch() > epochs.newest())?;
        Some(AdminClient::connect_by(routes, &row.address, None).ok()?.with_timeout(timeout))
    };
    let ahead: Vec<AdminClient> = rows.iter().filter_map(if_ahead).collect();
    let forked = |error| CliError::Failed(format!("{error}; pass --credentials with a current epochs.json"));
    epochs.update(&ahead).await.map_err(forked)?;
    rows.iter_mut().for_each(|row| agreement::hold_to_history(row, epochs.service(), epochs.history()));
    Ok(())
}

/// Returns a row for each member whose address now belongs to another replica, which means that its data was lost or
/// moved.
fn displaced(rows: &[Row], advertised: &BTreeMap<ReplicaId, String>) -> Vec<Row> {
    let members = membership(rows).into_iter().flat_map(|newest| newest.configuration.members());
    let missing = members.filter(|(_, replica)| rows.iter().all(|row| row.replica != Some(*replica)));
    let displaced = missing.filter_map(|(_, replica)| {
        let address = advertised.get(&replica)?.clone();
        Some(Row::new(address, Some(replica), Err("another replica now has its address".to_owned())))
    });
    displaced.collect()
}

/// Surveys a service for a command that acts on it.
///
/// # Errors
/// Fails if no replica is reachable, one belongs to an unexpected service, or it is unclear which service is meant.
pub async fn survey_service(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    // A hung replica must not use up the time that the command itself needs.
    let mut rows = survey(service, service.timeout.min(STATUS_TIMEOUT) / 3).await?;
    check_reachable(&rows, &service.endpoints())?;
    check_service_id(&rows, service.service_id)?;
    let services: BTreeSet<ServiceId> = rows.iter().filter_map(|row| row.status()?.service).collect();
    if services.len() > 1 && !agreement::is_byzantine(&rows) {
        keep_one_service(&mut rows, &resolve(service).await?.0)?;
    }
    Ok(rows)
}

/// Treats a replica as unreachable unless it belongs to the service that most of the `endpoints` name, as the client
/// library does. A command could otherwise act on the leader of another service.
fn keep_one_service(rows: &mut [Row], endpoints: &[String]) -> Result<(), CliError> {
    let mut votes: BTreeMap<ServiceId, usize> = BTreeMap::new();
    for service in rows.iter().filter(|row| endpoints.contains(&row.address)).filter_map(|row| row.status()?.service) {
        *votes.entry(service).or_default() += 1;
    }
    let most = votes.values().copied().max();
    votes.retain(|_, count| Some(*count) == most);
    let [ours] = Vec::from_iter(votes.into_keys())[..] else {
        let message = "the endpoints belong to different services; list the replicas of only one (`lockstep status` \
                       shows each replica's service)";
        return Err(CliError::Usage(message.to_owned()));
    };
    for row in rows {
        if let Some(other) = row.status().and_then(|status| status.service).filter(|service| *service != ours) {
            *row = Row::new(row.address.clone(), None, Err(format!("it serves service {other}, not {ours}")));
        }
    }
    Ok(())
}

/// Fails fast if `--service-id` is given and every endpoint is a replica of a different service. The client would
/// otherwise retry until its timeout.
///
/// # Errors
/// Fails if all replicas respond and none belongs to the expected service.
pub async fn check_service(service: &ServiceOptions) -> Result<(), CliError> {
    if service.service_id.is_none() {
        return Ok(());
    }
    let rows = survey(service, service.timeout.min(STATUS_TIMEOUT) / 3).await?;
    let may_match = |row: &Row| row.status().is_none_or(|status| status.service == service.service_id);
    if rows.iter().any(may_match) { Ok(()) } else { check_service_id(&rows, service.service_id) }
}

/// Resolves the endpoints to addresses, and returns a failed row for each name that does not resolve. A name with a
/// single address is kept as it is.
pub async fn resolve(service: &ServiceOptions) -> Result<(Vec<String>, Vec<Row>), CliError> {
    let (mut addresses, mut rows) = (Vec::new(), Vec::new());
    for endpoint in service.endpoints() {
        service.admin(&endpoint, None).map_err(|error| CliError::Usage(error.to_string()))?;
        if service.routes.way(&endpoint) != Way::Direct {
            addresses.push(endpoint);
            continue;
        }
        match tokio::net::lookup_host(&endpoint).await {
            Ok(found) => {
                let found: BTreeSet<SocketAddr> = found.collect();
                match found.len() {
                    1 => addresses.push(endpoint.clone()),
                    _ => addresses.extend(found.iter().map(ToString::to_string)),
                }
            }
            Err(error) => {
                let response = Err(format!("failed to resolve the name: {error}"));
                rows.push(Row::new(endpoint.clone(), None, response));
            }
        }
    }
    Ok((addresses, rows))
}

/// Fetches one replica's status and the member addresses that it knows.
pub async fn query(routes: Routes, address: String, timeout: Duration) -> (Row, Vec<(ReplicaId, String)>) {
    let (response, located) = match AdminClient::connect_by(&routes, &address, None) {
        Ok(client) => {
            let client = client.with_timeout(timeout);
            tokio::join!(client.status_report(), client.locate())
        }
        Err(error) => (Err(error.clone()), Err(error)),
    };
    let members = located.map(|located| [located.voters, located.standbys].concat()).unwrap_or_default();
    let members = members.into_iter().filter(|member| !member.address.is_empty());
    let row = match response {
        Ok(report) => row_of(address, report),
        Err(error) => {
            Row { is_tls_failure: error.is_tls_failure(), ..Row::new(address, None, Err(error_message(error))) }
        }
    };
    (row, members.map(|member| (member.replica, member.address)).collect())
}

fn row_of(address: String, report: StatusReport) -> Row {
    Row {
        byzantine: report.byzantine.is_some(),
        evidence: offences::verified(report.status.service, &report.byzantine.unwrap_or_default().evidence),
        not_ready_code: report.not_ready_code,
        outbox: report.outbox,
        machine: report.machine,
        usage: report.usage,
        connections: report.connections,
        corruption: report.corruption,
        timer_failure: report.timer_failure,
        restore: report.restore,
        tls: report.tls,
        warnings: report.warnings,
        time: report.time,
        site: report.site.filter(|statement| !statement.name.is_empty()),
        ..Row::new(address, Some(report.status.replica), Ok(report.status))
    }
}

/// Surveys a service for a command that only shows it. The members of sites that are not reachable from here report
/// through a replica that is.
///
/// # Errors
/// As for [`survey`].
pub async fn survey_all_sites(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    let timeout = service.timeout.min(STATUS_TIMEOUT);
    let mut rows = survey(service, timeout).await?;
    let relay = rows.iter().filter(|row| row.site.is_some()).max_by_key(|row| row.status().map(|it| it.is_ready()));
    let relay = relay.and_then(|row| AdminClient::connect_by(&service.routes, &row.address, None).ok());
    let (Some(relay), Some(members)) = (relay, membership(&rows).map(|it| it.configuration.clone())) else {
        return Ok(rows);
    };
    let relay = relay.with_timeout(timeout);
    for row in rows.iter_mut().filter(|row| row.response.is_err()) {
        let Some(slot) = row.replica.and_then(|replica| members.slot_of(replica)) else { continue };
        match relay.relay_status(slot).await {
            Ok(report) => *row = row_of(row.address.clone(), report),
            Err(error) if service.routes.way(&row.address) == Way::Nowhere => row.response = Err(error_message(error)),
            Err(_) => {}
        }
    }
    dedup(&mut rows);
    Ok(rows)
}

/// Returns an admin error's message without the address, for contexts that already show it.
pub fn error_message(error: AdminError) -> String {
    match error {
        AdminError::Unreachable { reason, .. } | AdminError::Other { reason, .. } => reason,
        AdminError::Refused { message, .. } => message,
    }
}

/// Sorts the rows by slot, with unreachable replicas last, and keeps one row per replica.
fn dedup(rows: &mut Vec<Row>) {
    rows.sort_by_key(|row| match &row.response {
        Ok(status) => (status.slot.is_none(), status.slot, Some(status.replica), row.address.clone()),
        Err(_) => (true, None, None, row.address.clone()),
    });
    rows.sort_by_key(|row| row.response.is_err());
    rows.dedup_by(|a, b| matches!((&a.response, &b.response), (Ok(a), Ok(b)) if a.replica == b.replica));
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Membership, SnapshotsStatus};
    use lockstep_types::Height;

    use super::*;
    use crate::fixtures::{genesis, row};

    #[test]
    fn command_acts_on_the_service_of_most_endpoints() {
        let of = |(number, service): (u32, u8)| {
            let mut row = row(number, SnapshotsStatus::default());
            row.response.as_mut().expect("a reachable replica").service = Some(ServiceId::from_bytes([service; 16]));
            row
        };
        let rows = || [(1, 8), (2, 9), (3, 9), (4, 8), (5, 8)].map(of);
        let endpoints = |count: usize| rows()[..count].iter().map(|row| row.address.clone()).collect::<Vec<_>>();
        let mut kept = rows();
        keep_one_service(&mut kept, &endpoints(3)).expect("two of three endpoints agree");
        assert_eq!(kept.map(|row| row.status().is_some()), [false, true, true, false, false]);
        assert!(matches!(keep_one_service(&mut rows(), &endpoints(2)), Err(CliError::Usage(_))));
    }

    #[test]
    fn displaced_member_is_shown_at_its_address() {
        let mut rows: Vec<Row> = [1, 2, 7].map(|number| row(number, SnapshotsStatus::default())).into();
        let advertised =
            BTreeMap::from([1, 2, 3, 5].map(|number| (ReplicaId::from_bytes([number; 16]), "host-7:7400".to_owned())));
        assert!(displaced(&rows, &advertised).is_empty(), "no membership is known");
        if let Ok(status) = &mut rows[0].response {
            let configuration = genesis().configuration();
            status.membership = Some(Membership { configuration, height: Height::ZERO, settled: true });
        }
        let displaced = displaced(&rows, &advertised);
        let found: Vec<_> =
            displaced.iter().map(|row| (row.address.as_str(), row.replica, row.status().is_some())).collect();
        assert_eq!(found, [("host-7:7400", Some(ReplicaId::from_bytes([3; 16])), false)]);
    }
}
