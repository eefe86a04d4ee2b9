//! What an engine does about snapshots: in answer to an event, and when something is due. Not here: those of peers (`fetching`).

use std::collections::BTreeSet;

use lockstep_consensus::{Input, Moment, RoleName};
use lockstep_types::{BlockHeader, BlockRef, Digest, Height, Slot, SnapshotRef};
use lockstep_wal::Disk;

use super::anchor::Anchor;
use super::job::{Job, JobDone, Writing};
use super::manifest::Manifest;
use super::mending::Mending;
use super::{Holding, KEPT_MAX, PROPOSE_AGAIN, PROPOSE_AGAIN_MAX, Snapshots, Underway};
use crate::engine::Engine;
use crate::message::PeerMessage;

/// Microseconds before a disk that did not take a chunk is asked again.
const UNWRITTEN_PAUSE: u64 = 60_000_000;

impl<D: Disk> Engine<D> {
    /// The state after this block is to be kept: all replicas do so at the same heights. `asked`: by a command in the block,
    /// which counts more than keeping up.
    pub(crate) fn take_snapshot(&mut self, header: &BlockHeader, block: BlockRef, asked: bool) {
        if !asked && !self.snapshots.stride.takes(block.height) {
            return;
        }
        if let Some(underway) = &mut self.snapshots.writing {
            underway.kept_up = false;
            self.snapshots.stride.lengthen();
            self.snapshots.counters.left_out += 1;
            return;
        }
        let above = if lockstep_types::planted!("snapshot-old-members") { Height::ZERO } else { block.height };
        let manifest = Manifest {
            service: header.service,
            block,
            log_time: header.log_time,
            configuration: self.core.chain().configuration_above(above).clone(),
            digest: self.executor.digest(),
            chunks: Vec::new(),
        };
        let snapshots = &mut self.snapshots;
        let (older, damaged) = (snapshots.with_chunks().cloned().collect(), snapshots.damaged.clone());
        let chunks = self.executor.freeze().chunks(snapshots.origin().chunks);
        let waiting = Some(Box::new(Writing::new(manifest, chunks, older, damaged.clone(), snapshots.reserve)));
        snapshots.writing = Some(Underway { waiting, kept_up: true, anew: damaged });
    }

    /// A peer says what it has.
    pub(crate) fn on_snapshots_named(&mut self, from: Slot, mut named: Vec<SnapshotRef>, asks: bool) {
        named.truncate(KEPT_MAX);
        let ours = self.snapshots.names();
        let other = |theirs: &SnapshotRef, ours: SnapshotRef| {
            theirs.block.height == ours.block.height && theirs.manifest != ours.manifest
        };
        if let Some(differs) = ours.iter().find(|ours| named.iter().any(|theirs| other(theirs, **ours))) {
            self.snapshots.trouble = Some(format!("{from} has another state at height {}", differs.block.height));
        }
        if asks {
            self.send(from, PeerMessage::Snapshots { kept: ours, asks: false, lacks: false });
        }
        if let Some(transfer) = &mut self.snapshots.transfer
            && named.contains(&transfer.snapshot())
        {
            transfer.join(from);
        }
        self.snapshots.note_named(from, named, self.core.chain().base().height);
    }

    /// A peer has no state and finds no snapshot to begin with. Whoever leads lets all take one: where nobody writes, none would come.
    pub(crate) fn let_one_be_taken(&mut self, now: Moment) {
        let leads = self.core.role() == RoleName::Leader && !self.divergence.is_halted();
        if leads && self.snapshots.writing.is_none() && now >= self.snapshots.propose_at {
            // While too few are up for any to be agreed on, the next one helps no more than the one before.
            let agreed = self.snapshots.kept.last().is_none_or(|kept| kept.agreed);
            let doubled = (2 * self.snapshots.propose_pause).min(PROPOSE_AGAIN_MAX);
            self.snapshots.propose_pause = if agreed { PROPOSE_AGAIN } else { doubled };
            self.snapshots.propose_at = now.plus(self.snapshots.propose_pause);
            self.queue_snapshot();
        }
    }

