//! Frames, in which clients sign their requests, and the block bodies that carry them.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_types::block::{FRAME_TAG, decode_body, encode_body};
use lockstep_types::codec::{ByteString, Reader, Writer};
use lockstep_types::limits::{BLOCK_COMMANDS_MAX, REQUEST_BYTES_MAX};
use lockstep_types::{Change, Command, DecodeError, Digest, Epoch, FeatureLevel, Height, ServiceId, planted};

use crate::signature::signed_digest;
use crate::{Check, Encoding, PublicKey, Request, Signature, Signed, Signer};

/// The maximum size of an encoded frame. It fits the largest request.
pub const FRAME_BYTES_MAX: usize = REQUEST_BYTES_MAX + (4 << 10);
/// The maximum number of requests in a frame.
pub const FRAME_REQUESTS_MAX: usize = 256;

/// The offset of the signed content, which follows the tag and the signature.
const CONTENT_OFFSET: usize = 1 + 64;
/// The number of bytes at the start of a nonce that hold a height.
const SEEN_HEIGHT_BYTES: usize = 5;

/// The fields of a frame, without its digest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct FrameParts<B = Bytes> {
    /// The client's signature.
    pub signature: Signature,
    /// Orders the frames that contain admin requests. The service executes such a frame only if its number is above
    /// that of the last one, so nobody can replay it. It orders a member's capacity reports in the same way. Other
    /// frames have the number 0.
    pub admin_sequence: u64,
    /// The encoded [`Request`]s.
    pub requests: Vec<B>,
}

impl<B: ByteString> FrameParts<B> {
    /// Splits an encoded frame without copying or hashing it.
    ///
    /// # Errors
    /// The input is malformed, has no request or exceeds a limit.
    pub fn parse(bytes: B) -> Result<Self, DecodeError> {
        if bytes.len() > FRAME_BYTES_MAX {
            return Err(DecodeError::OutOfRange { what: "frame size" });
        }
        let mut reader = Reader::new(bytes);
        match reader.u8("frame")? {
            FRAME_TAG => {}
            tag => return Err(DecodeError::UnknownTag { what: "frame", tag }),
        }
        let signature = Signature { bytes: reader.array("signature")?, signer: PublicKey(reader.array("client key")?) };
        reader.array::<16>("frame nonce")?;
        let admin_sequence = reader.u64("admin sequence")?;
        let requests = reader.list(FRAME_REQUESTS_MAX, "number of requests", |reader| reader.bytes("request"))?;
        if requests.is_empty() {
            return Err(DecodeError::OutOfRange { what: "number of requests" });
        }
        reader.finish("frame")?;
        Ok(FrameParts { signature, admin_sequence, requests })
    }
}

/// Requests that a client has signed together. Blocks carry frames unchanged, so a replica cannot invent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    id: Digest,
    parts: FrameParts,
    bytes: Bytes,
}

impl Frame {
    /// The size of a frame apart from its requests, each of which also has a length of 4 bytes.
    pub const OVERHEAD: usize = CONTENT_OFFSET + 32 + 16 + 8 + 4;

    /// Signs encoded requests. `nonce` must be unpredictable, because it shows that a receipt is newer than the frame.
    ///
    /// # Errors
    /// There is no request, or the frame would exceed [`FRAME_BYTES_MAX`] or [`FRAME_REQUESTS_MAX`].
    pub fn sign(
        service: ServiceId,
        signer: &dyn Signer,
        nonce: [u8; 16],
        admin_sequence: u64,
        requests: &[Bytes],
    ) -> Result<Self, DecodeError> {
        let size = Self::OVERHEAD + requests.iter().map(|request| 4 + request.len()).sum::<usize>();
        let mut out = Writer::with_capacity(size);
        out.u8(FRAME_TAG).raw(&[0; 64]).raw(&signer.public_key().0).raw(&nonce).u64(admin_sequence);
        out.list(requests, |request, out| out.bytes(request));
        let mut bytes = out.finish();

        // The signature covers the content, so it replaces the zeros only at the end.
        let id = Digest::of(&bytes[CONTENT_OFFSET..]);
        let signature = signer.sign(&frame_digest(service, id));
        bytes[1..CONTENT_OFFSET].copy_from_slice(&signature.bytes);
        let bytes = Bytes::from(bytes);
        Ok(Frame { id, parts: FrameParts::parse(bytes.clone())?, bytes })
    }

