//! `lockstep members add`, `promote` and `remove`.
//!
//! All three are idempotent, so an interrupted command can be run again.

use std::time::Duration;

use lockstep_client::{AdminClient, AdminError, MemberStatus, Membership, ReplicaStatus};
use lockstep_types::{Change, Epoch, Genesis, Height, Slot};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::{AddArgs, ChangeArgs};
use crate::CliError;
use crate::connect::leader::await_leader;
use crate::connect::options::ServiceOptions;
use crate::connect::survey;
use crate::output::{Output, progress};
use crate::view;
use crate::view::names::{self, Named};

/// The interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time after which a wait prints what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Adds the replica at an address as a member and waits until it has caught up.
///
/// If a different replica appears at the address in the meantime, the command starts over with that one. This happens
/// when the old process still responds while its replacement is starting.
pub(super) async fn add(service: &ServiceOptions, output: Output, args: AddArgs) -> Result<(), CliError> {
    let token = args.token.token()?;
    let deadline = Instant::now() + args.wait;
    let newcomer = service.admin(&args.address, Some(&token)).map_err(|error| CliError::Usage(error.to_string()))?;
    // A short timeout keeps a hung process from using up the time that its replacement needs.
    let newcomer = newcomer.with_timeout(survey::probe_timeout(service));
    loop {
        let Candidate { found, genesis, epoch } = candidate(service, &newcomer).await?;
        let add = Change::AddStandby { replica: found.replica };
        let (membership, slot) = change(service, &token, add, epoch, deadline).await?;
        // A replica with a genesis has already joined. If it is shutting down, a join request could reach its successor
        // at the same address and give that one the wrong slot.
        if found.genesis.is_none() {
            let joining = newcomer.clone().with_timeout(service.timeout);
            joining.join(&genesis, slot).await?;
        }

        let named = Named { slot, replica: found.replica, address: Some(args.address.clone()) };
        // The result is `None` if another replica has taken over the address.
        let joined = loop {
            match wait_until_caught_up(service, &newcomer, &named, &args, deadline).await? {
                WaitOutcome::Replaced => break None,
                WaitOutcome::CaughtUp if !args.voter => break Some(membership),
                WaitOutcome::CaughtUp => {}
            }
            match change(service, &token, Change::Promote { slot }, membership.configuration.epoch(), deadline).await {
                Ok((promoted, _)) => break Some(promoted),
                Err(error) => {
                    // Retry only if a new leader has not seen the standby catch up yet.
                    let is_seen_by_leader = caught_up(service, slot, Height::ZERO).await?.is_some();
                    if is_seen_by_leader || Instant::now() >= deadline {
                        return Err(error);
                    }
                }
            }
        };
        if let Some(membership) = joined {
            return print_result(output, &named, &membership, "");
        }
    }
}

/// A replica that is eligible to join.
struct Candidate {
    found: ReplicaStatus,
    /// The service's genesis.
    genesis: Genesis,
    /// The membership epoch against which eligibility was checked.
    epoch: Epoch,
}

