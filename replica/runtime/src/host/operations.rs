//! What an admin may do to this replica: bootstrap it, prepare code, and read snapshots and blocks for a backup.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use lockstep_engine::{BackupRefusal, IdentityError, SnapshotPin};
use lockstep_proof::{Encoding, endorse};
use lockstep_replica_ingress::admin::{CheckedCode, Compilation, Operations, PinnedSnapshot};
use lockstep_replica_net::threads::blocking;
use lockstep_types::{CodeId, CodeLimits, Digest, FeatureLevel, Genesis, Height, Slot};
use lockstep_wasm::Compiler;
use lockstep_wire::v1;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::Host;
use crate::peers::{ask_to_prepare, prepare_here, suggest};
use crate::process::Process;

#[tonic::async_trait]
impl Operations for Host {
    async fn bootstrap(&self, genesis: Genesis, slot: Option<Slot>) -> Result<bool, Status> {
        let created = match slot {
            Some(slot) => self.process.join(genesis, slot).await,
            None => self.process.adopt(genesis).await,
        };
        created.map_err(|error| identity_status(&error))
    }

    fn suggest_peers(&self, addresses: &[String]) -> Result<(), Status> {
        suggest(&self.process, addresses)
    }

    fn announce_site(&self, statement: v1::SiteStatement) -> Result<(), Status> {
        self.process.site.announce(statement)
    }

    async fn check_code(&self, file: Vec<u8>, permit: OwnedSemaphorePermit) -> Result<CheckedCode, Status> {
        // The check owns the permit, because it continues even if the call is cancelled.
        let (module, _permit) = blocking(move || (Compiler::ChildProcess.check(&file), permit)).await;
        let module = module.map_err(Status::invalid_argument)?;
        Ok(CheckedCode { id: module.id(), packed: module.packed(), _permit })
    }

    async fn compile_code(&self, id: CodeId, limits: CodeLimits) -> Result<Compilation, Status> {
        let process = &self.process;
        let running = self.require_running()?;
        let peers = &running.peers;
        let config = peers.config();

        // Standbys are asked to compile too, but only the answers of the voters are awaited.
        let mut voters = Vec::new();
        for member @ (slot, _) in config.members() {
            let is_me = slot == peers.slot();
            if config.voter(slot).is_some() {
                voters.push(async move {
                    let readiness = if is_me {
                        prepare_here(running, id, limits)
                    } else {
                        ask_to_prepare(process, member, id, limits).await
                    };
                    (slot, readiness)
                });
            } else if !is_me {
                let process = Arc::clone(process);
                tokio::spawn(async move { ask_to_prepare(&process, member, id, limits).await });
            }
        }
        let voters = join_all(voters).await;
        let own = (peers.slot(), prepare_here(running, id, limits));
        Ok(Compilation { own, voters, quorum: config.quorum() })
    }

    fn required_level(&self, id: CodeId) -> FeatureLevel {
        let machine = self.process.running().and_then(|running| running.wasm.as_ref());
        machine.map(|machine| machine.required_level(id)).unwrap_or_default()
    }

    async fn pin_snapshot(&self, least: Height, is_oldest: bool) -> Result<Box<dyn PinnedSnapshot>, Status> {
        let running = self.require_running()?;
        let pin = running.core.pin(least, is_oldest).await?.map_err(backup_status)?;
        Ok(Box::new(Pinned { process: Arc::clone(&self.process), genesis: running.shared.genesis.clone(), pin }))
    }

    fn hold_blocks(&self, reader: u64, height: Height, seconds: u64) -> Result<(), Status> {
        Ok(self.require_running()?.core.hold(reader, height, seconds)?)
    }

    async fn committed_blocks(&self, after: Height) -> Result<v1::ReadLogResponse, Status> {
        let page = self.require_running()?.core.committed(after).await?.map_err(backup_status)?;
        let blocks = page.blocks.iter().map(|block| block.encode_parts().concat().into()).collect();
        Ok(v1::ReadLogResponse { blocks, base: page.base.get(), committed: page.committed.get() })
    }

    async fn certified_blocks(&self, after: Height) -> Result<v1::GetBlocksResponse, Status> {
        let page = self.require_running()?.core.blocks(after).await?;
        let blocks = page.blocks.iter().map(Encoding::encode).collect();
        Ok(v1::GetBlocksResponse { blocks, base: page.base.get(), head: page.head.get() })
    }
}

/// A snapshot that a backup is reading.
struct Pinned {
    process: Arc<Process>,
    genesis: Genesis,
    pin: SnapshotPin,
}

#[tonic::async_trait]
impl PinnedSnapshot for Pinned {
    fn describe(&self) -> v1::ReadSnapshotResponse {
        let genesis = self.genesis.encode().into();
        let manifest = self.pin.root().clone();
        // Only a Byzantine replica has a key with which to endorse the manifest.
        let signature = self.process.key.get().map(|key| endorse(self.genesis.service, &**key, Digest::of(&manifest)));
        let endorsement = signature.map(|signature| signature.encode()).unwrap_or_default();
        v1::ReadSnapshotResponse { genesis, manifest, endorsement, chunk: Bytes::new() }
    }

    async fn read(&self, digest: &[u8]) -> Result<Bytes, Status> {
        let digest = digest.try_into().ok().map(Digest::from_bytes);
        if let Some(sheet) = digest.and_then(|digest| self.pin.manifest_piece(digest)) {
            return Ok(sheet.clone());
        }
        let digest = digest.filter(|digest| self.pin.has(*digest));
        let digest = digest.ok_or_else(|| Status::invalid_argument("the snapshot has no chunk with this digest"))?;

        let pin = self.pin.clone();
        let disk = Arc::clone(&self.process.disk);
        let read = blocking(move || pin.read(&*disk, digest)).await;
        if self.pin.is_revoked() {
            return Err(Status::aborted(
                "this replica released the snapshot, because its disk is nearly full or its state is in doubt",
            ));
        }
        read.map_err(|error| {
            let status = Status::data_loss(error.to_string());
            if let Some(running) = self.process.running() {
                running.core.repair(digest, error);
            }
            status
        })
    }
}

fn identity_status(error: &IdentityError) -> Status {
    match error {
        IdentityError::OtherGenesis { .. }
        | IdentityError::OtherSlot { .. }
        | IdentityError::ConflictingGenesis { .. }
        | IdentityError::NotInGenesis { .. }
        | IdentityError::Retired { .. } => Status::failed_precondition(error.to_string()),
        IdentityError::Invalid(_) => Status::invalid_argument(error.to_string()),
        IdentityError::Disk { .. } => Status::unavailable(error.to_string()),
        IdentityError::Damaged { .. } | IdentityError::Newer { .. } | IdentityError::Lost { .. } => {
            Status::internal(error.to_string())
        }
    }
}

fn backup_status(refusal: BackupRefusal) -> Status {
    match refusal {
        BackupRefusal::Diverged => Status::unavailable(refusal.to_string()),
        BackupRefusal::NoSnapshot(_) => Status::failed_precondition(refusal.to_string()),
        BackupRefusal::Busy => Status::resource_exhausted(refusal.to_string()),
    }
}
