//! Verifies membership changes and consecutive blocks against a genesis. It keeps the changes, but no block.

use std::ops::RangeInclusive;

use lockstep_client::proof::{Body, CertifiedBlock, Ed25519, EpochChange, History, verify};
use lockstep_types::{BlockHeader, BlockRef, Digest, Epoch, Genesis, Height, ServiceId};
use serde_json::{Value, json};

/// What has been verified so far.
pub struct Audit {
    service: ServiceId,
    verifier: Ed25519,
    history: History,
    /// The membership changes that the auditor knew beforehand. A quorum of old keys can sign others.
    pub known: History,
    first: Option<Height>,
    /// The header and the hash of the last block.
    last: Option<(BlockHeader, Digest)>,
    frames: u64,
    requests: u64,
}

impl Audit {
    pub fn new(genesis: &Genesis) -> Self {
        let history = History::new(genesis);
        Audit {
            service: genesis.service,
            verifier: Ed25519::default(),
            known: history.clone(),
            history,
            first: None,
            last: None,
            frames: 0,
            requests: 0,
        }
    }

    /// Returns the verified membership changes.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Verifies the change that ends the newest epoch.
    pub fn add_change(&mut self, change: &EpochChange) -> Result<(), String> {
        let epoch = self.history.newest().epoch().get();
        let invalid = |cause: String| format!("the membership change that ends epoch {epoch} is invalid: {cause}");
        if self.known.end_of(change.header.epoch).is_some_and(|known| known.header != change.header) {
            return Err(invalid("it contradicts epochs.json".to_owned()));
        }
        let verified = verify(self.service, &self.verifier, change.clone());
        match verified.and_then(|change| self.history.extend(&change)) {
            Ok(true) => Ok(()),
            Ok(false) => Err(invalid("it repeats an earlier change".to_owned())),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    /// Like [`Self::add_change`], but also accepts a change that is already known. Every export repeats all changes.
    pub fn add_or_confirm_change(&mut self, change: &EpochChange) -> Result<(), String> {
        let known = self.history.changes_from(change.header.epoch).first();
        // Replicas may hold different certificates for one block.
        if known.is_some_and(|known| known.header == change.header) { Ok(()) } else { self.add_change(change) }
    }

    /// Verifies the next block, and returns its body. An invalid block changes nothing.
    pub fn add_block(&mut self, certified: &CertifiedBlock) -> Result<Body, String> {
        let block = &certified.block;
        let body = self.check_link(block.header()).and_then(|()| self.check_signatures(certified));
        let body = body.map_err(|cause| format!("block {} is invalid: {cause}", block.height()))?;

        // An export lists its changes before its blocks, so the history may have this block's change already.
        let ends_newest_epoch =
            block.header().change.is_some() && block.header().epoch == self.history.newest().epoch();
        if ends_newest_epoch {
            self.add_change(&EpochChange { header: *block.header(), certificate: certified.certificate.clone() })?;
        }
        self.first.get_or_insert(block.height());
        self.last = Some((*block.header(), block.hash()));
        self.frames += body.frames.len() as u64;
        self.requests += body.requests() as u64;
        Ok(body)
    }

    /// Checks that a header continues the previous block, and that it lies within its epoch.
    fn check_link(&self, header: &BlockHeader) -> Result<(), String> {
        if header.service != self.service {
            return Err(format!("it belongs to service {}", header.service));
        }

        let parent = match self.last {
            Some((last, hash)) => Some((last.height, hash)),
            None if header.height.get() <= 1 => Some((Height::ZERO, BlockRef::GENESIS.hash)),
            // An audit that starts within the chain has no parent for its first block.
            None => None,
        };
        if let Some((height, hash)) = parent {
            if header.height <= height {
                return Err(format!("it follows block {height}; pass the files oldest first, without overlaps"));
            }
            if header.height != height.next() {
                return Err(format!("it follows block {height}"));
            }
            if header.parent != hash {
                return Err(format!("its parent is not block {height}"));
            }
        }

        // The voters of an epoch can still sign after it has ended, so the heights of the changes bound them.
        let end_of = |epoch: Epoch| self.history.end_of(epoch).or(self.known.end_of(epoch)).map(|change| change.header);
        let previous_end = if header.epoch > Epoch::FIRST { end_of(Epoch::new(header.epoch.get() - 1)) } else { None };
        let is_early = previous_end.is_some_and(|end| header.height <= end.height);
        // Apart from the block that ends the epoch, each of its blocks is lower and has no membership change.
        let is_late = end_of(header.epoch)
            .is_some_and(|end| end != *header && (header.height >= end.height || header.change.is_some()));
        if is_early || is_late {
            return Err(format!("it lies outside of its epoch {}", header.epoch.get()));
        }
        Ok(())
    }

    /// Checks the certificate against the voters of the block's epoch, and the clients' signatures in the body.
    fn check_signatures(&self, CertifiedBlock { block, certificate }: &CertifiedBlock) -> Result<Body, String> {
        let epoch = block.header().epoch;
        let configuration = self.history.configuration(epoch);
        let configuration = configuration.ok_or_else(|| format!("no change leads to its epoch {}", epoch.get()))?;
        let decided = certificate.check_decides(block.header(), configuration);
        let signed = decided.and_then(|()| verify(self.service, &self.verifier, certificate.clone()));
        signed.map_err(|error| format!("certificate: {error}"))?;
        let body = Body::from_bytes(block.body()).map_err(|error| format!("body: {error}"))?;
        let body = verify(self.service, &self.verifier, body).map_err(|error| format!("client's frame: {error}"))?;
        Ok(body.into_inner())
    }

    /// Returns the heights of the verified blocks.
    pub fn heights(&self) -> Option<RangeInclusive<Height>> {
        let (last, _) = self.last?;
        Some(self.first?..=last.height)
    }

    /// Says which of the blocks from `from` to `to` were not verified. Without bounds, any one block suffices.
    pub fn missing(&self, from: Option<u64>, to: Option<u64>) -> Option<String> {
        let Some(heights) = self.heights() else { return Some("there are no blocks".to_owned()) };
        let first = heights.start().get();
        let last = heights.end().get();
        let mut gaps = Vec::new();
        if let Some(from) = from
            && from < first
        {
            gaps.push(format!("{from} to {}", first - 1));
        }
        if let Some(to) = to
            && to > last
        {
            gaps.push(format!("{} to {to}", last + 1));
        }
        if gaps.is_empty() { None } else { Some(format!("blocks {} are missing", gaps.join(" and "))) }
    }

    /// Describes what has been verified.
    pub fn text(&self) -> String {
        let blocks = match self.heights() {
            Some(heights) => format!("blocks {} to {}", heights.start(), heights.end()),
            None => "no blocks".to_owned(),
        };
        let Audit { service, requests, .. } = self;
        let changes = self.changes();
        format!("{blocks} of service {service} (signed requests: {requests}, membership changes: {changes})")
    }

    /// Returns the structured form of [`Self::text`].
    pub fn value(&self) -> Value {
        json!({
            "service": self.service.to_string(),
            "first": self.first.map(Height::get),
            "last": self.last.map(|(header, _)| header.height.get()),
            "fromGenesis": self.first == Some(Height::new(1)),
            "lastHash": self.last.map(|(_, hash)| hash.to_hex()),
            "frames": self.frames,
            "requests": self.requests,
            "membershipChanges": self.changes(),
        })
    }

    fn changes(&self) -> usize {
        self.history.changes_from(Epoch::FIRST).len()
    }
}
