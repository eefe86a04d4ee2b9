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
use tokio::time::Instant;

use crate::CliError;
use crate::connect::options::{self, ServiceOptions};
use crate::view::agreement::{self, AddressReports};
use crate::view::{Row, check_reachable, check_service_id, membership, offences};

/// The timeout for a status call with the default `--timeout`. A live replica responds immediately.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The most that a long `--timeout` grants to a status call, so that a hung replica does not cost minutes.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Returns the timeout for a status call. It grows with `--timeout`, for a service that is distant or busy.
pub fn status_timeout(service: &ServiceOptions) -> Duration {
    let share = service.timeout / 10 * 3;
    share.clamp(STATUS_TIMEOUT, STATUS_TIMEOUT_MAX).min(service.timeout)
}

/// Returns the timeout for a status call that only prepares a command. A hung replica must not use up the time that the
/// command itself needs.
pub fn probe_timeout(service: &ServiceOptions) -> Duration {
    status_timeout(service) / 3
}

/// Like [`survey`], but if the replicas are too slow for any to respond, it asks again until `--timeout` has passed.
///
/// # Errors
/// As for [`survey`].
pub async fn survey_patiently(service: &ServiceOptions, first_timeout: Duration) -> Result<Vec<Row>, CliError> {
    let has_response = |rows: &[Row]| rows.iter().any(|row| row.response.is_ok());
    let mut started = Instant::now();
    let deadline = started + service.timeout;
    let first_rows = survey(service, first_timeout).await?;
    if has_response(&first_rows) {
        return Ok(first_rows);
    }

    // A quick failure, such as a refused connection, is an answer that more time would not change.
    let slow_from = first_timeout.min(STATUS_TIMEOUT / 3);
    while started.elapsed() >= slow_from && Instant::now() < deadline {
        started = Instant::now();
        let timeout = deadline.saturating_duration_since(started).min(STATUS_TIMEOUT_MAX);
        let rows = survey(service, timeout).await?;
        if has_response(&rows) {
            return Ok(rows);
        }
    }
    // The errors of the last attempt may only say that no time was left for it.
    Ok(first_rows)
}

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
                agreement::apply_fault_model(&mut row, genesis.service, epochs.history().newest());
            }
            for member in &members {
                let reporters = reports.entry(member.clone()).or_default();
                if let Some(reporter) = row.replica {
                    reporters.insert(reporter);
                }
            }
            rows.push(row);
            advertised.extend(members);
        }

        // Query the members that have not been found yet. Compare IDs, because a replica can have several addresses.
        let mut known: BTreeSet<ReplicaId> = rows.iter().filter_map(|row| row.replica).collect();
        if agreement::is_byzantine(&rows) {
            // A replica may have claimed the ID of another.
            advertised = agreement::addresses(&rows, &reports);
            known.clear();
        }
        let queried: BTreeSet<&String> = rows.iter().map(|row| &row.address).collect();
        let is_new =
            |(replica, address): &(&ReplicaId, &String)| !known.contains(*replica) && !queried.contains(*address);
        addresses = advertised.iter().filter(is_new).map(|(_, address)| address.clone()).collect();
    }

    // A replica that did not answer gets the ID that the others advertise for its address.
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
    // The credentials count only if a replica reports their genesis.
    let is_reported =
        |genesis: &Genesis| rows.iter().filter_map(Row::status).any(|status| status.genesis.as_ref() == Some(genesis));
    let mut epochs = match trusted {
        Some((genesis, epochs)) if is_reported(&genesis) => epochs,
        _ => match agreement::genesis(rows) {
            Some(agreed) if agreed.fault_model == FaultModel::Byzantine => Epochs::new(agreed),
            _ => return Ok(()),
        },
    };

    // Ask the replicas that claim a later epoch for the changes that prove it.
    let mut ahead = Vec::new();
    for row in rows.iter() {
        let Some(claimed) = row.status().and_then(|status| status.membership.as_ref()) else { continue };
        if claimed.configuration.epoch() > epochs.newest()
            && let Ok(client) = AdminClient::connect_by(routes, &row.address, None)
        {
            ahead.push(client.with_timeout(timeout));
        }
    }
    let forked = |error| CliError::Failed(format!("{error}; pass --credentials with a current epochs.json"));
    epochs.update(&ahead).await.map_err(forked)?;

    for row in rows {
        agreement::apply_certified_membership(row, epochs.service(), epochs.history());
    }
    Ok(())
}

