//! The requests that a frame can contain, and the replies to those that read Lockstep's own state.

use bytes::Bytes;
use lockstep_types::codec::{ByteString, Reader, Writer};
use lockstep_types::limits::{IDEMPOTENCY_KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use lockstep_types::{
    Capacity, Change, Command, DecodeError, Deployment, Epoch, FeatureLevel, MachineEvent, MachineStatus, SessionId,
};

use crate::{Encoding, PublicKey};

// The tags continue those of `Command`, with a gap.
const KEYED: u8 = 64;
const QUERY: u8 = 65;
const EVENTS: u8 = 66;
const MACHINE_STATUS: u8 = 67;
const CLIENT_KEYS: u8 = 68;
const ADD_CLIENT_KEY: u8 = 69;
const REVOKE_CLIENT_KEY: u8 = 70;
const CHANGE_MEMBERS: u8 = 71;
const REPORT_CAPACITY: u8 = 72;

/// One request in a frame. A faulty replica can put a frame into the log again, so no request has an effect twice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum Request<B = Bytes> {
    /// A session command, or one of the admin commands `Snapshot`, `UploadCode`, `ActivateCode`, `SetQuota` and
    /// `Import`. Other commands are invalid.
    Command(Command<B>),
    /// A [`Command::Execute`] that also has an idempotency key. The key alone would not stop a replay after it expires.
    Keyed {
        /// The session.
        session: SessionId,
        /// The sequence number in the session.
        sequence: u64,
        /// The client has received all replies up to this number.
        acknowledged: u64,
        /// The idempotency key.
        key: B,
        /// The request to the state machine.
        body: B,
    },
    /// A read of the state machine.
    Query(B),
    /// Reads the events above this sequence number. The reply is an [`EventPage`].
    Events(u64),
    /// Reads the machine's status. See [`decode_machine_status`].
    MachineStatus,
    /// Reads the authorized client keys. See [`decode_client_keys`].
    ClientKeys,
    /// Authorizes a client key. This is an admin request.
    AddClientKey(PublicKey),
    /// Revokes a client key, which also ends the use of its sessions. This is an admin request.
    RevokeClientKey(PublicKey),
    /// Changes the membership. This is an admin request, and it must be the only one in its frame.
    ChangeMembers {
        /// The change.
        change: Change,
        /// The current epoch. The change is refused in any other.
        epoch: Epoch,
    },
    /// States what a member can hold, for the automatic quota. Only a replica's key may sign it.
    ReportCapacity(Capacity),
}

impl Request {
    /// Returns the canonical encoding.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        match self {
            Request::Command(command) => return command.encode(),
            Request::Keyed { session, sequence, acknowledged, key, body } => {
                out.u8(KEYED).height(session.height).u32(session.index);
                out.u64(*sequence).u64(*acknowledged).bytes(key).bytes(body)
            }
            Request::Query(body) => out.u8(QUERY).bytes(body),
            Request::Events(after) => out.u8(EVENTS).u64(*after),
            Request::MachineStatus => out.u8(MACHINE_STATUS),
            Request::ClientKeys => out.u8(CLIENT_KEYS),
            Request::AddClientKey(key) => out.u8(ADD_CLIENT_KEY).raw(&key.0),
            Request::RevokeClientKey(key) => out.u8(REVOKE_CLIENT_KEY).raw(&key.0),
            Request::ChangeMembers { change, epoch } => out.u8(CHANGE_MEMBERS).u64(epoch.get()).bytes(&change.encode()),
            Request::ReportCapacity(capacity) => capacity.write(out.u8(REPORT_CAPACITY)),
        };
        out.finish().into()
    }
}

