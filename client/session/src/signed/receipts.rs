//! Verifies receipts, and postpones those that name an unknown epoch.

use bytes::Bytes;
use lockstep_proof::{Encoding, ProofError, Receipt, verify};
use lockstep_types::{Digest, Epoch};

use super::survey::Page;
use super::{FrameNumber, InvalidReceipt, SignedAction, SignedSession};
use crate::{Micros, RefusalKind, Target};

/// The total size of one replica's receipts that wait for an epoch. The requests of further ones time out.
const POSTPONED_BYTES_MAX: usize = 8 << 20;

/// The receipts of one replica that name an unknown epoch.
#[derive(Debug)]
pub(super) struct Postponed {
    /// The epoch of the first receipt.
    epoch: Epoch,
    /// The first number that was unused when that receipt arrived.
    arrived: FrameNumber,
    receipts: Vec<(FrameNumber, Bytes)>,
    bytes: usize,
}

impl Postponed {
    fn has_receipt_for(&self, number: FrameNumber) -> bool {
        self.receipts.iter().any(|(frame, _)| *frame == number)
    }
}

impl SignedSession {
    pub(super) fn on_receipt(&mut self, now: Micros, target: Target, number: FrameNumber, bytes: Bytes) {
        if !self.is_outstanding(number, target) {
            return;
        }
        let receipt = match Receipt::decode(bytes.clone()) {
            Ok(receipt) => receipt,
            Err(error) => return self.refuse_receipt(now, target, number, error.into()),
        };
        // The receipts of a frame must stay in order, even if another replica has proven the epoch in the meantime.
        let is_behind = self.postponed.get(&target).is_some_and(|postponed| postponed.has_receipt_for(number));
        if is_behind || receipt.statement.epoch > self.history.newest().epoch() {
            return self.postpone(now, target, number, receipt.statement.epoch, bytes);
        }
        match self.check_receipt(number, receipt) {
            Ok(receipt) => self.on_verified(now, number, receipt),
            Err(error) => self.refuse_receipt(now, target, number, error),
        }
    }

    fn check_receipt(&mut self, number: FrameNumber, receipt: Receipt) -> Result<Receipt, InvalidReceipt> {
        let sent = &self.sent[&number];
        let requests = &sent.frame.requests()[sent.verified..];
        let is_next = receipt.frame == sent.frame.id()
            && receipt.offset as usize == sent.verified
            && (1..=requests.len()).contains(&receipt.replies.len())
            && receipt.replies.iter().zip(requests).all(|(reply, request)| reply.request == Digest::of(request));
        if !is_next {
            return Err(InvalidReceipt::OtherRequests);
        }

        // A frame cannot be executed in an epoch that had ended when it was signed.
        let found = receipt.statement.epoch;
        let configuration = match self.history.configuration(found) {
            Some(configuration) if found >= sent.epoch => configuration,
            Some(_) | None => return Err(ProofError::Epoch { found, expected: sent.epoch }.into()),
        };
        receipt.check(configuration)?;

        // The receipts of one block arrive together, so their signatures are verified only once.
        if let Some((statement, signatures)) = &self.verified
            && *statement == receipt.statement
            && *signatures == receipt.signatures
        {
            return Ok(receipt);
        }
        let receipt = verify(self.service, &*self.verifier, receipt)?.into_inner();
        self.verified = Some((receipt.statement, receipt.signatures.clone()));
        Ok(receipt)
    }

    fn refuse_receipt(&mut self, now: Micros, target: Target, number: FrameNumber, error: InvalidReceipt) {
        self.out.push(SignedAction::Invalid { target, error });
        self.refuse_frame(now, number, RefusalKind::Foreign);
    }

    fn postpone(&mut self, now: Micros, target: Target, number: FrameNumber, epoch: Epoch, receipt: Bytes) {
        let arrived = FrameNumber(self.next_frame);
        let postponed =
            self.postponed.entry(target).or_insert(Postponed { epoch, arrived, receipts: Vec::new(), bytes: 0 });
        if postponed.bytes + receipt.len() <= POSTPONED_BYTES_MAX {
            postponed.bytes += receipt.len();
            postponed.receipts.push((number, receipt));
        }
        self.ask(now, target, now);
    }

    /// Returns to a replica's postponed receipts, after it has answered the question `asked` with this page.
    pub(super) fn resume(&mut self, now: Micros, target: Target, asked: FrameNumber, page: Page) {
        let Some(&Postponed { epoch, arrived, .. }) = self.postponed.get(&target) else { return };
        let is_known = epoch <= self.history.newest().epoch();
        // The replica may have reached the epoch after it answered.
        if !is_known && (asked < arrived || matches!(page, Page::More)) {
            return self.ask(now, target, now);
        }
        let Some(postponed) = self.postponed.remove(&target) else { return };
        for (number, receipt) in postponed.receipts {
            match &page {
                _ if is_known => self.on_receipt(now, target, number, receipt),
                Page::Last => self.refuse_receipt(now, target, number, InvalidReceipt::UnprovenEpoch(epoch)),
                Page::Invalid(error) => self.refuse_receipt(now, target, number, error.clone()),
                Page::More | Page::Missing => self.refuse_frame(now, number, RefusalKind::Unavailable),
            }
        }
    }
}
