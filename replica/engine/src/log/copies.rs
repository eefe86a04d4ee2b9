//! Copies of single blocks, which stand in for damaged records of the log.
//!
//! A damaged record is not overwritten. Its batch also holds metadata that no peer has, and the next batch names the
//! digest of all of it. The block that a peer supplies therefore goes into a file of its own, until a snapshot covers
//! it. A release without these files sees only the damage, and fetches the rest of its log again.
//!
//! A file is [sealed](crate::sealed), and named after the height and the hash of its block. It holds a version, the
//! block and, in the Byzantine model, the certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use lockstep_consensus::Chain;
use lockstep_proof::{Certificate, Encoding};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, DecodeError, Digest, Height};
use lockstep_wal::Disk;

use crate::damage::Damage;
use crate::sealed;

const VERSION: u16 = 1;
const PREFIX: &str = "block-";

/// What identifies a block without its header: its child's header has both values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    /// The height of the block.
    pub height: Height,
    /// The hash of the block.
    pub hash: Digest,
}

impl BlockId {
    /// Returns whether the block is on the chain and not compacted, so that the log has a place for it.
    pub(crate) fn is_stored_in(self, chain: &Chain) -> bool {
        self.height > chain.base().height && chain.holds_hash(self.height, self.hash)
    }

    /// Returns whether the block is above the chain's base, and not on the chain.
    pub(crate) fn is_detached_from(self, chain: &Chain) -> bool {
        self.height > chain.base().height && !chain.holds_hash(self.height, self.hash)
    }

    /// Returns the id of a block.
    pub fn of(block: &Block) -> Self {
        BlockId { height: block.height(), hash: block.hash() }
    }

    /// Returns the name of the file for a copy of this block.
    pub fn file(self) -> String {
        format!("{PREFIX}{:020}-{}", self.height.get(), self.hash.to_hex())
    }

    /// Returns the block whose copy has this file name, or `None` for any other file.
    pub fn from_file(file: &str) -> Option<Self> {
        let (height, hash) = file.strip_prefix(PREFIX)?.split_once('-')?;
        let id = BlockId { height: Height::new(height.parse().ok()?), hash: Digest::from_hex(hash)? };
        (id.file() == file).then_some(id)
    }
}

/// A block with all that the log stores for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockCopy {
    /// The block.
    pub block: Block,
    /// The certificate that decided it. Only the Byzantine model has one.
    pub certificate: Option<Certificate>,
}

impl BlockCopy {
    /// Writes the file durably.
    ///
    /// # Errors
    /// The disk fails or is full.
    pub fn store(&self, disk: &impl Disk) -> io::Result<()> {
        disk.replace(&BlockId::of(&self.block).file(), &sealed::seal(self.encode()))
    }

    fn encode(&self) -> Vec<u8> {
        let certificate = self.certificate.as_ref().map(Certificate::encode).unwrap_or_default();
        let mut out = Writer::default();
        out.u16(VERSION);
        self.block.write(&mut out);
        out.bytes(&certificate);
        out.finish()
    }

    /// Reads and verifies the file of a block.
    ///
    /// # Errors
    /// The file is missing or damaged.
    pub fn load(disk: &impl Disk, id: BlockId) -> Result<Self, Damage> {
        let file = id.file();
        let contents = sealed::read(disk, &file)?;
        let copy = Self::decode(contents.into()).map_err(|error| Damage::new(&file, error))?;
        if BlockId::of(&copy.block) != id {
            return Err(Damage::new(file, format_args!("it holds block {}", copy.block)));
        }
        Ok(copy)
    }

    fn decode(contents: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(contents);
        let found = reader.u16("version")?;
        if found > VERSION {
            return Err(DecodeError::NewerVersion { what: "copy of a block", found, known: VERSION });
        }
        let block = Block::read(&mut reader)?;
        let encoded_certificate = reader.bytes("certificate")?;
        reader.finish("copy of a block")?;
        let certificate =
            if encoded_certificate.is_empty() { None } else { Some(Certificate::decode(encoded_certificate)?) };
        Ok(BlockCopy { block, certificate })
    }
}

/// Removes the files of these blocks. The next start finds any that remain.
pub(crate) fn remove(disk: &impl Disk, blocks: &[BlockId]) {
    let files: Vec<String> = blocks.iter().map(|id| id.file()).filter(|file| disk.len(file).is_ok()).collect();
    let _ = disk.remove_all(&files);
}

/// The copies on the disk.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// All files. Some may belong to blocks that have left the chain, or have not joined it yet.
    files: BTreeSet<BlockId>,
    /// The hash of each block of the chain that has a file.
    on_chain: BTreeMap<Height, Digest>,
}

impl Copies {
    /// Finds the copies among the files of a directory.
    pub fn among<'a>(files: impl IntoIterator<Item = &'a String>) -> Self {
        let files = files.into_iter().filter_map(|file| BlockId::from_file(file)).collect();
        Copies { files, on_chain: BTreeMap::new() }
    }

    pub fn files(&self) -> &BTreeSet<BlockId> {
        &self.files
    }

    pub fn add_file(&mut self, id: BlockId) {
        self.files.insert(id);
    }

    /// Notes that the chain has this block, so that its file, if there is one, can stand in for it.
    pub fn attach(&mut self, id: BlockId) {
        if self.files.contains(&id) {
            self.on_chain.insert(id.height, id.hash);
        }
    }

    /// Notes that the chain no longer has its blocks from this height on.
    #[inline]
    pub fn detach_from(&mut self, height: Height) {
        if !self.on_chain.is_empty() {
            self.on_chain.split_off(&height);
        }
    }

    /// Returns the block of the chain at this height, if it has a file.
    pub fn at(&self, height: Height) -> Option<BlockId> {
        self.on_chain.get(&height).map(|hash| BlockId { height, hash: *hash })
    }

    /// Forgets the files up to the log's base, and returns them.
    #[inline]
    pub fn take_up_to(&mut self, base: Height) -> Vec<BlockId> {
        let mut unneeded = Vec::new();
        while let Some(&lowest) = self.files.first()
            && lowest.height <= base
        {
            self.files.remove(&lowest);
            self.on_chain.remove(&lowest.height);
            unneeded.push(lowest);
        }
        unneeded
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::block::encode_body;
    use lockstep_types::{BlockHeader, Epoch, LogTime, ServiceId, Slot, View};

    use super::*;

    #[test]
    fn format_is_frozen() {
        let frozen = lockstep_fixtures::Fixtures::of("v9", "block-copy");
        let header = BlockHeader {
            service: ServiceId::from_bytes(*b"a frozen service"),
            epoch: Epoch::new(3),
            view: View::new(4, Slot::new(2)),
            height: Height::new(17),
            parent: Digest::of(b"the block below"),
            body: Digest::ZERO,
            log_time: LogTime::from_millis(1_700_000_000_000),
            change: None,
        };
        let block = Block::new(header, encode_body(&[Bytes::from_static(b"command")]));
        let copy = BlockCopy { block, certificate: None };
        frozen.check("block", &copy, BlockCopy::encode, |bytes| BlockCopy::decode(bytes.into()).unwrap());
        frozen.finish();

        let id = BlockId::of(&copy.block);
        assert_eq!(id.file(), format!("block-00000000000000000017-{}", id.hash.to_hex()));
        assert_eq!(BlockId::from_file(&id.file()), Some(id));
    }
}