    /// Returns a nonce that starts with the height of the newest receipt that the client has verified. When a block
    /// cannot serve all reads, it prefers the frames with the highest heights, so replays cannot displace new frames.
    pub fn nonce(seen: Height, mut random: [u8; 16]) -> [u8; 16] {
        random[..SEEN_HEIGHT_BYTES].copy_from_slice(&seen.get().to_le_bytes()[..SEEN_HEIGHT_BYTES]);
        random
    }

    /// Returns the height in the [nonce](Self::nonce) of an encoded frame. For any other nonce, it is a random number.
    pub fn seen_height(encoded: &[u8]) -> Option<Height> {
        // The nonce follows the client's key.
        let from_nonce = encoded.get(CONTENT_OFFSET + 32..)?;
        let mut height = [0; 8];
        height[..SEEN_HEIGHT_BYTES].copy_from_slice(from_nonce.get(..SEEN_HEIGHT_BYTES)?);
        Some(Height::new(u64::from_le_bytes(height)))
    }

    /// Decodes a frame. It does not decode the requests: a malformed one gets its own outcome.
    ///
    /// # Errors
    /// See [`FrameParts::parse`].
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let parts = FrameParts::parse(bytes.clone())?;
        Ok(Frame { id: Digest::of(&bytes[CONTENT_OFFSET..]), parts, bytes })
    }

    /// Returns the digest of everything but the signature.
    pub fn id(&self) -> Digest {
        self.id
    }

    /// Returns the client's key.
    pub fn signer(&self) -> PublicKey {
        self.parts.signature.signer
    }

    /// Returns the encoded requests.
    pub fn requests(&self) -> &[Bytes] {
        &self.parts.requests
    }

    /// Returns the encoded frame.
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the membership change and the epoch that it is for, if that is the frame's only request.
    pub fn membership_change(&self) -> Option<(Change, Epoch)> {
        let [request] = self.requests() else { return None };
        match Request::decode(&**request) {
            Ok(Request::ChangeMembers { change, epoch }) => Some((change, epoch)),
            _ => None,
        }
    }
}

fn frame_digest(service: ServiceId, id: Digest) -> Digest {
    signed_digest("lockstep frame", service, id.as_bytes())
}

impl Signed for Frame {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        checks.push(Check { digest: frame_digest(service, self.id), signature: self.parts.signature });
    }
}

impl Encoding for Frame {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(&self.bytes)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Frame::from_bytes(reader.bytes("frame")?)
    }
}

/// The body of a block in the Byzantine model, without its [tick](Self::tick_of) and its [level](Self::level_of).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Body {
    /// Distinct frames with at most [`BLOCK_COMMANDS_MAX`] requests in total.
    pub frames: Vec<Frame>,
    /// Makes the block a snapshot point. A proposer adds this without a client's signature.
    pub snapshot: bool,
}

impl Body {
    /// Returns the encoding for [`Block::new`](lockstep_types::Block::new).
    pub fn to_bytes(&self) -> Bytes {
        self.to_bytes_with_tick(None)
    }

    /// Like [`Self::to_bytes`], for a block that may have a [tick](Self::tick_of).
    pub fn to_bytes_with_tick(&self, tick: Option<u64>) -> Bytes {
        self.to_bytes_with_level(tick, FeatureLevel::BASE)
    }

