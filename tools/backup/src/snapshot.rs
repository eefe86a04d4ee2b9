//! Has a service take a snapshot, and opens it on a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use lockstep_client::proof::{Ed25519, History, is_endorsed};
use lockstep_client::{AdminClient, AdminError, ReplicaStatus, Role, SnapshotReader};
use lockstep_engine::snapshot_files::manifest::{Manifest, PartialManifest};
use lockstep_types::{Digest, Height, ReplicaId};
use tokio::time::{Instant, sleep};

use crate::{BackupError, Service, Survey};

/// The time within which the replicas must write a snapshot and agree on it.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// What each GiB of the state adds to that. Scattered writes make a snapshot rewrite all of it.
const SECONDS_PER_GIB: u64 = 60;
/// The time for which all replicas may be unreachable meanwhile.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which the snapshot point is repeated if nothing has happened. A replica that restarts loses it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The time for which followers get to finish a snapshot that the leader could already serve.
const FOLLOWER_GRACE: Duration = Duration::from_secs(1);
/// The shortest and the longest time between two surveys.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Requests a snapshot point and waits until it or a later one is agreed. Returns its height.
pub(crate) async fn take(service: &impl Service, mut survey: Survey) -> Result<Height, BackupError> {
    let height = service.request_snapshot().await?;
    let began = Instant::now();
    let mut requested_at = began;
    let mut surveyed_at = began;
    let mut servable_since = None;
    // One faulty voter must not cause further snapshots, because they make the replicas drop blocks.
    let mut skipped = BTreeSet::new();
    loop {
        sleep((began.elapsed() / 4).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1)).await;
        let before = match service.survey().await {
            Ok(next) => {
                let next = next.require_genesis(&survey.genesis)?;
                std::mem::replace(&mut survey, next)
            }
            Err(error) if error.is_transient() && surveyed_at.elapsed() < OUTAGE_TIMEOUT => continue,
            Err(error) => return Err(error),
        };
        surveyed_at = Instant::now();
        skipped.extend(may_have_skipped(&before, &survey, height));

        if let Some(own_replicas) = &survey.own_replicas
            && own_replicas.iter().any(|(_, status)| status.snapshots.agreed >= Some(height))
        {
            return Ok(height);
        }
        let agreed = || survey.voters.iter().filter(|(_, status)| status.snapshots.agreed >= Some(height));
        if survey.own_replicas.is_none() && survey.is_enough(agreed().count()) {
            // The leader has the most other work, so the followers get a moment to become able to serve the snapshot.
            let followers = agreed().filter(|(_, status)| status.role != Role::Leader).count();
            let all_have_agreed = agreed().count() == survey.voters.len();
            let has_waited = servable_since.get_or_insert(surveyed_at).elapsed() >= FOLLOWER_GRACE;
            if survey.is_enough(followers) || all_have_agreed || has_waited {
                return Ok(height);
            }
        } else if is_overdue(&survey, began.elapsed()).await {
            return Err(not_agreed(&survey, height, began.elapsed()));
        } else if survey.is_enough(skipped.len()) || requested_at.elapsed() >= REPEAT_INTERVAL {
            requested_at = Instant::now();
            skipped.clear();
            if let Err(error) = service.request_snapshot().await {
                tracing::debug!(%error, "failed to repeat the snapshot point");
            }
        }
    }
}

/// Returns whether the replicas should have agreed on a snapshot after this time.
async fn is_overdue(survey: &Survey, waited: Duration) -> bool {
    let Some(excess) = waited.checked_sub(AGREEMENT_TIMEOUT) else { return false };
    let reports = join_all(survey.voters.iter().map(|(replica, _)| replica.status_report())).await;
    let mut sizes = Vec::from_iter(reports.into_iter().filter_map(|report| Some(report.ok()?.usage?.state_bytes)));
    sizes.sort_unstable();
    // The median ignores a voter that is faulty or has no state.
    let state_bytes = sizes.get(sizes.len() / 2).copied().unwrap_or(0);
    excess.as_secs() >= (state_bytes >> 30) * SECONDS_PER_GIB
}

/// Returns the voters that have just finished a snapshot below `height`. A replica skips a point
/// while it writes an earlier snapshot, and an idle service reaches no further one by itself.
fn may_have_skipped(before: &Survey, after: &Survey, height: Height) -> Vec<ReplicaId> {
    let has_finished = |(_, status): &&(AdminClient, ReplicaStatus)| {
        let earlier = before.voters.iter().find(|(_, earlier)| earlier.replica == status.replica);
        earlier.is_some_and(|(_, earlier)| earlier.snapshots.newest != status.snapshots.newest)
    };
    let finished = after.voters.iter().filter(has_finished).map(|(_, status)| status);
    finished.filter(|status| status.snapshots.newest < Some(height)).map(|status| status.replica).collect()
}

