//! Encodes the response to a write in pieces, so that its size is not bounded by the replica's memory.
//!
//! The write has taken effect before that size is known, so refusing the response would lose it. An [`Outline`] holds
//! everything but the keys, which each piece reads from the history. A protocol buffer has the length of a nested
//! message before its fields, so the keys are also read once to measure them.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};

use crate::layout::Position;
use crate::range::load;
use crate::response::render_omitting;
use crate::view::{Budget, View};
use crate::{Error, Operation, Receipt, Response, header_of, pb};

/// The numbers of the fields that hold the keys of a range, a put and a delete, and the responses of a transaction.
const RANGE_KEYS: u32 = 2;
const PUT_KEY: u32 = 2;
const DELETE_KEYS: u32 = 3;
const TXN_RESPONSES: u32 = 3;

/// The place of the keys of one range, put or delete.
#[derive(Debug)]
pub(crate) enum Keys {
    /// The events that a range has found just before a position. `fields` selects the fields of each key.
    Range { fields: Box<pb::RangeRequest>, before: Position, positions: Vec<Position> },
    /// The values that consecutive events have replaced.
    Replaced { first: Position, events: u32 },
}

impl Keys {
    fn len(&self) -> usize {
        match self {
            Keys::Range { positions, .. } => positions.len(),
            Keys::Replaced { events, .. } => *events as usize,
        }
    }

    /// Returns one of the keys, or `None` if its event replaced nothing.
    fn get(&self, view: View<'_>, index: usize) -> Result<Option<pb::KeyValue>, Error> {
        match self {
            Keys::Range { fields, positions, .. } => {
                let event = view.event(positions[index]).ok_or(Error::Compacted)?;
                let mut unlimited = Budget { entries: 0, bytes: usize::MAX };
                load(view, fields, event.key(), &event.meta, &mut unlimited).map(Some)
            }
            Keys::Replaced { first, .. } => {
                let position = Position { index: first.index + index as u32, ..*first };
                let event = view.event(position).ok_or(Error::Compacted)?;
                Ok(view.replaced_by(&event))
            }
        }
    }

    /// Checks that a view still has all of the keys.
    fn check(&self, view: View<'_>) -> Result<(), Error> {
        let (Keys::Range { before: oldest, .. } | Keys::Replaced { first: oldest, .. }) = self;
        if self.len() == 0 || view.head().retained <= *oldest { Ok(()) } else { Err(Error::Compacted) }
    }
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    /// Keys, and the number of their field.
    Keys(Keys, u32),
}

/// The encoding of a response, without its keys.
#[derive(Debug, Default)]
pub struct Outline {
    parts: Vec<Part>,
    bytes: usize,
}

/// The start of a piece. The default is that of the first one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor {
    part: usize,
    key: usize,
}

impl Outline {
    /// Outlines the message that answers an executed operation, such as a `TxnResponse`, with the given header.
    ///
    /// # Errors
    /// As for [`render`](crate::render), but a key needs only a few bytes of the budget unless it must be sorted.
    pub fn new(
        view: View<'_>,
        operation: &Operation,
        receipt: &Receipt,
        header: Option<pb::ResponseHeader>,
        budget: &mut Budget,
    ) -> Result<Self, Error> {
        let mut omitted = Vec::new();
        let mut response = render_omitting(Some(view), operation, receipt, Some(&mut omitted), budget)?;
        *header_of(&mut response) = header;
        let mut outline = Outline::default();
        outline.add(view, response, &mut omitted.into_iter())?;
        Ok(outline)
    }

    /// Returns the size of all pieces.
    pub fn encoded_len(&self) -> usize {
        self.bytes
    }

    /// Returns the memory of the outline itself.
    pub fn memory(&self) -> usize {
        let content = |part: &Part| match part {
            Part::Encoded(bytes) => bytes.capacity(),
            Part::Keys(Keys::Range { positions, .. }, _) => size_of::<pb::RangeRequest>() + size_of_val(&**positions),
            Part::Keys(Keys::Replaced { .. }, _) => 0,
        };
        self.parts.iter().map(|part| size_of::<Part>() + content(part)).sum()
    }