/// Returns a row for each member whose address now belongs to another replica, which means that its data was lost or
/// moved.
fn displaced(rows: &[Row], advertised: &BTreeMap<ReplicaId, String>) -> Vec<Row> {
    let Some(newest) = membership(rows) else { return Vec::new() };
    let mut displaced = Vec::new();
    for (_, replica) in newest.configuration.members() {
        let has_row = rows.iter().any(|row| row.replica == Some(replica));
        if !has_row && let Some(address) = advertised.get(&replica) {
            let response = Err("another replica now has its address".to_owned());
            displaced.push(Row::new(address.clone(), Some(replica), response));
        }
    }
    displaced
}

/// Surveys a service for a command that acts on it.
///
/// # Errors
/// Fails if no replica is reachable, one belongs to an unexpected service, or it is unclear which service is meant.
pub async fn survey_service(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    let mut rows = survey_patiently(service, probe_timeout(service)).await?;
    check_reachable(&rows, &service.endpoints())?;
    check_service_id(&rows, service.service_id)?;
    let services: BTreeSet<ServiceId> = rows.iter().filter_map(|row| row.status()?.service).collect();
    if services.len() > 1 && !agreement::is_byzantine(&rows) {
        let (endpoints, _) = resolve(service).await?;
        keep_one_service(&mut rows, &endpoints)?;
    }
    Ok(rows)
}

/// Treats a replica as unreachable unless it belongs to the service that most of the `endpoints` name, as the client
/// library does. A command could otherwise act on the leader of another service.
fn keep_one_service(rows: &mut [Row], endpoints: &[String]) -> Result<(), CliError> {
    let mut votes: BTreeMap<ServiceId, usize> = BTreeMap::new();
    let endpoint_rows = rows.iter().filter(|row| endpoints.contains(&row.address));
    for service in endpoint_rows.filter_map(|row| row.status()?.service) {
        *votes.entry(service).or_default() += 1;
    }
    let most = votes.values().copied().max();
    votes.retain(|_, count| Some(*count) == most);
    let winners: Vec<ServiceId> = votes.into_keys().collect();
    let [ours] = winners[..] else {
        let message = "the endpoints belong to different services; list the replicas of only one (`lockstep status` \
                       shows each replica's service)";
        return Err(CliError::Usage(message.to_owned()));
    };

    for row in rows {
        let Some(other) = row.status().and_then(|status| status.service) else { continue };
        if other != ours {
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
    let rows = survey(service, probe_timeout(service)).await?;
    let may_match = |row: &Row| row.status().is_none_or(|status| status.service == service.service_id);
    if rows.iter().any(may_match) { Ok(()) } else { check_service_id(&rows, service.service_id) }
}

/// Resolves the endpoints to addresses, and returns a failed row for each name that does not resolve. A name with a
/// single address is kept as it is.
pub async fn resolve(service: &ServiceOptions) -> Result<(Vec<String>, Vec<Row>), CliError> {
    let mut addresses = Vec::new();
    let mut rows = Vec::new();
    for endpoint in service.endpoints() {
        // Creating a client validates the endpoint, and opens no connection.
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
    let timeout = status_timeout(service);
    let mut rows = survey_patiently(service, timeout).await?;

    // The relay is a replica that belongs to a site, and if possible a ready one.
    let in_a_site = rows.iter().filter(|row| row.site.is_some());
    let Some(relay_row) = in_a_site.max_by_key(|row| row.status().map(|status| status.is_ready())) else {
        return Ok(rows);
    };
    let Ok(relay) = AdminClient::connect_by(&service.routes, &relay_row.address, None) else { return Ok(rows) };
    let relay = relay.with_timeout(timeout);
    let Some(newest) = membership(&rows) else { return Ok(rows) };
    let members = newest.configuration.clone();

    for row in rows.iter_mut().filter(|row| row.response.is_err()) {
        let Some(slot) = row.replica.and_then(|replica| members.slot_of(replica)) else { continue };
        match relay.relay_status(slot).await {
            Ok(report) => *row = row_of(row.address.clone(), report),
            // Without a route, the row's own error says nothing about the replica.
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
    rows.dedup_by(|row, previous| match (&row.response, &previous.response) {
        (Ok(status), Ok(previous_status)) => status.replica == previous_status.replica,
        _ => false,
    });
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Membership, SnapshotsStatus};
    use lockstep_types::Height;

    use super::*;
    use crate::fixtures::{genesis, row};

    #[test]
    fn timeouts_of_status_calls_follow_the_option() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            service: ServiceOptions,
        }
        let in_ms = |timeout: &str| {
            let Line { service } = clap::Parser::parse_from(["lockstep", "--timeout", timeout]);
            (status_timeout(&service).as_millis(), probe_timeout(&service).as_millis())
        };
        let expected = [(300, 100), (3_000, 1_000), (3_000, 1_000), (18_000, 6_000), (30_000, 10_000)];
        assert_eq!(["300ms", "5s", "10s", "1m", "1h"].map(in_ms), expected);
    }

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
