//! What an engine does about a snapshot of its peers: which one it fetches, when it gives up, and how it takes the place of the state.
//! Not here: whom to ask for which chunk (`transfer`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::{Input, Moment};
use lockstep_machine::Executor;
use lockstep_types::{Digest, Height, Slot, SnapshotRef};
use lockstep_wal::Disk;

use super::job::{Job, SnapshotError};
use super::manifest::Snapshot;
use super::transfer::{Step, Transfer};
use super::{PATIENCE, PATIENCE_MAX, REST_MAX, Snapshots};
use crate::engine::Engine;
use crate::message::PeerMessage;

impl<D: Disk> Engine<D> {
    /// The rules want a snapshot that `from` offers.
    pub(crate) fn fetch_snapshot(&mut self, from: Slot, snapshot: SnapshotRef) {
        let named = self.snapshots.named.iter().filter(|(_, named)| named.contains(&snapshot));
        let others = named.map(|(slot, _)| *slot).filter(|slot| *slot != from);
        let peers: Vec<Slot> = [from].into_iter().chain(others).collect();
        let (service, patience) = (self.snapshots.origin.genesis.service, self.snapshots.patience);
        self.snapshots.transfer = Some(Transfer::new(snapshot, service, peers, patience));
    }

    /// The connection to a peer broke.
    pub(crate) fn on_source_parted(&mut self, peer: Slot) {
        if let Some(transfer) = &mut self.snapshots.transfer {
            transfer.parted(peer);
        }
    }

    /// A peer sent a manifest or chunk, or has none.
    pub(crate) fn on_chunk(&mut self, now: Moment, from: Slot, digest: Digest, bytes: Option<Bytes>) {
        if self.snapshots.sweeping
            && self.snapshots.transfer.as_ref().is_none_or(|transfer| transfer.manifest().is_none())
        {
            // What is swept now may be part of it. It is asked for again.
            return;
        }
        self.on_anchor(digest, bytes.as_ref());
        let Some(mut transfer) = self.snapshots.transfer.take() else { return };
        let before = transfer.manifest().is_some();
        let got = transfer.on_answer(now, from, digest, bytes, |chunk| self.snapshots.holds(chunk));
        // What earlier attempts left and this one has no use for goes now, before more comes.
        if transfer.manifest().is_some() != before {
            self.snapshots.resumes = false;
            self.snapshots.sweep = true;
        }
        self.snapshots.transfer = Some(transfer);
        if let Some((digest, bytes)) = got {
            self.out.jobs.push(Job::Store { digest, bytes, reserve: self.snapshots.reserve });
        }
    }

    pub(super) fn give_up_fetching(&mut self, now: Moment, error: Option<SnapshotError>) {
        let Some(transfer) = self.snapshots.transfer.take() else { return };
        self.snapshots.loading = false;
        self.snapshots.counters.not_installed += 1;
        if transfer.silenced() {
            // A peer behind a slow link is silent while it sends: the next attempt must come further than this one.
            self.snapshots.patience = (2 * self.snapshots.patience).min(PATIENCE_MAX);
        }
        let what = transfer.snapshot();
        // Who had it may be gone, and others have an older one. Whoever lives says again what it has.
        self.snapshots.named.values_mut().for_each(|named| named.retain(|other| *other != what));
        self.snapshots.trouble = Some(match error {
            Some(error) => error.to_string(),
            None => format!("no peer sends {what}; it is tried again while this replica lags"),
        });
        self.snapshots.rests_until = Some(now);
    }

    /// What is wrong here is no fault of the peers, who would send the same again.
    pub(super) fn rest(&mut self, now: Moment) {
        if let Some(until) = &mut self.snapshots.rests_until {
            *until = now.plus(self.snapshots.rest);
            self.snapshots.rest = (2 * self.snapshots.rest).min(REST_MAX);
        }
    }

    pub(super) fn install(&mut self, now: Moment, installed: Arc<Snapshot>, executor: Executor) {
        let (snapshot, log_time) = (installed.reference, installed.manifest.log_time);
        let (block, configuration) = (snapshot.block, installed.manifest.configuration.clone());
        self.snapshots.transfer = None;
        self.snapshots.loading = false;
        self.snapshots.trouble = None;
        self.snapshots.counters.installed += 1;
        (self.snapshots.patience, self.snapshots.rest) = (PATIENCE, PATIENCE);
        self.snapshots.sweep = true;
        // It was offered because a quorum agreed on it.
        self.snapshots.keep(installed, true, false);
        // The log may have brought more in the meantime.
        let replaces = block.height > self.executor.applied() || self.waits_for_state();
        if replaces {
            self.executor = executor;
            self.skip_blocks(block.height);
            self.out.installed = Some(snapshot);
        }
        let kept = self.core.chain().holds(block) || self.core.chain().base().height >= block.height;
        let effects = self.core.step(now, Input::Installed { snapshot, log_time, configuration });
        if !kept {
            self.log.start_above(block.height);
        }
        self.absorb(effects);
        let input = Input::Applied { height: self.executor.applied(), digest: self.executor.digest() };
        let effects = self.core.step(now, input);
        self.absorb(effects);
        if replaces {
            self.state_installed(now);
        }
    }

    /// Fetches the newest snapshot that a quorum named and from which the log goes on. That this replica named it counts, too: it
    /// has the manifest, and what is wrong is what it has of the state.
    pub(crate) fn fetch_agreed(&mut self) {
        if self.snapshots.transfer.is_some() || self.snapshots.rests_until.is_some() {
            return;
        }
        if let Some((snapshot, others)) = self.fetchable()
            && let Some(from) = others.first()
        {
            self.fetch_snapshot(*from, snapshot);
        }
    }

    /// The newest snapshot that a quorum named and from which the log goes on, and which of the others named it.
    pub(super) fn fetchable(&self) -> Option<(SnapshotRef, BTreeSet<Slot>)> {
        self.agreed_from(self.core.chain().base().height, |_| true)
    }

    /// The newest snapshot from this height on that fits, that a quorum named, and that others still have; and these.
    pub(crate) fn agreed_from(
        &self,
        least: Height,
        fits: impl Fn(&SnapshotRef) -> bool,
    ) -> Option<(SnapshotRef, BTreeSet<Slot>)> {
        let Snapshots { named, ever_named, kept, .. } = &self.snapshots;
        let fitting = ever_named.iter().rev().filter(|(snapshot, _)| snapshot.block.height >= least && fits(snapshot));
        fitting
            .filter_map(|(snapshot, all)| {
                let holders = named.iter().filter(|(_, named)| named.contains(snapshot)).map(|(slot, _)| *slot);
                let (holders, mut all): (BTreeSet<Slot>, _) = (holders.collect(), all.clone());
                all.extend(kept.iter().any(|kept| kept.snapshot.reference == *snapshot).then_some(self.core.me()));
                (self.core.is_quorum(&all) && !holders.is_empty()).then_some((*snapshot, holders))
            })
            .next()
    }

    pub(super) fn drive_transfer(&mut self, now: Moment) {
        while !self.snapshots.loading
            && !self.snapshots.sweeping
            && let Some(transfer) = &mut self.snapshots.transfer
            && let Some(step) = transfer.next(now)
        {
            match step {
                Step::Ask(peer, digest) => self.send(peer, PeerMessage::FetchChunk { digest }),
                Step::Install(manifest) => {
                    self.snapshots.loading = true;
                    let origin = Box::new(self.snapshots.origin.clone());
                    self.out.jobs.push(Job::Install(manifest, origin));
                }
                Step::Fail => self.give_up_fetching(now, None),
            }
        }
    }
}