    /// Returns a piece, and the start of the next one. It ends with the key with which it reaches `piece_bytes`.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the view has lost the history.
    pub fn piece(&self, view: View<'_>, mut at: Cursor, piece_bytes: usize) -> Result<(Bytes, Option<Cursor>), Error> {
        let mut piece = Vec::new();
        while piece.len() < piece_bytes
            && let Some(part) = self.parts.get(at.part)
        {
            match part {
                Part::Encoded(bytes) => piece.extend_from_slice(bytes),
                Part::Keys(keys, field) => {
                    keys.check(view)?;
                    while at.key < keys.len() && piece.len() < piece_bytes {
                        if let Some(kv) = keys.get(view, at.key)? {
                            message::encode(*field, &kv, &mut piece);
                        }
                        at.key += 1;
                    }
                    if at.key < keys.len() {
                        // The piece is full, and the next one continues within this part.
                        break;
                    }
                }
            }
            at = Cursor { part: at.part + 1, key: 0 };
        }
        piece.shrink_to_fit();
        let next = if at.part < self.parts.len() { Some(at) } else { None };
        Ok((piece.into(), next))
    }

    /// Appends the fields of a response. `omitted` has the keys of its ranges, puts and deletes in their order.
    fn add(&mut self, view: View<'_>, response: Response, omitted: &mut std::vec::IntoIter<Keys>) -> Result<(), Error> {
        let (fields, field) = match response {
            Response::ResponseRange(range) => (range.encode_to_vec(), RANGE_KEYS),
            Response::ResponsePut(put) => (put.encode_to_vec(), PUT_KEY),
            Response::ResponseDeleteRange(delete) => (delete.encode_to_vec(), DELETE_KEYS),
            Response::ResponseTxn(mut txn) => {
                let responses = std::mem::take(&mut txn.responses);
                self.push(txn.encode_to_vec());
                for response in responses.into_iter().filter_map(|nested| nested.response) {
                    self.add_nested(view, response, omitted)?;
                }
                return Ok(());
            }
        };
        self.push(fields);

        // Read the keys once, only to measure them.
        let keys = omitted.next().expect("the renderer has omitted the keys of each such response");
        keys.check(view)?;
        for index in 0..keys.len() {
            self.bytes += keys.get(view, index)?.map_or(0, |kv| message::encoded_len(field, &kv));
        }
        self.parts.push(Part::Keys(keys, field));
        Ok(())
    }

    /// Appends a response of a transaction, which is a field of a `ResponseOp`.
    fn add_nested(
        &mut self,
        view: View<'_>,
        response: Response,
        omitted: &mut std::vec::IntoIter<Keys>,
    ) -> Result<(), Error> {
        let field = match response {
            Response::ResponseRange(_) => 1,
            Response::ResponsePut(_) => 2,
            Response::ResponseDeleteRange(_) => 3,
            Response::ResponseTxn(_) => 4,
        };
        let mut inner = Outline::default();
        inner.add(view, response, omitted)?;

        // Two messages enclose the fields: the `ResponseOp`, and within it the response itself.
        let response_start = start_of(field, inner.bytes);
        let response_op_start = start_of(TXN_RESPONSES, response_start.len() + inner.bytes);
        self.push([response_op_start, response_start].concat());
        self.bytes += inner.bytes;
        self.parts.append(&mut inner.parts);
        Ok(())
    }

    fn push(&mut self, encoded: Vec<u8>) {
        self.bytes += encoded.len();
        self.parts.push(Part::Encoded(encoded));
    }
}

/// Encodes what precedes a nested message of this size.
fn start_of(field: u32, bytes: usize) -> Vec<u8> {
    let mut start = Vec::new();
    encode_key(field, WireType::LengthDelimited, &mut start);
    encode_varint(bytes as u64, &mut start);
    start
}