    pub(crate) fn on_job_done(&mut self, now: Moment, done: JobDone) {
        match done {
            JobDone::Wrote(_) | JobDone::Taken(_) | JobDone::NotTaken(_) if self.snapshots.doomed => {
                self.snapshots.doomed = false;
                self.snapshots.writing = None;
                self.snapshots.counters.left_out += 1;
                self.snapshots.sweep = true;
            }
            JobDone::Wrote(writing) => self.out.jobs.push(Job::Write(writing)),
            JobDone::Taken(snapshot) => {
                let underway = self.snapshots.writing.take().expect("it was being written");
                self.snapshots.counters.taken += 1;
                // It wrote each chunk anew that was damaged when it began, or does without; not those found since.
                for chunk in underway.anew.iter().filter(|chunk| snapshot.has(**chunk)) {
                    self.snapshots.damaged.remove(chunk);
                }
                self.snapshots.trouble = None;
                self.snapshots.sweep = true;
                self.snapshots.keep(snapshot, false, underway.kept_up);
                self.tell_of_snapshots(now, true);
            }
            JobDone::NotTaken(error) => {
                // It may be for want of room.
                self.snapshots.resumes = false;
                self.snapshots.writing = None;
                self.snapshots.counters.left_out += 1;
                self.snapshots.trouble = Some(error.to_string());
                self.snapshots.sweep = true;
            }
            JobDone::Read { to, digest, bytes: Ok(bytes) } => {
                self.snapshots.counters.served += 1;
                self.send(to, PeerMessage::Chunk { digest, bytes: Some(bytes) });
            }
            JobDone::Read { to, digest, bytes: Err(error) } => {
                // The state in memory is not in doubt. An older snapshot is offered until the next one writes the chunk anew; see
                // `mend_chunks` for what happens where there is none.
                self.snapshots.note_damage(&error);
                self.scrubbing.ask(now);
                self.send(to, PeerMessage::Chunk { digest, bytes: None });
            }
            JobDone::Mending(mending) => self.out.jobs.push(Job::Mend(mending)),
            JobDone::Mended { mended: chunks, unwritten } => {
                self.snapshots.mending = false;
                if !unwritten.is_empty() {
                    let (_, earlier) = self.snapshots.unwritten.take().unwrap_or_default();
                    self.snapshots.unwritten = Some((now.plus(UNWRITTEN_PAUSE), &earlier | &unwritten));
                }
                self.snapshots.damaged.retain(|chunk| !chunks.contains(chunk));
                self.snapshots.hopeless.retain(|chunk| !chunks.contains(chunk));
                if self.snapshots.damaged.is_empty() {
                    self.snapshots.trouble = None;
                }
                // The snapshots may have gone meanwhile.
                self.snapshots.sweep = true;
            }
            JobDone::Stored(digest, Ok(())) => {
                self.snapshots.loose.insert(digest);
                self.snapshots.damaged.remove(&digest);
                if let Some(transfer) = &mut self.snapshots.transfer {
                    transfer.on_stored(digest);
                }
            }
            // Several chunks are under way at once, and the first one has ended the attempt.
            JobDone::Stored(_, Err(_)) if self.snapshots.transfer.is_none() => {}
            JobDone::Stored(_, Err(error)) => {
                self.give_up_fetching(now, Some(error));
                self.rest(now);
            }
            JobDone::NotInstalled(error) => {
                // The next attempt fetches what cannot be loaded; if that has no name, all of it.
                match error.damaged() {
                    Some(_) => self.snapshots.note_damage(&error),
                    None if error.is_of_contents() => self.snapshots.damaged.extend(self.snapshots.loose.iter()),
                    None => {}
                }
                self.write_fence_again();
                let rests = !error.is_of_contents() && error.damaged().is_none();
                self.give_up_fetching(now, Some(error));
                if rests {
                    // All chunks are here, and a sweep that waited for the loading would take them.
                    self.snapshots.resumes = true;
                    self.rest(now);
                }
            }
            JobDone::Installed(snapshot, executor) => self.install(now, snapshot, *executor),
            JobDone::Loaded(manifest, loaded) => self.on_loaded(now, &manifest, loaded),
            JobDone::Swept(swept) => self.out.jobs.extend(self.snapshots.on_swept(now, swept)),
            JobDone::Anchored(snapshot, stored) => self.on_anchored(now, snapshot, stored),
            JobDone::Fenced(Ok(())) | JobDone::Settled(Ok(())) => {}
            JobDone::Noted(noted) => {
                self.log.noting.done(now, noted.is_ok());
                if let Err(error) = noted {
                    self.snapshots.trouble = Some(error.to_string());
                }
            }
            JobDone::Fenced(Err(error)) => {
                self.snapshots.trouble = Some(error.to_string());
                self.on_fence_failed(now);
            }
            JobDone::Settled(Err(error)) => {
                self.snapshots.trouble = Some(error.to_string());
                self.on_not_settled(now);
            }
            JobDone::Checked(place, checked) => self.on_checked(now, place, checked),
            JobDone::Verified { damaged, rest } => {
                if !damaged.is_empty() {
                    self.scrubbing.ask(now);
                }
                self.out.jobs.extend(self.snapshots.on_verified(&damaged, rest));
            }
        }
    }

