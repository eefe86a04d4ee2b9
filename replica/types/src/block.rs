//! Blocks, the entries of the replicated log. A block is a header and a batch of commands.
//!
//! The hash of a block is the BLAKE3 digest of its encoded header. The header contains the digest of the body and the
//! hash of the parent, so a block's hash identifies the whole log up to that block.
//!
//! ```text
//! height 1                    height 2
//! header 1: parent = zero     header 2: parent = digest(header 1)
//!           body = digest(b1)           body = digest(b2)
//! b1: count 0                 b2: count 2, (length, command), (length, command)
//! ```

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use crate::codec::{ByteString, DecodeError, Reader, Writer};
use crate::ids::{Digest, Epoch, Height, LogTime, ServiceId, View};
use crate::limits::{BLOCK_BYTES_MAX, BLOCK_COMMANDS_MAX, FORMAT_VERSION};
use crate::membership::Change;

/// The maximum size of an encoded header.
pub const HEADER_BYTES_MAX: usize = 2 + 16 + 8 + 12 + 8 + 32 + 32 + 8 + Change::BYTES_MAX;

/// The first byte of a body entry that holds signed requests. Only the Byzantine model has such entries.
pub const FRAME_TAG: u8 = 0x80;

/// The metadata of a block, including its position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlockHeader {
    /// The service to which the block belongs.
    pub service: ServiceId,
    /// The epoch of the configuration in force at this height.
    pub epoch: Epoch,
    /// The view in which the block was proposed. Never lower than the parent's.
    pub view: View,
    /// The parent's height plus one.
    pub height: Height,
    /// The hash of the previous block, or [`Digest::ZERO`] for the first block.
    pub parent: Digest,
    /// The digest of the encoded body.
    pub body: Digest,
    /// The block's timestamp. Never lower than the parent's.
    pub log_time: LogTime,
    /// A membership change, which applies above this height. The change is part of the header so that the membership
    /// can be derived without reading bodies. Its block has no commands, except for the admin's signed request for it
    /// in the Byzantine model.
    pub change: Option<Change>,
}

impl BlockHeader {
    /// Returns the canonical encoding, which has at most [`HEADER_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::with_capacity(HEADER_BYTES_MAX);
        out.u16(FORMAT_VERSION)
            .raw(self.service.as_bytes())
            .u64(self.epoch.get())
            .view(self.view)
            .height(self.height)
            .raw(self.parent.as_bytes())
            .raw(self.body.as_bytes())
            .u64(self.log_time.as_millis());
        Change::write(self.change.as_ref(), &mut out);
        out.finish()
    }

    /// Reads a header from `reader`.
    ///
    /// # Errors
    /// The input is truncated, has an unknown change, or has a version newer than [`FORMAT_VERSION`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.version("block")?;
        Ok(BlockHeader {
            service: reader.service("block service")?,
            epoch: reader.epoch("block epoch")?,
            view: reader.view("block view")?,
            height: reader.height("block height")?,
            parent: reader.digest("block parent")?,
            body: reader.digest("block body digest")?,
            log_time: reader.log_time("block log time")?,
            change: Change::read(reader)?,
        })
    }
}

/// Identifies a block. References are ordered by rank: view first, then height.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockRef {
    /// The view in the block's header.
    pub view: View,
    /// The height of the block.
    pub height: Height,
    /// The hash of the block.
    pub hash: Digest,
}

impl BlockRef {
    /// The position before the first block.
    pub const GENESIS: BlockRef = BlockRef { view: View::ZERO, height: Height::ZERO, hash: Digest::ZERO };

    /// Returns the view and the height. Elections compare chains by the rank of their last block.
    pub fn rank(&self) -> (View, Height) {
        (self.view, self.height)
    }
}

impl fmt::Display for BlockRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.height, self.view)
    }
}

/// A header with its hash and its encoded commands. Every constructor computes or verifies both the body digest and the
/// hash.
///
/// A block is a single shared pointer. That makes clones cheap and keeps the enums that may hold a block small.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Block(Arc<Parts>);

