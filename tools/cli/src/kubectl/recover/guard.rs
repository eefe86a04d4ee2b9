//! Decides whether a recovery could start a second service beside a live one, or leave newer data behind.
//!
//! A site that is cut off sees the same as one that is the last survivor: no quorum, and silence. So each other site
//! must respond to the [`Survey`], or the user must declare it lost. For a recovery at site a, with three voters:
//!
//! | Site b | Site c | Result |
//! |---|---|---|
//! | ready | anything | refused: the service is live |
//! | silent | silent or empty | refused, unless `--lost` names each silent site |
//! | has data | empty or lost | refused: a and b are a quorum |
//! | empty or lost | empty or lost | recovered |
//!
//! With more voters, another site can have data without completing a quorum. It must then not be ahead.

use kube::ResourceExt;
use lockstep_api::resource::ReplicatedService;
use lockstep_backup::recover::VolumeReport;
use lockstep_types::FaultModel;

use super::survey::{Row, Survey, View};
use super::{fault_model, voters};

/// Returns the evidence that the service has a quorum, if there is any. `ready_pods` counts the local ones.
pub fn sign_of_life(service: &ReplicatedService, survey: &Survey, ready_pods: usize) -> Option<String> {
    let voters = voters(service).max(1);
    if ready_pods >= fault_model(service).quorum(voters) {
        return Some(format!("{ready_pods} of {voters} replicas are ready"));
    }

    // A replica is ready only while it is in contact with a leader.
    if let Some((site, _)) = survey.survivors().find(|(_, row)| row.ready) {
        return Some(format!("a replica at site {site} is ready"));
    }
    let local = || Some("a replica at this site is ready".to_owned());
    if survey.is_ready_here {
        return local();
    }

    // Pods and the status can be stale, so they count only where the survey has a gap. They outweigh `--lost`.
    let has_gap = survey.sites.values().any(|site| site.is_silent());
    if !has_gap {
        return None;
    }
    if ready_pods > 0 {
        return local();
    }
    let available = service.status.as_ref()?.condition("Available")?;
    (available.status == "True").then(|| "its operator last reported it as available".to_owned())
}

/// Returns the reason why a service without a [`sign_of_life`] must not be recovered from the volume `chosen`.
pub fn obstacle(
    service: &ReplicatedService,
    survey: &Survey,
    volumes: &[VolumeReport],
    chosen: &VolumeReport,
) -> Option<String> {
    unexplained_silence(service, survey)
        .or_else(|| dormant_quorum(service, survey, volumes, chosen))
        .or_else(|| newer_data(service, survey, chosen))
}

/// Objects to the sites that do not respond and are not declared lost.
fn unexplained_silence(service: &ReplicatedService, survey: &Survey) -> Option<String> {
    let silent = || survey.sites.iter().filter(|(_, site)| site.is_silent());
    let (unexplained, _) = silent().find(|(_, site)| !site.is_declared_lost)?;
    let names: Vec<&str> = silent().map(|(name, _)| name.as_str()).collect();
    Some(format!(
        "site {unexplained} does not respond, so service {} may be running without this site, or have newer data; \
         restore the connection or, only if the silent replicas will never run again, pass --lost {}",
        service.name_any(),
        names.join(",")
    ))
}

/// Objects if the replicas that run at other sites would have a quorum as soon as they reach the local ones.
fn dormant_quorum(
    service: &ReplicatedService,
    survey: &Survey,
    volumes: &[VolumeReport],
    chosen: &VolumeReport,
) -> Option<String> {
    // A Byzantine volume lists no voters unless it can prove them.
    let mut voters = chosen.voters.clone();
    if voters.is_empty() {
        let members = service.status.iter().flat_map(|status| &status.members);
        voters = members.filter(|member| !member.standby).map(|member| member.replica_id.clone()).collect();
    }
    let runs_elsewhere = |voter: &String| survey.survivors().any(|(_, row)| row.replica.as_ref() == Some(voter));
    let has_local_volume = |voter: &String| volumes.iter().any(|volume| volume.replica == *voter);
    if !voters.iter().any(runs_elsewhere) {
        return None;
    }

    let surviving = voters.iter().filter(|voter| runs_elsewhere(voter) || has_local_volume(voter)).count();
    if surviving < fault_model(service).quorum(voters.len()) {
        return None;
    }
    Some(format!(
        "{surviving} of the {} voters still have their data, which is a quorum; start and connect their sites, and \
         service {} continues; if it cannot, stop the other sites permanently, and name them in --lost",
        voters.len(),
        service.name_any()
    ))
}

/// Objects if a replica at another site has, or may have, a more advanced log than the volume `chosen`.
fn newer_data(service: &ReplicatedService, survey: &Survey, chosen: &VolumeReport) -> Option<String> {
    // Logs are ordered by the view of their last block, and then by height. A status has only the current view, which
    // is an upper bound of the former. A Byzantine log has only decided blocks, so its view does not matter.
    let has_views = fault_model(service) == FaultModel::Crash;
    let own_view = View { round: chosen.view_round, leader_slot: chosen.view_leader };
    let is_ahead = |row: &Row| row.head > chosen.height && (!has_views || row.view == own_view);
    let may_be_ahead = |row: &Row| row.is_head_unknown() || (has_views && row.view > own_view);
    let give_up = |site: &str| format!("to give up its data, stop that site permanently, and pass --lost {site}");

    let most_advanced = survey.survivors().filter(|(_, row)| is_ahead(row)).max_by_key(|(_, row)| row.head);
    if let Some((site, row)) = most_advanced {
        return Some(format!(
            "site {site} has newer data, up to height {} instead of {}; run the command at that site; {}",
            row.head,
            chosen.height,
            give_up(site)
        ));
    }
    let (site, _) = survey.survivors().find(|(_, row)| may_be_ahead(row))?;
    Some(format!(
        "site {site} may have newer data; run the command with --inspect there too, and recover where the view is \
         later, or else the height is greater; {}",
        give_up(site)
    ))
}
