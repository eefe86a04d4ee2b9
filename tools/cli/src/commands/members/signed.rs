//! `lockstep members add`, `promote`, `remove` and `replace` in the Byzantine model.
//!
//! The replicas make any valid change that the admin has signed. This module therefore signs one only after f+1 voters
//! have reported that a quorum of the resulting voters is connected and has caught up. All commands can be repeated.

use std::time::Duration;

use lockstep_client::proof::Request;
use lockstep_client::{AdminClient, Membership, NotReadyCode, ReplicaStatus, SignedAdmin};
use lockstep_types::{Change, ChangeError, Configuration, Epoch, Genesis, Height, ReplicaId, Slot};
use tokio::time::{Instant, sleep};

use super::change::{describe_tolerance, print_result, removal_advice};
use super::{AddArgs, ReplaceArgs};
use crate::CliError;
use crate::connect::options::ServiceOptions;
use crate::connect::survey;
use crate::output::{Output, progress};
use crate::view::names::{self, Named};
use crate::view::{Row, agreement};

/// The interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Changes the members of one service.
pub(super) struct Changer<'a> {
    pub service: &'a ServiceOptions,
    pub genesis: &'a Genesis,
    pub admin: SignedAdmin,
    pub output: Output,
}

impl Changer<'_> {
    pub async fn add(&self, args: &AddArgs) -> Result<(), CliError> {
        let deadline = Instant::now() + args.wait;
        let (named, mut membership) = self.join(&args.address, &args.token.token()?, None, deadline).await?;
        if args.voter {
            membership = self.change(Change::Promote { slot: named.slot }, deadline).await?;
        }
        print_result(self.output, &named, &membership, "")
    }

    pub async fn promote(&self, name: &str) -> Result<(), CliError> {
        let (named, _) = self.find(name).await?;
        let membership = self.change(Change::Promote { slot: named.slot }, self.deadline()).await?;
        print_result(self.output, &named, &membership, "")
    }

    pub async fn remove(&self, name: &str) -> Result<(), CliError> {
        let (named, members) = self.find(name).await?;
        let membership = self.change(Change::Remove { slot: named.slot }, self.deadline()).await?;
        let suffix = format!("; {}; {}", describe_tolerance(&membership), removal_advice(&named, &members));
        print_result(self.output, &named, &membership, &suffix)
    }

    pub async fn replace(&self, args: &ReplaceArgs) -> Result<(), CliError> {
        let deadline = Instant::now() + args.wait;
        let (old, _) = self.find(&args.replica).await?;
        let (new, joined) = self.join(&args.with, &args.token.token()?, Some(&old), deadline).await?;

        let removal = Change::Remove { slot: old.slot };
        match joined.configuration.heir(&removal) {
            // Under a council, the removal of one of four voters itself gives the vote to the newest standby.
            Some(heir) if self.admin.has_council().await.map_err(CliError::failed)? => {
                if heir != new.slot {
                    return Err(CliError::Failed(format!(
                        "the newer standby {heir} would take the vote of {}; remove that standby first",
                        old.slot
                    )));
                }
            }
            _ => {
                let promoted = self.change(Change::Promote { slot: new.slot }, deadline).await;
                // If the command is being proposed, the promotion has gone into the draft and has failed. The removal
                // is added before that error ends the command, so that one proposal makes both changes.
                if let Some(draft) = self.service.draft()
                    && !draft.requests().is_empty()
                {
                    let epoch = Epoch::new(joined.configuration.epoch().get() + 1);
                    draft.add(Request::ChangeMembers { change: removal, epoch }.encode());
                }
                promoted?;
            }
        }
        let membership = self.change(removal, deadline).await?;
        print_result(self.output, &new, &membership, &format!("; it has replaced {}", old.slot))
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.service.timeout
    }

    async fn survey(&self) -> Result<(Vec<Row>, Membership), CliError> {
        let rows = survey::survey_service(self.service).await?;
        let membership = agreement::require_membership(&rows)?.clone();
        Ok((rows, membership))
    }

    /// Finds a present or former member. Also returns the present ones.
    async fn find(&self, name: &str) -> Result<(Named, Vec<Named>), CliError> {
        let (rows, Membership { configuration, .. }) = self.survey().await?;
        let members: Vec<Named> = configuration.members().map(|(slot, id)| names::named(slot, id, &rows)).collect();
        let removed = configuration.removed().iter().map(|(slot, id)| names::named(*slot, *id, &rows));
        let known: Vec<Named> = members.iter().cloned().chain(removed).collect();
        Ok((names::find("member", name, &known)?.clone(), members))
    }

    /// Makes the replica at `address` a standby unless it is a member, and waits until it has caught up.
    async fn join(
        &self,
        address: &str,
        token: &str,
        replaced: Option<&Named>,
        deadline: Instant,
    ) -> Result<(Named, Membership), CliError> {
        let newcomer = self.service.admin(address, Some(token)).map_err(|error| CliError::Usage(error.to_string()))?;
        let found = self.candidate(&newcomer, replaced).await?;
        let membership = self.change(Change::AddStandby { replica: found.replica }, deadline).await?;
        let slot = membership.configuration.slot_of(found.replica).expect("the configuration holds the change");
        if found.genesis.is_none() {
            newcomer.with_timeout(self.service.timeout).join(self.genesis, slot).await.map_err(CliError::failed)?;
        }

        let _spinner = progress::spinner(format!("waiting for {slot} to catch up"));
        let head = agreement::head(&self.survey().await?.0).unwrap_or_default();
        retry(deadline, async || {
            let (rows, _) = self.survey().await?;
            if caught_up(&rows, head).contains(&slot) {
                return Ok(());
            }
            Err(CliError::Failed(format!(
                "standby {slot} at {address} has not caught up to height {head}; it continues in the background, so \
                 run the command again or check `lockstep members list`"
            )))
        })
        .await?;
        Ok((Named { slot, replica: found.replica, address: Some(address.to_owned()) }, membership))
    }

    /// Waits for an eligible replica at the address, at which its predecessor may still respond.
    async fn candidate(&self, newcomer: &AdminClient, replaced: Option<&Named>) -> Result<ReplicaStatus, CliError> {
        let newcomer = newcomer.clone().with_timeout(survey::probe_timeout(self.service));
        let advice = "start a replica there with --fault-model byzantine and an empty data directory";
        retry(self.deadline(), async || {
            let report =
                newcomer.status_report().await.map_err(|error| CliError::Failed(format!("{error}; {advice}")))?;
            let found = report.status;
            let (_, membership) = self.survey().await?;
            let cause = if report.byzantine.is_none() {
                Some("was started for the crash model")
            } else if found.service.is_some_and(|service| service != self.genesis.service) {
                Some("belongs to another service")
            } else if found.retired.is_some() {
                Some("has retired")
            } else {
                self.ineligibility(found.replica, &membership.configuration, replaced)
            };
            match cause {
                Some(cause) => {
                    Err(CliError::Failed(format!("the replica at {} {cause}; {advice}", newcomer.address())))
                }
                None => Ok(found),
            }
        })
        .await
    }

    /// Says why the membership rules out that `replica` joins. `old` is the member that it should replace, if any.
    fn ineligibility(&self, replica: ReplicaId, members: &Configuration, old: Option<&Named>) -> Option<&'static str> {
        if members.removed().values().any(|removed| *removed == replica) {
            return Some("was removed and cannot rejoin");
        }
        let old = old?;
        let slot = members.slot_of(replica)?;
        // A later member may be the successor from an interrupted replacement.
        let may_be_successor = slot > old.slot && !self.genesis.voters.contains(&replica);
        if may_be_successor { None } else { Some("is a member already") }
    }

    /// Makes a change once it is safe, and returns the membership that f+1 voters then report.
    async fn change(&self, change: Change, deadline: Instant) -> Result<Membership, CliError> {
        let (rows, membership) = self.survey().await?;
        if membership.configuration.holds(&change) {
            return Ok(membership);
        }
        // Consensus accepts a removal that needs an heir only from a council.
        let heir = membership.configuration.heir(&change);
        if heir.is_some() && !self.admin.has_council().await.map_err(CliError::failed)? {
            return Err(CliError::failed(ChangeError::TooFewVoters));
        }
        let next = membership.configuration.apply(&change).map_err(CliError::failed)?;

        // The reports of a member's progress trail the head under load, so the goal stays fixed.
        let head = agreement::head(&rows).unwrap_or_default();
        retry(deadline, async || {
            let (rows, _) = self.survey().await?;
            check_safe(change, heir, &next, &caught_up(&rows, head))
        })
        .await?;

        // The signature covers the epoch, so the change fails if another one came first.
        self.admin.change_members(change, membership.configuration.epoch()).await.map_err(CliError::failed)?;
        retry(self.deadline(), async || {
            let (_, membership) = self.survey().await?;
            if !membership.configuration.holds(&change) {
                return Err(CliError::failed("the change is committed, but too few replicas report it yet"));
            }
            Ok(membership)
        })
        .await
    }
}