#[derive(PartialEq, Eq, Hash)]
struct Parts {
    header: BlockHeader,
    hash: Digest,
    body: Bytes,
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { header, hash, body } = &*self.0;
        f.debug_struct("Block").field("header", header).field("hash", hash).field("body", body).finish()
    }
}

impl Block {
    /// Creates a block from a body made by [`encode_body`]. Overwrites `header.body` with the digest of the body.
    pub fn new(mut header: BlockHeader, body: Bytes) -> Self {
        header.body = Digest::of(&body);
        Block(Arc::new(Parts { header, hash: Digest::of(&header.encode()), body }))
    }

    /// Returns the header.
    pub fn header(&self) -> &BlockHeader {
        &self.0.header
    }

    /// Returns the hash.
    pub fn hash(&self) -> Digest {
        self.0.hash
    }

    /// Returns the height.
    pub fn height(&self) -> Height {
        self.0.header.height
    }

    /// Returns the view in which the block was proposed.
    pub fn view(&self) -> View {
        self.0.header.view
    }

    /// Returns the view, height and hash.
    pub fn reference(&self) -> BlockRef {
        BlockRef { view: self.0.header.view, height: self.0.header.height, hash: self.0.hash }
    }

    /// Returns the encoded commands.
    pub fn body(&self) -> &Bytes {
        &self.0.body
    }

    /// Returns the encoded header and body. Their concatenation is the encoded block.
    pub fn encode_parts(&self) -> [Bytes; 2] {
        [Bytes::from(self.0.header.encode()), self.0.body.clone()]
    }

    /// Appends the encoded block with its length.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.nested(|out| _ = out.raw(&self.0.header.encode()).raw(&self.0.body))
    }

    /// Reads what [`Block::write`] wrote.
    ///
    /// # Errors
    /// See [`Block::decode`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Block::decode(reader.bytes("block")?)
    }

    /// Decodes a block and verifies its body against its header.
    ///
    /// # Errors
    /// The header does not decode, or the body is too large, is malformed or does not match its digest. A block with
    /// both commands and a membership change is invalid too.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let header = BlockHeader::decode(&mut reader)?;
        let body = reader.raw(reader.remaining(), "block body")?;
        if Digest::of(&body) != header.body {
            return Err(DecodeError::OutOfRange { what: "block body digest" });
        }
        let commands = decode_body(&*body)?;
        // In the Byzantine model, a change comes with one frame, which holds the admin's signed request for it.
        if header.change.is_some() && !matches!(commands[..], [] | [[FRAME_TAG, ..]]) {
            return Err(DecodeError::OutOfRange { what: "body of a block with a change" });
        }
        Ok(Block(Arc::new(Parts { header, hash: Digest::of(&header.encode()), body })))
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reference().fmt(f)
    }
}

/// Encodes commands as a block body: their count, then each command with its length.
pub fn encode_body(commands: &[Bytes]) -> Bytes {
    let size = 4 + commands.iter().map(|command| 4 + command.len()).sum::<usize>();
    let mut out = Writer::with_capacity(size);
    out.u32(u32::try_from(commands.len()).expect("a block holds few commands"));
    for command in commands {
        out.bytes(command);
    }
    Bytes::from(out.finish())
}

/// Splits a block body into its commands, without copying them.
///
/// # Errors
/// The body is truncated, has trailing bytes, or exceeds [`BLOCK_COMMANDS_MAX`] or [`BLOCK_BYTES_MAX`].
pub fn decode_body<B: ByteString>(body: B) -> Result<Vec<B>, DecodeError> {
    if body.len() > BLOCK_BYTES_MAX {
        return Err(DecodeError::OutOfRange { what: "block size" });
    }
    let mut reader = Reader::new(body);
    let count = reader.u32("command count")? as usize;
    if count > BLOCK_COMMANDS_MAX {
        return Err(DecodeError::OutOfRange { what: "command count" });
    }
    let commands = (0..count).map(|_| reader.bytes("command")).collect::<Result<Vec<_>, _>>()?;
    reader.finish("block body")?;
    Ok(commands)
}