    /// What is due: announcements, chunks to serve and to ask for, files to sweep, log to cut.
    pub(crate) fn drive_snapshots(&mut self, now: Moment) {
        self.announce(now);
        self.agree(now);
        self.serve_chunks(now);
        if self.snapshots.serving.forget_idle(now) {
            self.snapshots.let_go();
        }
        if self.snapshots.rests_until.take_if(|until| now >= *until).is_some() {
            let effects = self.core.step(now, Input::InstallFailed);
            self.absorb(effects);
        }
        self.drive_transfer(now);
        let known = self.snapshots.transfer.as_ref().is_none_or(|transfer| transfer.manifest().is_some());
        let storing = matches!(self.snapshots.anchor, Anchor::Storing);
        let idle = self.snapshots.writing.is_none() && !self.snapshots.loading && !storing;
        let due = self.snapshots.sweep && now >= self.snapshots.sweep_at;
        if due && !self.snapshots.sweeping && idle && known && self.log.stands() {
            let job = self.snapshots.begin_sweep();
            self.out.jobs.push(job);
        }
        self.begin_writing();
        self.mend_chunks(now, false);
        self.drive_anchor(now);
        self.cut_log(now);
        self.out.damage.append(&mut self.snapshots.found);
    }

    /// Begins to write the snapshot that is to be written, once its block is durable here, for others may have committed it without
    /// this disk, and nothing is swept that it may consist of.
    fn begin_writing(&mut self) {
        let durable = self.core.durable_height();
        if !self.snapshots.sweeping
            && let Some(underway) = &mut self.snapshots.writing
            && let Some(writing) = underway.waiting.take_if(|waiting| waiting.block().height <= durable)
        {
            self.out.jobs.push(Job::Write(writing));
        }
    }

    /// Where no snapshot can be offered any more, has chunks that cannot be read written anew from the state, as far as that still has
    /// them. While nobody writes no next snapshot would do it, and who lags and needs one would wait for ever.
    ///
    /// Those that the state does not have any more are only read `again`: the disk may have failed for a while.
    fn mend_chunks(&mut self, now: Moment, again: bool) {
        let doubted = self.divergence.is_halted() || self.waits_for_state();
        let base = self.core.chain().base().height;
        let snapshots = &mut self.snapshots;
        let idle = !snapshots.mending && snapshots.writing.is_none();
        if snapshots.damaged.is_empty() || doubted || !idle || snapshots.offered(base).is_some() {
            return;
        }
        if let Some((_, unwritten)) = snapshots.unwritten.take_if(|(at, _)| now >= *at) {
            snapshots.hopeless.retain(|chunk| !unwritten.contains(chunk));
        }
        let kept = |chunk: &&Digest| snapshots.keeps_chunk(**chunk);
        let damaged = snapshots.damaged.iter().filter(|chunk| snapshots.hopeless.contains(chunk) == again);
        let chunks: BTreeSet<Digest> = damaged.filter(kept).copied().collect();
        if !chunks.is_empty() {
            snapshots.mending = true;
            snapshots.hopeless.extend(&chunks);
            let state = (!again).then(|| self.executor.freeze().chunks(snapshots.origin().chunks));
            self.out.jobs.push(Job::Mend(Box::new(Mending::new(state, chunks, snapshots.reserve))));
        }
    }

