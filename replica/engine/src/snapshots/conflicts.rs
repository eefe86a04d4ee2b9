//! Finds the snapshots that differ between replicas. Equal states have equal snapshots, so one state is wrong.

use std::collections::BTreeSet;

use lockstep_types::{Height, Slot, SnapshotRef};

use super::Snapshots;
use crate::consensus::ConsensusView;
use crate::snapshot_files::manifest::Manifest;

fn conflicts(one: SnapshotRef, other: SnapshotRef) -> bool {
    one.block.height == other.block.height && one.manifest != other.manifest
}

impl Snapshots {
    /// Finds the newest local snapshot that a correct voter contradicts, unless a quorum confirms it or a later one.
    /// Returns its manifest and one of the voters that differ. The `ignored` voters do not count.
    pub fn contested(&self, ignored: &BTreeSet<Slot>, consensus: &impl ConsensusView) -> Option<(&Manifest, Slot)> {
        let confirmed = self.confirmed_height(&self.local_references(), consensus);
        let counts = |member: &Slot| consensus.is_voter(*member) && !ignored.contains(member);
        for snapshot in self.catalog.intact().rev().take_while(|snapshot| snapshot.height() > confirmed) {
            let opponents: Vec<Slot> = self.opponents(snapshot.reference).filter(counts).collect();
            if opponents.len() > consensus.config().liars_max() {
                return Some((&snapshot.manifest, opponents[0]));
            }
        }
        None
    }

    /// Returns the peers whose snapshots differ from those of another member, and that no quorum has confirmed since.
    pub fn unconfirmed_peers(&self, consensus: &impl ConsensusView) -> BTreeSet<Slot> {
        let local = self.local_references();
        let members = consensus.peers();
        let is_contradicted = |snapshot: SnapshotRef| {
            local.iter().any(|own| conflicts(*own, snapshot))
                || self.opponents(snapshot).any(|opponent| members.contains(&opponent))
        };
        let mut unconfirmed = BTreeSet::new();
        for (peer, announced) in self.announcements.latest() {
            let confirmed = self.confirmed_height(announced, consensus);
            if announced.iter().any(|snapshot| snapshot.block.height > confirmed && is_contradicted(*snapshot)) {
                unconfirmed.insert(peer);
            }
        }
        unconfirmed
    }

    fn local_references(&self) -> Vec<SnapshotRef> {
        self.catalog.intact().map(|snapshot| snapshot.reference).collect()
    }

    /// The peers whose last announcement has another snapshot of the same height.
    fn opponents(&self, snapshot: SnapshotRef) -> impl Iterator<Item = Slot> {
        let differs = move |announced: &[SnapshotRef]| announced.iter().any(|other| conflicts(*other, snapshot));
        self.announcements.latest().filter(move |(_, announced)| differs(announced)).map(|(peer, _)| peer)
    }

    /// The height of the newest of `snapshots` that a quorum has announced, or zero.
    fn confirmed_height(&self, snapshots: &[SnapshotRef], consensus: &impl ConsensusView) -> Height {
        let is_confirmed = |snapshot: &&SnapshotRef| {
            let me = self.catalog.contains(**snapshot).then(|| consensus.me());
            let supporters = self.announcements.supporters(**snapshot).chain(me);
            consensus.config().is_quorum(supporters) || self.catalog.agreed().any(|own| own.reference == **snapshot)
        };
        snapshots.iter().filter(is_confirmed).map(|snapshot| snapshot.block.height).max().unwrap_or_default()
    }
}