    /// Like [`Self::to_bytes_with_tick`], for a block that raises the service to a [level](Self::level_of). A block
    /// without a tick raises nothing.
    pub fn to_bytes_with_level(&self, tick: Option<u64>, level: FeatureLevel) -> Bytes {
        // There is room for the tick, the level and the snapshot marker.
        let mut entries = Vec::with_capacity(self.frames.len() + 3);
        if let Some(elapsed) = tick {
            entries.push(Command::Tick { elapsed }.encode());
            // A tick alone stands for the level `CLOCKS`.
            if level > FeatureLevel::CLOCKS {
                entries.push(Command::SetFeatureLevel { level }.encode());
            }
        }
        entries.extend(self.frames.iter().map(|frame| frame.bytes.clone()));
        if self.snapshot {
            entries.push(Command::Snapshot.encode());
        }
        encode_body(&entries)
    }

    /// Returns the microseconds by which an encoded body advances the service clock. From feature level 5 on, that is
    /// the first entry of each block without a membership change.
    pub fn tick_of(body: &[u8]) -> Option<u64> {
        let mut reader = Reader::new(body);
        reader.u32("command count").ok()?;
        let first_entry = reader.bytes("command").ok()?;
        match Command::decode(first_entry) {
            Ok(Command::Tick { elapsed }) => Some(elapsed),
            _ => None,
        }
    }

    /// Returns the feature level that an encoded body needs, and to which it raises a service that is below it. A tick
    /// needs level 5. The block that starts a later level names it in the entry after its tick.
    pub fn level_of(body: &[u8]) -> FeatureLevel {
        let mut reader = Reader::new(body);
        let count = reader.u32("command count").unwrap_or(0);
        Self::level_of_entries((0..count).map_while(|_| reader.bytes("command").ok()))
    }

    /// Like [`Self::level_of`], for a body that has been split into its entries.
    pub fn level_of_entries<'a>(entries: impl IntoIterator<Item = &'a [u8]>) -> FeatureLevel {
        let mut commands = entries.into_iter().map(Command::decode);
        if !matches!(commands.next(), Some(Ok(Command::Tick { .. }))) {
            return FeatureLevel::BASE;
        }
        match commands.next() {
            Some(Ok(Command::SetFeatureLevel { level })) => level.max(FeatureLevel::CLOCKS),
            _ => FeatureLevel::CLOCKS,
        }
    }

    /// Decodes the body of a block.
    ///
    /// # Errors
    /// An entry is not a frame, a frame is repeated, there are too many requests, or this release lacks the body's
    /// feature level.
    pub fn from_bytes(body: &Bytes) -> Result<Self, DecodeError> {
        let mut entries = decode_body(body.clone())?;
        let snapshot = entries.pop_if(|last| Command::decode(&**last) == Ok(Command::Snapshot)).is_some();
        let level = Self::level_of(body);
        if level > FeatureLevel::LATEST {
            return Err(DecodeError::NewerVersion {
                what: "block",
                found: level.get(),
                known: FeatureLevel::LATEST.get(),
            });
        }

        // The frames follow the tick and the level, if the body has those.
        let leading_commands = match level.cmp(&FeatureLevel::CLOCKS) {
            Ordering::Less => 0,
            Ordering::Equal => 1,
            Ordering::Greater => 2,
        };
        let frames = entries.into_iter().skip(leading_commands).map(Frame::from_bytes).collect::<Result<_, _>>()?;
        let body = Body { frames, snapshot };

        let distinct_frames = body.frames.iter().map(Frame::id).collect::<BTreeSet<_>>().len();
        if distinct_frames < body.frames.len() {
            return Err(DecodeError::OutOfRange { what: "repeated frame" });
        }
        if body.requests() > BLOCK_COMMANDS_MAX {
            return Err(DecodeError::OutOfRange { what: "number of requests in a block" });
        }
        Ok(body)
    }

    /// Returns the number of requests.
    pub fn requests(&self) -> usize {
        self.frames.iter().map(|frame| frame.requests().len()).sum()
    }
}

impl Signed for Body {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        if !planted!("proposed-frames-unverified") {
            for frame in &self.frames {
                frame.collect_checks(service, checks);
            }
        }
    }
}
