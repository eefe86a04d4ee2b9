//! Serves corrupt chunks, announces and serves a forged snapshot, and sends false execution digests.

use bytes::Bytes;
use lockstep_engine::Event;
use lockstep_engine::snapshot_files::manifest::Manifest;
use lockstep_types::{Digest, SnapshotRef};

use super::*;

#[derive(Default)]
pub(super) struct WrongSnapshot {
    /// The digest of the engine's newest manifest.
    real: Option<Digest>,
    /// An altered copy of a manifest. Its chunks are those of the original.
    forged: Option<(SnapshotRef, Bytes)>,
    /// The last peer that has fetched it. That peer gets intact chunks, so that it can install the forgery.
    deceived: Option<Slot>,
}

impl WrongSnapshot {
    fn forge(&mut self, real: &Bytes) {
        let Ok(mut manifest) = Manifest::decode(real.clone()) else { return };
        // The later view makes this snapshot sort above the real ones.
        manifest.block.view.round += 1_000;
        self.forged = Some((manifest.reference(), manifest.encode()));
    }
}

impl Behaviour for WrongSnapshot {
    fn on_receive_other(&mut self, context: &mut Context, from: Slot, message: &PeerMessage) -> bool {
        let PeerMessage::FetchChunk { digest } = message else { return true };
        let Some((snapshot, bytes)) = &self.forged else { return true };
        if *digest == snapshot.manifest {
            self.deceived = Some(from);
            context.send_other(from, PeerMessage::Chunk { digest: *digest, bytes: Some(bytes.clone()) });
        }
        *digest != snapshot.manifest
    }

    fn on_tick(&mut self, context: &mut Context) {
        // A peer that needs a snapshot should hear of the forgery first.
        if let Some((snapshot, _)) = self.forged {
            let message = PeerMessage::Snapshots { kept: vec![snapshot], wants_reply: false, wants_snapshot: false };
            context.peers().into_iter().for_each(|to| context.send_other(to, message.clone()));
        }
    }

    fn on_send_other(&mut self, context: &mut Context, to: Slot, message: &PeerMessage) -> bool {
        let mut message = message.clone();
        match &mut message {
            PeerMessage::Snapshots { kept, .. } => {
                if let Some(digest) = kept.last().map(|newest| newest.manifest)
                    && self.real.replace(digest) != Some(digest)
                {
                    // The engine's reply to this request reveals the manifest.
                    let epoch = context.configuration.epoch();
                    let message = PeerMessage::FetchChunk { digest };
                    context.injected.push(Event::Peer { from: to, epoch, message });
                }
                kept.splice(..0, self.forged.iter().map(|(snapshot, _)| *snapshot));
            }
            PeerMessage::Chunk { digest, bytes: Some(bytes) } => {
                if self.real == Some(*digest) {
                    self.forge(bytes);
                }
                if self.deceived != Some(to) && context.percent(50) {
                    *bytes = bytes.iter().map(|byte| byte ^ 1).collect();
                }
            }
            PeerMessage::Digests { digests, .. } => digests.fill_with(|| context.random_digest()),
            _ => {}
        }
        context.send_other(to, message);
        false
    }
}