    fn announce(&mut self, now: Moment) {
        if now < self.snapshots.announce_at {
            return;
        }
        if self.wants_snapshots(now) {
            self.let_one_be_taken(now);
        }
        self.mend_chunks(now, true);
        self.tell_of_snapshots(now, false);
    }

    /// Says what is kept to who is not known to have the newest, and asks it. One that was `just_taken` is told to all: who was faster
    /// asked for it too early, and would ask for the next one too early again.
    fn tell_of_snapshots(&mut self, now: Moment, just_taken: bool) {
        self.snapshots.announce_at = now.plus(self.snapshots.options.announce);
        let kept = self.snapshots.names();
        let needs = self.waits_for_state();
        let stateless = needs && self.snapshots.transfer.is_none() && self.fetchable().is_none();
        let lacks = stateless || self.wants_snapshots(now);
        let members = self.core.config().members().map(|(slot, _)| slot);
        let others: Vec<Slot> = members.filter(|slot| *slot != self.core.me()).collect();
        for to in others {
            let named = self.snapshots.named.get(&to);
            let unsure = kept.last().is_some_and(|newest| !named.is_some_and(|named| named.contains(newest)));
            let asks = unsure || needs;
            if asks || lacks || just_taken {
                self.send(to, PeerMessage::Snapshots { kept: kept.clone(), asks, lacks });
            }
        }
    }

    /// Notes which snapshots a quorum named, and offers the newest of those that can be read.
    fn agree(&mut self, now: Moment) {
        let (config, me) = (self.core.config(), self.core.me());
        let Snapshots { kept, ever_named, stride, .. } = &mut self.snapshots;
        let mut agreed = false;
        for kept in kept.iter_mut().filter(|kept| kept.holding == Holding::Whole && !kept.agreed) {
            let others = ever_named.get(&kept.snapshot.reference).into_iter().flatten().copied();
            if config.is_quorum(others.chain([me])) || lockstep_types::planted!("snapshot-unagreed") {
                kept.agreed = true;
                agreed = true;
                if kept.in_time {
                    stride.shorten();
                }
            }
        }
        if agreed {
            self.snapshots.resumes = false;
            self.snapshots.let_go();
            self.divergence.rejudge();
        }
        let offered = self.snapshots.offered(self.core.chain().base().height);
        if offered != self.core.offered() {
            let effects = self.core.step(now, Input::Offer(offered));
            self.absorb(effects);
        }
    }

    /// Cuts the log below the second newest snapshot agreed on, and above what a follower that lags but answers still needs,
    /// unless that is too much.
    fn cut_log(&mut self, now: Moment) {
        if self.divergence.is_halted() {
            // A state that is built anew needs what lies above the snapshot that it begins with. See `anchor` for one that is not.
            return;
        }
        let below = self.snapshots.superfluous_below();
        let base = self.core.chain().base().height;
        if below <= base {
            return;
        }
        let slowest = || {
            let members = self.core.config().members();
            let known = members.filter_map(|(slot, _)| self.core.acknowledged(slot, now));
            known.filter(|(_, answers)| *answers).map(|(height, _)| height).min().unwrap_or(below)
        };
        let height = if self.log.bytes() > self.snapshots.options.retain_bytes { below } else { below.min(slowest()) };
        self.forget_log(now, height);
    }

    /// Lets go of the log up to this height, whose state a snapshot holds, as far as it is durable and applied.
    pub(crate) fn forget_log(&mut self, now: Moment, height: Height) {
        let height = height.min(self.core.durable_height()).min(self.executor.applied());
        if height > self.core.chain().base().height {
            let effects = self.core.step(now, Input::Forget(height));
            self.absorb(effects);
            self.log.forget_below(height);
            self.scrubbing.doubted_blocks = self.scrubbing.doubted_blocks.split_off(&height.next());
        }
    }
}