/// Returns the members that f+1 voters have seen at `head`, except those that doubt their own state.
fn caught_up(rows: &[Row], head: Height) -> Vec<Slot> {
    let members = rows.iter().filter_map(Row::status).map(|status| &status.members).find(|list| !list.is_empty());
    let members = members.into_iter().flatten();
    let is_diverged = |replica: ReplicaId| {
        rows.iter().any(|row| row.replica == Some(replica) && row.not_ready_code == Some(NotReadyCode::Diverged))
    };
    let current = members.filter(|member| member.connected && member.acknowledged >= head);
    current.filter(|member| !is_diverged(member.replica)).map(|member| member.slot).collect()
}

/// Checks that the service can go on with the configuration `next`, in which the `heir` of a removed voter votes.
fn check_safe(change: Change, heir: Option<Slot>, next: &Configuration, caught_up: &[Slot]) -> Result<(), CliError> {
    let voters = caught_up.iter().filter(|slot| next.voter(**slot).is_some()).count();
    let cause = if let Change::Promote { slot } = change
        && !caught_up.contains(&slot)
    {
        "it is not connected or has not caught up".to_owned()
    } else if let Some(heir) = heir
        && !caught_up.contains(&heir)
    {
        format!("the standby {heir} would take its vote, but is not connected or has not caught up")
    } else if voters < next.quorum() {
        format!("only {voters} voters would be connected and caught up, but a quorum is {}", next.quorum())
    } else {
        return Ok(());
    };
    Err(CliError::Failed(format!("cannot {change}: {cause}; nothing was signed; see `lockstep members list`")))
}

