//! What an inspection finds in a data directory. The field names are part of the JSON output and must not change.

use jiff::Timestamp;
use lockstep_engine::salvage::Salvage;
use lockstep_types::{Configuration, Digest, FaultModel, Genesis, SnapshotRef};
use lockstep_wal::Disk;
use serde::{Deserialize, Serialize};

/// The newest snapshots that a report lists.
const SNAPSHOTS_LISTED: usize = 3;

/// The output of `lockstep recover --inspect`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Inspection {
    /// One report for each directory.
    pub volumes: Vec<VolumeReport>,
}

/// The description of one data directory. If it has an `error`, all other fields but the path are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct VolumeReport {
    /// The directory. A caller may replace it with any name that the user knows, such as that of a claim.
    pub path: String,
    /// The service's id.
    pub service: String,
    /// The start of the digest of the service's genesis.
    pub genesis: String,
    /// The replica's id.
    pub replica: String,
    /// The name of the state machine.
    pub machine: String,
    /// `Crash` or `Byzantine`.
    pub fault_model: String,
    /// The epoch of the newest members.
    pub epoch: u64,
    /// The ids of the newest voters. Empty if the service is Byzantine and no certificates prove them.
    pub voters: Vec<String>,
    /// The voters before the last membership change, if that change may not be committed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub previous_voters: Vec<String>,
    /// The round of the last block's view.
    pub view_round: u64,
    /// The slot of that view's leader.
    pub view_leader: u32,
    /// The height of the last block.
    pub height: u64,
    /// The hash of the last block.
    pub block: String,
    /// The timestamp of the last block, in RFC 3339.
    pub time: String,
    /// The snapshot on which the state rests, as `HEIGHT:DIGEST`. Absent if the log is replayed from its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// In the Byzantine model, the newest snapshots of which the directory has a manifest.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
    /// Why the directory may lack writes that its replica acknowledged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Why the directory is unusable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl VolumeReport {
    /// Returns the report of a volume that cannot be used.
    pub fn unusable(path: String, error: String) -> Self {
        VolumeReport { path, error: Some(error), ..VolumeReport::default() }
    }

    pub(super) fn of(path: String, salvage: &Salvage<impl Disk>) -> Self {
        let genesis = &salvage.genesis;
        let head = salvage.head();
        let is_byzantine = genesis.fault_model == FaultModel::Byzantine;
        let name = |snapshot: &SnapshotRef| format!("{}:{}", snapshot.block.height, short(snapshot.manifest));
        let listed_max = if is_byzantine { SNAPSHOTS_LISTED } else { 0 };
        let listed = salvage.snapshots.iter().rev().take(listed_max);
        let caveats: Vec<String> = salvage.caveats.iter().map(ToString::to_string).collect();
        let millis = i64::try_from(salvage.log_time().as_millis()).ok();
        let time = millis.and_then(|millis| Timestamp::from_millisecond(millis).ok());
        let previous_voters = match salvage.previous_configuration() {
            Some(previous) if !is_byzantine => voter_ids(previous),
            _ => Vec::new(),
        };
        VolumeReport {
            path,
            service: genesis.service.to_string(),
            genesis: genesis_id(genesis),
            replica: salvage.replica.to_string(),
            machine: genesis.machine.clone(),
            fault_model: if is_byzantine { "Byzantine" } else { "Crash" }.to_owned(),
            epoch: salvage.configuration().epoch().get(),
            voters: if salvage.has_proven_members { voter_ids(salvage.configuration()) } else { Vec::new() },
            previous_voters,
            view_round: head.view.round,
            view_leader: head.view.leader.get(),
            height: head.height.get(),
            block: head.hash.to_hex(),
            time: time.unwrap_or(Timestamp::MAX).to_string(),
            snapshot: salvage.start().as_ref().map(name),
            snapshots: listed.map(name).collect(),
            warning: (!caveats.is_empty()).then(|| caveats.join("; ")),
            error: None,
        }
    }

    pub(super) fn is_byzantine(&self) -> bool {
        self.fault_model == "Byzantine"
    }
}

pub(super) fn genesis_id(genesis: &Genesis) -> String {
    short(Digest::of(&genesis.encode()))
}

pub(super) fn voter_ids(members: &Configuration) -> Vec<String> {
    members.voters().values().map(ToString::to_string).collect()
}

/// Returns 160 bits of a digest, which keeps a report within the size of a pod's termination message.
fn short(digest: Digest) -> String {
    digest.to_hex()[..40].to_owned()
}
