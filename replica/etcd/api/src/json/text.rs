//! Converts an encoded response to JSON, a piece at a time.
//!
//! A `DynamicMessage` would take about a kilobyte for each key of a range, and all of them at once. This module walks
//! the encoding instead. It relies on how this replica encodes messages: default values are absent, and the elements
//! of a list are adjacent.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;
use tonic::Status;

/// The size after which a piece ends with the current field.
const PIECE_BYTES: usize = 32 << 10;

/// The part of a message's JSON text that has not been written yet.
pub(super) struct Text {
    /// The messages that enclose the next field, from the outermost to the innermost.
    objects: Vec<Object>,
    /// The encoding that has been fed in and not written. It may end within a message, but not within another field.
    input: Bytes,
}

struct Object {
    descriptor: MessageDescriptor,
    /// The size of the fields that have not been started.
    left: usize,
    previous: Option<FieldDescriptor>,
}

impl Text {
    pub fn new(descriptor: MessageDescriptor, message: Bytes) -> Self {
        Text::of_pieces(descriptor, message, 0)
    }

    /// Starts a message of which `missing` bytes are fed in later.
    pub fn of_pieces(descriptor: MessageDescriptor, input: Bytes, missing: usize) -> Self {
        Text { objects: vec![Object { descriptor, left: input.len() + missing, previous: None }], input }
    }

    /// Returns whether the next piece needs a call of [`Text::feed`].
    pub fn wants_fields(&self) -> bool {
        self.input.is_empty() && self.objects.last().is_some_and(|object| object.left > 0)
    }

    pub fn feed(&mut self, fields: Bytes) {
        self.input = fields;
    }

    pub fn is_done(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn next_piece(&mut self) -> Result<Bytes, Status> {
        let mut piece = String::new();
        self.write_piece(&mut piece)?;
        piece.shrink_to_fit();
        Ok(piece.into())
    }

    /// Appends the next piece to `out`.
    pub fn write_piece(&mut self, out: &mut String) -> Result<(), Status> {
        let end = out.len() + PIECE_BYTES;
        while !self.is_done() && !self.wants_fields() && out.len() < end {
            self.step(out).ok_or_else(|| Status::internal("lockstep: failed to convert the response to JSON"))?;
        }
        if self.wants_fields() {
            // An empty slice would keep its buffer charged during the wait for the next one.
            self.input = Bytes::new();
        }
        Ok(())
    }

    /// Writes one field, or the end of a message.
    fn step(&mut self, out: &mut String) -> Option<()> {
        let object = self.objects.last_mut()?;
        if object.left == 0 {
            let closing = match &object.previous {
                // The first field would have written the opening brace.
                None => "{}",
                Some(last) if last.is_list() => "]}",
                Some(_) => "}",
            };
            out.push_str(closing);
            self.objects.pop();
            return Some(());
        }

        // A field starts with its key and a varint, which is either its value or its length.
        let before = self.input.len();
        let (number, wire_type) = decode_key(&mut self.input).ok()?;
        let field = object.descriptor.get_field(number)?;
        let kind = field.kind();
        object.start_value(field, out);
        let varint = decode_varint(&mut self.input).ok()?;
        object.left = object.left.checked_sub(before - self.input.len())?;
        if wire_type == WireType::Varint {
            out.push_str(&scalar(&kind, varint)?);
            return Some(());
        }

        let length = usize::try_from(varint).ok()?;
        object.left = object.left.checked_sub(length)?;
        if let Kind::Message(descriptor) = kind {
            self.objects.push(Object { descriptor, left: length, previous: None });
            return Some(());
        }
        if length > self.input.len() {
            return None;
        }
        let bytes = self.input.split_to(length);
        match kind {
            Kind::String => out.push_str(&Value::from(String::from_utf8_lossy(&bytes)).to_string()),
            Kind::Bytes => {
                out.push('"');
                BASE64_STANDARD.encode_string(&bytes, out);
                out.push('"');
            }
            _ => return None,
        }
        Some(())
    }
}

impl Object {
    /// Writes what precedes a value of this field.
    fn start_value(&mut self, field: FieldDescriptor, out: &mut String) {
        match &self.previous {
            Some(previous) if previous.is_list() && previous.number() == field.number() => {
                // This is a further element of the same list.
                out.push(',');
                return;
            }
            Some(previous) if previous.is_list() => out.push_str("],"),
            Some(_) => out.push(','),
            None => out.push('{'),
        }
        out.extend(["\"", field.name(), if field.is_list() { "\":[" } else { "\":" }]);
        self.previous = Some(field);
    }
}

/// Returns the JSON text of a varint. etcd's responses have no other kinds of numbers.
fn scalar(kind: &Kind, varint: u64) -> Option<String> {
    Some(match kind {
        Kind::Int64 => format!("\"{}\"", varint.cast_signed()),
        Kind::Uint64 => format!("\"{varint}\""),
        Kind::Uint32 => varint.to_string(),
        Kind::Bool => (varint != 0).to_string(),
        Kind::Enum(values) => {
            let number = i32::try_from(varint.cast_signed()).ok()?;
            values.get_value(number).map_or_else(|| number.to_string(), |value| format!("\"{}\"", value.name()))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::{DynamicMessage, SerializeOptions, Value as Field};

    use super::super::routes::DESCRIPTORS;
    use super::*;

    /// Returns a message in which every field is set, down to a depth.
    fn filled(descriptor: &MessageDescriptor, depth: u8) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields().filter(|_| depth > 0) {
            let value = match field.kind() {
                Kind::Message(inner) => Field::Message(filled(&inner, depth - 1)),
                Kind::Enum(values) => Field::EnumNumber(values.values().last().expect("a value").number()),
                Kind::String => Field::String("\"é\\\n".to_owned()),
                Kind::Bytes => Field::Bytes(vec![0xfb; 5000].into()),
                Kind::Int64 => Field::I64(-1),
                Kind::Uint64 => Field::U64(u64::MAX),
                Kind::Uint32 => Field::U32(u32::MAX),
                Kind::Bool => Field::Bool(true),
                kind => panic!("{} has the unsupported kind {kind:?}", field.full_name()),
            };
            message.set_field(&field, if field.is_list() { Field::List(vec![value; 3]) } else { value });
        }
        message
    }

    #[test]
    fn every_response_converts_as_with_prost_reflect() {
        let options = SerializeOptions::new().use_proto_field_name(true);
        for method in DESCRIPTORS.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            for depth in 0..5 {
                let message = filled(&method.output(), depth);
                let (mut text, mut json) = (Text::new(method.output(), message.encode_to_vec().into()), Vec::new());
                while !text.is_done() {
                    let piece = text.next_piece().expect("the message converts");
                    assert!(piece.len() < 2 * PIECE_BYTES);
                    json.extend_from_slice(&piece);
                }
                let expected = message.serialize_with_options(serde_json::value::Serializer, &options).expect("JSON");
                assert_eq!(serde_json::from_slice::<Value>(&json).expect("JSON"), expected, "{}", method.name());
            }
        }
    }
}