/// Repeats an attempt until it succeeds. After the deadline, returns its last error.
async fn retry<T>(deadline: Instant, attempt: impl AsyncFn() -> Result<T, CliError>) -> Result<T, CliError> {
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::id;
    use crate::view::agreement::tests::with_liar;

    #[test]
    fn change_needs_a_caught_up_quorum_of_the_next_voters() {
        let four = agreement::require_membership(&with_liar(|_| {})).expect("all agree").configuration.clone();
        let apply = |before: &Configuration, change| before.apply(&change).expect("a valid change");
        let (promote, remove) = (Change::Promote { slot: Slot::new(5) }, Change::Remove { slot: Slot::new(1) });
        let five = apply(&apply(&four, Change::AddStandby { replica: id(5) }), promote);
        let check = |change, next: &Configuration, slots: &[u32]| {
            let slots: Vec<Slot> = slots.iter().copied().map(Slot::new).collect();
            check_safe(change, None, next, &slots).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(check(promote, &five, &[1, 2, 3, 5]), "");
        assert!(check(promote, &five, &[1, 2, 3, 4]).contains("cannot promote r5: it is not connected"));
        assert!(check(promote, &five, &[1, 2, 5]).contains("only 3 voters would be connected"));
        assert!(check(remove, &apply(&five, remove), &[1, 2, 3]).contains("only 2 voters"));

        let succeeded = apply(&apply(&four, Change::AddStandby { replica: id(5) }), remove);
        let check = |slots: [u32; 3]| check_safe(remove, Some(Slot::new(5)), &succeeded, &slots.map(Slot::new));
        assert!(check([2, 3, 5]).is_ok());
        assert!(check([2, 3, 4]).is_err_and(|error| error.to_string().contains("r5 would take its vote")));
    }

    #[test]
    fn member_that_doubts_its_state_is_not_caught_up() {
        let mut rows = with_liar(|_| {});
        let before = caught_up(&rows, Height::ZERO);
        rows[1].not_ready_code = Some(NotReadyCode::Diverged);
        let doubting = rows[1].status().and_then(|status| status.slot).expect("a member");
        assert!(before.contains(&doubting));
        assert_eq!(caught_up(&rows, Height::ZERO), Vec::from_iter(before.into_iter().filter(|slot| *slot != doubting)));
    }

    #[test]
    fn one_voter_cannot_vouch_for_a_member() {
        let rows = with_liar(|status| status.members[3].acknowledged = Height::new(40));
        assert_eq!((caught_up(&rows, Height::new(30)).len(), caught_up(&rows, Height::new(31)).len()), (4, 0));
    }
}