impl<B: ByteString> Request<B> {
    /// Decodes a request without copying its body.
    ///
    /// # Errors
    /// The input is malformed or exceeds a limit.
    pub fn decode(bytes: B) -> Result<Self, DecodeError> {
        if bytes.first().is_none_or(|tag| *tag < KEYED) {
            return Command::decode(bytes).map(Request::Command);
        }
        let mut reader = Reader::new(bytes);
        let sized = |reader: &mut Reader<B>, sizes: std::ops::RangeInclusive<usize>, what| {
            let bytes = reader.bytes(what)?;
            if sizes.contains(&bytes.len()) { Ok(bytes) } else { Err(DecodeError::OutOfRange { what }) }
        };
        let request = match reader.u8("request")? {
            KEYED => Request::Keyed {
                session: SessionId { height: reader.height("session height")?, index: reader.u32("session index")? },
                sequence: reader.u64("sequence")?,
                acknowledged: reader.u64("acknowledged")?,
                key: sized(&mut reader, 1..=IDEMPOTENCY_KEY_BYTES_MAX, "idempotency key")?,
                body: sized(&mut reader, 0..=REQUEST_BYTES_MAX, "request body")?,
            },
            QUERY => Request::Query(sized(&mut reader, 0..=REQUEST_BYTES_MAX, "request body")?),
            EVENTS => Request::Events(reader.u64("event number")?),
            MACHINE_STATUS => Request::MachineStatus,
            CLIENT_KEYS => Request::ClientKeys,
            ADD_CLIENT_KEY => Request::AddClientKey(PublicKey(reader.array("client key")?)),
            REVOKE_CLIENT_KEY => Request::RevokeClientKey(PublicKey(reader.array("client key")?)),
            CHANGE_MEMBERS => Request::ChangeMembers {
                epoch: reader.epoch("epoch")?,
                change: Change::decode(Bytes::copy_from_slice(&reader.bytes("change")?))?,
            },
            REPORT_CAPACITY => Request::ReportCapacity(Capacity::read(&mut reader)?),
            tag => return Err(DecodeError::UnknownTag { what: "request", tag }),
        };
        reader.finish("request")?;
        Ok(request)
    }

    /// Returns true if only the admin key may sign this request.
    pub fn needs_admin(&self) -> bool {
        use Command::{ActivateCode, Import, SetQuota, Snapshot, UploadCode};
        matches!(
            self,
            Request::Command(Snapshot | UploadCode { .. } | ActivateCode { .. } | SetQuota { .. } | Import(_))
                | Request::AddClientKey(_)
                | Request::RevokeClientKey(_)
                | Request::ChangeMembers { .. }
        )
    }
}

/// The reply to [`Request::Events`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct EventPage {
    /// The sequence number of the newest event that was dropped from the history. If the request named a lower number,
    /// the page is empty.
    pub compacted: u64,
    /// The sequence number of the newest event.
    pub last: u64,
    /// The next events, in order.
    pub events: Vec<MachineEvent>,
}

impl Encoding for EventPage {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.compacted).u64(self.last);
        out.list(&self.events, |event, out| out.u64(event.sequence).bytes(event.topic.as_bytes()).bytes(&event.payload))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let compacted = reader.u64("compacted event")?;
        let last = reader.u64("last event")?;
        let events = reader.list(usize::MAX, "events", |reader| {
            let sequence = reader.u64("event number")?;
            let topic = String::from_utf8(reader.bytes("topic")?.into());
            let topic = topic.map_err(|_| DecodeError::OutOfRange { what: "topic" })?;
            Ok(MachineEvent { sequence, topic, payload: reader.bytes("payload")? })
        })?;
        Ok(EventPage { compacted, last, events })
    }
}

/// Encodes the reply to [`Request::MachineStatus`].
pub fn encode_machine_status(status: &MachineStatus) -> Bytes {
    let MachineStatus { feature_level, deployment, last_event, compacted_event, timers, idempotency_keys } = status;
    let mut out = Writer::default();
    deployment.write(out.u16(feature_level.get()));
    out.u64(*last_event).u64(*compacted_event).u64(*timers).u64(*idempotency_keys);
    out.finish().into()
}

/// Decodes the reply to [`Request::MachineStatus`].
///
/// # Errors
/// The reply is malformed.
pub fn decode_machine_status(reply: Bytes) -> Result<MachineStatus, DecodeError> {
    let mut reader = Reader::new(reply);
    let status = MachineStatus {
        feature_level: FeatureLevel::new(reader.u16("feature level")?),
        deployment: Deployment::read(&mut reader)?,
        last_event: reader.u64("last event")?,
        compacted_event: reader.u64("compacted event")?,
        timers: reader.u64("timers")?,
        idempotency_keys: reader.u64("idempotency keys")?,
    };
    reader.finish("machine status")?;
    Ok(status)
}

/// Decodes the reply to [`Request::ClientKeys`], which is the concatenation of the keys in ascending order.
///
/// # Errors
/// The reply is malformed.
pub fn decode_client_keys(reply: &[u8]) -> Result<Vec<PublicKey>, DecodeError> {
    match reply.as_chunks() {
        (keys, []) => Ok(keys.iter().copied().map(PublicKey).collect()),
        _ => Err(DecodeError::Truncated { what: "client key" }),
    }
}