/// Waits for an eligible replica at the address. A replica that was just given an empty directory may not be up yet,
/// and its predecessor may still be responding.
async fn candidate(service: &ServiceOptions, newcomer: &AdminClient) -> Result<Candidate, CliError> {
    let deadline = Instant::now() + service.timeout;
    loop {
        let refused = match newcomer.status().await {
            Ok(found) => {
                let rows = await_leader(service).await?;
                let (_, leader) = view::require_leader(&rows)?;
                let Some(genesis) = leader.genesis.clone() else {
                    return Err(CliError::failed("the leader did not report a genesis; try again"));
                };
                check_same_service(newcomer.address(), &found, &genesis)?;
                match reason_ineligible(newcomer.address(), &found, leader) {
                    None => return Ok(Candidate { found, genesis, epoch: membership_epoch(leader)? }),
                    Some(why) => CliError::Failed(why),
                }
            }
            Err(error) => {
                let refused = CliError::Failed(format!(
                    "{error}; start the replica first, with an empty data directory and the service's admin token"
                ));
                match error {
                    AdminError::Unreachable { .. } => refused,
                    AdminError::Refused { .. } | AdminError::Other { .. } => return Err(refused),
                }
            }
        };
        if Instant::now() >= deadline {
            return Err(refused);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Promotes a standby to a voter.
pub(super) async fn promote(service: &ServiceOptions, output: Output, args: ChangeArgs) -> Result<(), CliError> {
    let token = args.token.token()?;
    let deadline = Instant::now() + service.timeout;
    let rows = await_leader(service).await?;
    let (_, status) = view::require_leader(&rows)?;
    let members = names::members(status, &rows);
    let named = names::find("member", &args.replica, &members)?;
    let promote = Change::Promote { slot: named.slot };
    let (membership, _) = change(service, &token, promote, membership_epoch(status)?, deadline).await?;
    print_result(output, named, &membership, "")
}

/// Removes a member. If it is the leader, it transfers leadership first.
pub(super) async fn remove(service: &ServiceOptions, output: Output, args: ChangeArgs) -> Result<(), CliError> {
    let token = args.token.token()?;
    let deadline = Instant::now() + service.timeout;
    let rows = await_leader(service).await?;
    let (row, status) = view::require_leader(&rows)?;
    let mut known = names::members(status, &rows);
    // Include removed members, so that repeating the command succeeds.
    let removed = status.membership.iter().flat_map(|membership| membership.configuration.removed());
    known.extend(removed.map(|(slot, replica)| names::named(*slot, *replica, &rows)));
    let named = names::find("member", &args.replica, &known)?;

    let is_leader = named.replica == status.replica;
    if is_leader && names::voters(status, &rows).len() > 1 {
        check_quorum_without(status, named.slot)?;
        let leader = service.admin(&row.address, Some(&token)).map_err(CliError::failed)?;
        if let Err(error) = leader.with_timeout(service.timeout).hand_over(None).await {
            eprintln!(
                "lockstep: failed to transfer leadership from {} before removing it: {}",
                named.slot,
                survey::error_message(error)
            );
        }
    }

    let remove = Change::Remove { slot: named.slot };
    let (membership, _) = change(service, &token, remove, membership_epoch(status)?, deadline).await?;
    let advice = removal_advice(named, &names::members(status, &rows));
    print_result(output, named, &membership, &format!("; {}; {advice}", describe_tolerance(&membership)))
}

/// Says what to do with a removed replica. Its replacement may already run at the same address and in the same
/// directory.
pub(super) fn removal_advice(removed: &Named, members: &[Named]) -> String {
    let shares_address = |member: &&Named| member.address.is_some() && member.address == removed.address;
    match members.iter().filter(shares_address).find(|member| member.slot != removed.slot) {
        Some(successor) => format!("{} now uses this address, so keep its data", successor.slot),
        None => "you can now stop the replica and delete its data".to_owned(),
    }
}

/// Checks that removing the leader leaves a quorum of caught-up voters. The check precedes the leadership transfer, so
/// that a rejected removal does not change the leader.
fn check_quorum_without(leader: &ReplicaStatus, slot: Slot) -> Result<(), CliError> {
    let Some(membership) = &leader.membership else { return Ok(()) };
    let Ok(next) = membership.configuration.apply(&Change::Remove { slot }) else { return Ok(()) };
    let remains = |member: &&MemberStatus| is_caught_up(member, Height::ZERO) && next.voter(member.slot).is_some();
    let remaining = leader.members.iter().filter(remains).count();
    let needed = next.quorum();
    if remaining >= needed {
        return Ok(());
    }
    let noun = if remaining == 1 { "caught-up voter" } else { "caught-up voters" };
    Err(CliError::Failed(format!(
        "cannot remove leader {slot}: only {remaining} {noun} would remain, but a quorum is {needed}; restore the \
         other voters, or add and promote a new replica first (see `lockstep members list`)"
    )))
}

/// Describes how many failures the voters tolerate.
pub(super) fn describe_tolerance(membership: &Membership) -> String {
    let voters = membership.configuration.voters().len();
    let verb = if voters == 1 { "voter tolerates" } else { "voters tolerate" };
    match membership.configuration.tolerated() {
        0 => format!("{voters} {verb} no failures"),
        1 => format!("{voters} {verb} one failure"),
        several => format!("{voters} {verb} {several} failures"),
    }
}

/// Checks that the replica does not belong to a different service.
fn check_same_service(address: &str, found: &ReplicaStatus, genesis: &Genesis) -> Result<(), CliError> {
    match found.service {
        Some(service) if service != genesis.service => Err(CliError::Failed(format!(
            "replica {} at {address} belongs to service {service}, not {}; restart it with an empty data directory so \
             that it can join",
            found.replica, genesis.service
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns the reason if the replica is retired or removed. The caller retries, because a new replica may soon take
/// over the address.
fn reason_ineligible(address: &str, found: &ReplicaStatus, leader: &ReplicaStatus) -> Option<String> {
    let mut removed = leader.membership.iter().flat_map(|membership| membership.configuration.removed());
    let removal = removed.find(|(_, replica)| **replica == found.replica);
    let why = match (&found.retired, removal) {
        (Some(_), _) => "has retired".to_owned(),
        (None, Some((slot, _))) => format!("was removed as {slot} and cannot rejoin"),
        (None, None) => return None,
    };
    Some(format!(
        "replica {} at {address} {why}; restart it with an empty data directory so that it joins as a new replica",
        found.replica
    ))
}

/// Returns the leader's membership epoch, on which the requested change is based.
fn membership_epoch(leader: &ReplicaStatus) -> Result<Epoch, CliError> {
    let known = leader.membership.as_ref().map(|membership| membership.configuration.epoch());
    known.ok_or_else(|| CliError::failed("the leader did not report its membership; try again"))
}

/// Sends a membership change to the leader. Retries until the change is settled, it is refused, or the deadline passes.
async fn change(
    service: &ServiceOptions,
    token: &str,
    change: Change,
    epoch: Epoch,
    deadline: Instant,
) -> Result<(Membership, Slot), CliError> {
    let rows = survey::survey_service(service).await?;
    let admin = service.service_admin(&rows, || Ok(token.to_owned()))?;
    let remaining = deadline.saturating_duration_since(Instant::now());
    Ok(admin.with_timeout(remaining).change_members(change, epoch).await?)
}

/// Returns the leader's status entry for a member, if the member has caught up to `head`.
async fn caught_up(service: &ServiceOptions, slot: Slot, head: Height) -> Result<Option<MemberStatus>, CliError> {
    let (_, member) = member_progress(service, slot).await?;
    Ok(member.filter(|member| is_caught_up(member, head)))
}

fn is_caught_up(member: &MemberStatus, head: Height) -> bool {
    member.connected && member.acknowledged > Height::ZERO && member.acknowledged >= head
}

/// Returns the leader's head and its status entry for a member, or zero and `None` if there is no leader.
async fn member_progress(service: &ServiceOptions, slot: Slot) -> Result<(Height, Option<MemberStatus>), CliError> {
    let rows = survey::survey(service, survey::probe_timeout(service)).await?;
    let Some((_, status)) = view::leader(&rows) else { return Ok((Height::ZERO, None)) };
    Ok((status.head, status.members.iter().find(|member| member.slot == slot).cloned()))
}

/// The result of waiting for a standby.
enum WaitOutcome {
    /// The standby acknowledged the head that the leader had when the wait began.
    CaughtUp,
    /// A different replica now responds at the address.
    Replaced,
}

/// Waits until a standby has caught up or has been replaced at its address.
async fn wait_until_caught_up(
    service: &ServiceOptions,
    newcomer: &AdminClient,
    Named { slot, replica, .. }: &Named,
    args: &AddArgs,
    deadline: Instant,
) -> Result<WaitOutcome, CliError> {
    let slot = *slot;
    let started = Instant::now();
    let (mut head, mut member) = member_progress(service, slot).await?;
    let bar = progress::bar(format!("blocks that standby {slot} has"), head.get());
    let mut printed = false;
    loop {
        bar.set_length(head.get());
        bar.set_position(member.as_ref().map_or(0, |member| member.acknowledged.get()));
        if newcomer.status().await.is_ok_and(|status| status.replica != *replica) {
            return Ok(WaitOutcome::Replaced);
        }
        if member.as_ref().is_some_and(|member| is_caught_up(member, head)) {
            return Ok(WaitOutcome::CaughtUp);
        }

        let now = Instant::now();
        let state = || describe_progress(slot, member.as_ref(), head);
        if now >= deadline {
            return Err(CliError::Failed(format!(
                "standby {slot} at {} did not catch up within {:?}: {}; it continues in the background, so run the \
                 command again or check `lockstep members list`",
                args.address,
                args.wait,
                state()
            )));
        }
        if !printed && now - started >= NOTICE_DELAY {
            printed = true;
            bar.suspend(|| eprintln!("lockstep: waiting for standby {slot} to catch up: {}", state()));
        }

        sleep_until(deadline.min(now + POLL_INTERVAL)).await;
        let (now_head, now_member) = member_progress(service, slot).await?;
        // If there was no leader at first, use the first head that a leader reports.
        if head == Height::ZERO {
            head = now_head;
        }
        member = now_member;
    }
}

/// Describes a standby's progress.
fn describe_progress(slot: Slot, member: Option<&MemberStatus>, head: Height) -> String {
    match member {
        None => "there is no leader, or the leader does not know the standby yet".to_owned(),
        Some(member) if member.connected => format!("it has acknowledged height {} of {head}", member.acknowledged),
        Some(_) => format!(
            "{slot} is not connected to the leader; start it with --peers that include the leader, and with \
             --advertise-peer, and check that the two can reach each other's peer ports"
        ),
    }
}

/// Prints the replica's membership after the change. `suffix` is appended to the text output.
pub(super) fn print_result(output: Output, named: &Named, now: &Membership, suffix: &str) -> Result<(), CliError> {
    let configuration = &now.configuration;
    let role = if configuration.voter(named.slot).is_some() {
        "voter"
    } else if configuration.is_removed(named.slot) {
        "removed"
    } else {
        "standby"
    };
    let article = if role == "removed" { "" } else { "a " };
    let epoch = configuration.epoch().get();
    let voters = configuration.voters().len();
    let noun = if voters == 1 { "voter" } else { "voters" };
    let text = format!("{} is {article}{role}: epoch {epoch}, {voters} {noun}{suffix}", named.names());
    let value = json!({
        "slot": named.slot.get(),
        "replica": named.replica.to_string(),
        "address": named.address,
        "member": role,
        "epoch": epoch,
        "settled": now.settled,
        "voters": configuration.voters().keys().map(|slot| slot.get()).collect::<Vec<_>>(),
    });
    output.print(text.as_bytes(), &value)
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Role, SnapshotsStatus};
    use lockstep_types::{ReplicaId, ServiceId};

    use super::*;
    use crate::fixtures::{genesis, row};

    #[test]
    fn removal_does_not_advise_deleting_the_replacement() {
        let member = |slot: u8, address: Option<&str>| Named {
            slot: Slot::new(slot.into()),
            replica: ReplicaId::from_bytes([slot; 16]),
            address: address.map(str::to_owned),
        };
        let members =
            [member(1, None), member(2, Some("b:7400")), member(3, Some("c:7400")), member(4, Some("c:7400"))];
        assert_eq!(removal_advice(&members[2], &members), "r4 now uses this address, so keep its data");
        assert!(removal_advice(&members[1], &members).ends_with("delete its data"));
        assert!(removal_advice(&member(5, None), &members).ends_with("delete its data"));
    }

    #[test]
    fn replica_of_another_service_is_rejected() {
        let genesis = genesis();
        let blank = row(4, SnapshotsStatus::default()).response.expect("a reachable replica");
        let of = |service: u8| ReplicaStatus { service: Some(ServiceId::from_bytes([service; 16])), ..blank.clone() };
        assert!(
            check_same_service("host-4:7400", &blank, &genesis).is_ok()
                && check_same_service("host-4:7400", &of(9), &genesis).is_ok()
        );
        let refused = check_same_service("host-4:7400", &of(8), &genesis).expect_err("another service");
        let (id, other, own) = ("04".repeat(16), "08".repeat(16), "09".repeat(16));
        assert_eq!(
            refused.to_string(),
            format!(
                "replica {id} at host-4:7400 belongs to service {other}, not {own}; restart it with an empty data \
                 directory so that it can join"
            )
        );
    }

    #[test]
    fn retired_or_removed_replica_cannot_join() {
        let found = |slot| row(slot, SnapshotsStatus::default()).response.expect("a reachable replica");
        let mut leader = leader_connected_to(&[1, 2, 3]);
        if let Some(membership) = &mut leader.membership {
            membership.configuration =
                membership.configuration.apply(&Change::Remove { slot: Slot::new(3) }).expect("a voter");
        }
        let why = |found: &ReplicaStatus| reason_ineligible("host:7400", found, &leader);
        assert_eq!((why(&found(2)), why(&found(4))), (None, None));
        let retired = ReplicaStatus { retired: Some("rolled back".to_owned()), ..found(2) };
        let advice = "; restart it with an empty data directory so that it joins as a new replica";
        let (two, three) = ("02".repeat(16), "03".repeat(16));
        assert_eq!(why(&retired), Some(format!("replica {two} at host:7400 has retired{advice}")));
        let removed = format!("replica {three} at host:7400 was removed as r3 and cannot rejoin{advice}");
        assert_eq!(why(&found(3)), Some(removed));
    }

    /// Returns the status of leader r1 of three voters, connected to the given slots.
    fn leader_connected_to(connected: &[u32]) -> ReplicaStatus {
        let id = |slot: u32| ReplicaId::from_bytes([slot as u8; 16]);
        let genesis = genesis();
        let members = (1..=3)
            .map(|slot| MemberStatus {
                replica: id(slot),
                slot: Slot::new(slot),
                acknowledged: Height::new(20),
                connected: connected.contains(&slot),
                votes: true,
            })
            .collect();
        let membership = Membership { configuration: genesis.configuration(), height: Height::ZERO, settled: true };
        let status = row(1, SnapshotsStatus::default()).response.expect("a reachable replica");
        ReplicaStatus { role: Role::Leader, members, membership: Some(membership), ..status }
    }

    #[test]
    fn leader_removal_without_quorum_is_rejected() {
        check_quorum_without(&leader_connected_to(&[1, 2, 3]), Slot::new(1)).expect("two of two voters remain");
        let refused =
            check_quorum_without(&leader_connected_to(&[1, 3]), Slot::new(1)).expect_err("one of two voters remains");
        assert_eq!(
            refused.to_string(),
            "cannot remove leader r1: only 1 caught-up voter would remain, but a quorum is 2; restore the other \
             voters, or add and promote a new replica first (see `lockstep members list`)"
        );
    }

    #[test]
    fn removal_reports_fault_tolerance() {
        let three = leader_connected_to(&[]).membership.expect("a membership");
        assert_eq!(describe_tolerance(&three), "3 voters tolerate one failure");
        let without = |slot, membership: &Membership| {
            let configuration =
                membership.configuration.apply(&Change::Remove { slot: Slot::new(slot) }).expect("a voter");
            Membership { configuration, ..membership.clone() }
        };
        let two = without(3, &three);
        assert_eq!(describe_tolerance(&two), "2 voters tolerate no failures");
        assert_eq!(describe_tolerance(&without(2, &two)), "1 voter tolerates no failures");
    }

    #[test]
    fn standby_progress_is_described() {
        let slot = Slot::new(4);
        let head = Height::new(20);
        let member = |acknowledged, connected| MemberStatus {
            replica: ReplicaId::from_bytes([4; 16]),
            slot,
            acknowledged: Height::new(acknowledged),
            connected,
            votes: false,
        };
        let at = |acknowledged, connected| describe_progress(slot, Some(&member(acknowledged, connected)), head);
        assert_eq!(at(7, true), "it has acknowledged height 7 of 20");
        assert!(at(7, false).starts_with("r4 is not connected to the leader; start it with --peers"));
        assert_eq!(
            describe_progress(slot, None, head),
            "there is no leader, or the leader does not know the standby yet"
        );
        assert!(!is_caught_up(&member(19, true), head) && !is_caught_up(&member(20, false), head));
        assert!(is_caught_up(&member(20, true), head) && !is_caught_up(&member(0, true), Height::ZERO));
    }
}