fn not_agreed(survey: &Survey, height: Height, waited: Duration) -> BackupError {
    let describe = |(replica, status): &(AdminClient, ReplicaStatus)| {
        Some(format!("; {}: {}", replica.address(), status.snapshots.trouble.as_ref()?))
    };
    let causes: String = survey.voters.iter().filter_map(describe).collect();
    BackupError::Unavailable(format!(
        "no quorum has the snapshot at height {height} after {}s{causes}",
        waited.as_secs()
    ))
}

/// Which of the acceptable snapshots to open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Newest,
    Oldest,
}

/// Opens an agreed snapshot at or above `height`, preferably on the replica with the fewest `failures`. In a Byzantine
/// service, f+1 voters must sign the same manifest. Counting responses would not do, because one faulty replica can
/// answer at several addresses.
pub(crate) async fn open(
    survey: &Survey,
    wanted: Wanted,
    height: Height,
    failures: &BTreeMap<String, u32>,
) -> Result<(Manifest, SnapshotReader), BackupError> {
    let mut voters: Vec<&AdminClient> = survey.sources().collect();
    voters.sort_by_key(|replica| failures.get(replica.address()));
    let mut errors = Vec::new();
    let needs_endorsements = survey.is_byzantine() && survey.own_replicas.is_none();
    let certified = if needs_endorsements { Some(certified_history(survey).await?.newest().clone()) } else { None };
    // Under load the newest snapshot changes quickly, so the voters that must match are asked at the same time.
    let group_size = if needs_endorsements { voters.len().max(1) } else { 1 };
    for group in voters.chunks(group_size) {
        let results = join_all(group.iter().map(|replica| open_on(replica, survey, wanted, height))).await;
        let mut opened = Vec::new();
        for result in results {
            match result {
                Ok(snapshot) => opened.push(snapshot),
                Err(error) => errors.push(error),
            }
        }

        let is_vouched = |reader: &SnapshotReader| {
            // In the crash model, the word of one replica suffices. So does that of the caller's own.
            let Some(members) = &certified else { return true };
            let digest = Digest::of(reader.manifest());
            let signatures = opened.iter().filter_map(|(_, reader)| reader.endorsement());
            is_endorsed(survey.genesis.service, &Ed25519::default(), members, digest, signatures)
        };
        let vouched = Vec::from_iter(opened.iter().map(|(_, reader)| is_vouched(reader)));
        for ((partial, mut reader), _) in opened.into_iter().zip(vouched).filter(|(_, is_vouched)| *is_vouched) {
            match read_sheets(partial, &mut reader).await {
                Ok(manifest) => return Ok((manifest, reader)),
                Err(error) => errors.push(error),
            }
        }
    }
    Err(survey.failure("the snapshot", &errors))
}

/// Returns the membership changes of a Byzantine service that certificates prove, whichever replica delivers them.
pub(crate) async fn certified_history(survey: &Survey) -> Result<History, BackupError> {
    let replicas: Vec<_> = survey.voters.iter().map(|(replica, _)| replica.clone()).collect();
    let mut epochs = survey.epochs.clone();
    epochs.update(&replicas).await.map_err(|fork| BackupError::Refused(fork.to_string()))?;
    Ok(epochs.history().clone())
}

async fn open_on(
    replica: &AdminClient,
    survey: &Survey,
    wanted: Wanted,
    height: Height,
) -> Result<(PartialManifest, SnapshotReader), AdminError> {
    let invalid = |reason: String| AdminError::Other { address: replica.address().to_owned(), reason };
    let reader = match wanted {
        Wanted::Newest => replica.read_snapshot(height).await?,
        Wanted::Oldest => replica.read_oldest_snapshot(height).await?,
    };
    let partial = PartialManifest::of_root(reader.manifest().clone()).map_err(|error| invalid(error.to_string()))?;
    let manifest = partial.head();
    let is_same_service = *reader.genesis() == survey.genesis && manifest.service == survey.genesis.service;
    if !is_same_service || manifest.block.height < height {
        return Err(invalid("it opened a snapshot of another service, or an older one".to_owned()));
    }
    Ok((partial, reader))
}

async fn read_sheets(mut partial: PartialManifest, reader: &mut SnapshotReader) -> Result<Manifest, AdminError> {
    while let Some(digest) = partial.next_sheet() {
        let sheet = reader.chunk(digest).await?;
        if let Err(error) = partial.add_sheet(sheet) {
            return Err(AdminError::Other { address: reader.address().to_owned(), reason: error.to_string() });
        }
    }
    Ok(partial.finish())
}
