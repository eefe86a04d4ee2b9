//! Verifies receipts, and fetches the membership changes that they depend on.

use bytes::Bytes;
use lockstep_proof::{Encoding, EpochChange, ProofError, Receipt, verify};
use lockstep_types::{Digest, Epoch};

use super::{FrameNumber, InvalidReceipt, SignedAction, SignedSession};
use crate::{Micros, RefusalKind, Target};

/// The total size of one replica's receipts that wait for an epoch. The requests of further ones time out.
const POSTPONED_BYTES_MAX: usize = 8 << 20;

/// The receipts of one replica that name an unknown epoch.
#[derive(Debug)]
pub(super) struct Postponed {
    /// The epoch of the first receipt.
    epoch: Epoch,
    /// The newest known epoch when the replica was asked.
    known: Epoch,
    asked_at: Micros,
    receipts: Vec<(FrameNumber, Bytes)>,
    bytes: usize,
}

impl SignedSession {
    pub(super) fn on_receipt(&mut self, now: Micros, target: Target, number: FrameNumber, bytes: Bytes) {
        if self.sent.get(&number).is_none_or(|sent| sent.target != target) {
            return;
        }
        let receipt = match Receipt::decode(bytes.clone()) {
            Ok(receipt) => receipt,
            Err(error) => return self.refuse_receipt(now, target, number, error.into()),
        };
        // The receipts of a frame must stay in order, even if another replica has proven the epoch in the meantime.
        let is_behind = self.postponed.get(&target).is_some_and(|it| it.receipts.iter().any(|(of, _)| *of == number));
        if is_behind || receipt.statement.epoch > self.history.newest().epoch() {
            return self.postpone(now, target, number, receipt.statement.epoch, bytes);
        }
        match self.check_receipt(number, receipt) {
            Ok(receipt) => self.on_proven(now, number, receipt),
            Err(error) => self.refuse_receipt(now, target, number, error),
        }
    }

    fn check_receipt(&mut self, number: FrameNumber, receipt: Receipt) -> Result<Receipt, InvalidReceipt> {
        let sent = &self.sent[&number];
        let requests = &sent.frame.requests()[sent.answered..];
        let is_next = receipt.frame == sent.frame.id()
            && receipt.offset as usize == sent.answered
            && (1..=requests.len()).contains(&receipt.replies.len())
            && receipt.replies.iter().zip(requests).all(|(reply, request)| reply.request == Digest::of(request));
        if !is_next {
            return Err(InvalidReceipt::OtherRequests);
        }
        let found = receipt.statement.epoch;
        let configuration = self.history.configuration(found).filter(|_| found >= sent.epoch);
        receipt.check(configuration.ok_or(ProofError::Epoch { found, expected: sent.epoch })?)?;
        if let Some((statement, signatures)) = &self.verified
            && (statement, signatures) == (&receipt.statement, &receipt.signatures)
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
        let (known, timeout) = (self.history.newest().epoch(), self.options.session.attempt_timeout);
        let fetch = SignedAction::FetchEpochs { target, epoch: known };
        let postponed = self.postponed.entry(target).or_insert_with(|| {
            self.out.push(fetch.clone());
            Postponed { epoch, known, asked_at: now, receipts: Vec::new(), bytes: 0 }
        });
        // The caller does not report a failed fetch.
        if now >= postponed.asked_at + timeout {
            self.out.push(fetch);
            (postponed.known, postponed.asked_at) = (known, now);
        }
        if postponed.bytes + receipt.len() <= POSTPONED_BYTES_MAX {
            postponed.bytes += receipt.len();
            postponed.receipts.push((number, receipt));
        }
    }

    pub(super) fn on_epochs(&mut self, now: Micros, target: Target, changes: Vec<Bytes>) {
        let Some(Postponed { epoch, known, receipts, .. }) = self.postponed.remove(&target) else { return };
        let mut result = changes.into_iter().try_for_each(|change| self.learn(change));
        // After progress, the receipts are postponed again if they need another page.
        if result.is_ok() && self.history.newest().epoch() == known {
            result = Err(InvalidReceipt::UnprovenEpoch(epoch));
        }
        for (number, receipt) in receipts {
            match &result {
                Ok(()) => self.on_receipt(now, target, number, receipt),
                Err(error) => self.refuse_receipt(now, target, number, error.clone()),
            }
        }
    }

    fn learn(&mut self, change: Bytes) -> Result<(), InvalidReceipt> {
        let change = EpochChange::decode(change)?;
        if change.header.epoch >= self.history.newest().epoch() {
            let change = verify(self.service, &*self.verifier, change)?;
            self.history.extend(&change)?;
        }
        Ok(())
    }
}
