//! The definitions of a machine's indexes, and how far each is built.

use bytes::Bytes;
use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::outbox::{NAME_BYTES_MAX, is_name};

use super::json::{Json, Malformed};
use super::{ENTRIES, order};
use crate::store::Store;

/// The most indexes that code can declare.
pub const INDEXES_MAX: usize = 32;
/// The limit for those together with the ones that are still being removed.
pub(super) const CATALOG_MAX: usize = 4 * INDEXES_MAX;
const FIELDS_MAX: usize = 8;
/// The size limit of a prefix, and of the path of a field.
const TEXT_BYTES_MAX: usize = 256;

/// What a machine declares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Definition {
    pub name: String,
    pub prefix: String,
    /// The path of each field, with dots between its names.
    pub fields: Vec<String>,
    pub is_unique: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The index holds the records up to this key, and those that calls have written since its declaration.
    Building(Option<Bytes>),
    Ready,
    /// The index is no longer declared, and its entries are being removed.
    Dropped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Index {
    /// Keeps the entries apart from those of a dropped index with the same name.
    pub id: u32,
    pub definition: Definition,
    pub state: State,
}

/// The start of a record's entry: the table, the index and the values of its fields.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub bytes: Vec<u8>,
    /// Whether a field is `null` or missing. As in SQL, such a record is never a duplicate.
    pub has_null: bool,
}

impl Definition {
    /// Reads `{NAME: {"prefix": TEXT, "fields": [PATH, …], "unique": BOOLEAN}, …}`. The result is sorted by name.
    pub(super) fn parse_all(text: &[u8]) -> Result<Vec<Definition>, String> {
        let members =
            Json::parse(text).and_then(Json::member_list).map_err(|_| "the declaration is not a JSON object")?;
        if members.len() > INDEXES_MAX {
            return Err(format!("a machine may have {INDEXES_MAX} at most"));
        }

        let mut definitions = Vec::new();
        for (name, value) in members {
            definitions.push(Self::parse(name, value)?);
        }
        definitions.sort_by(|left, right| left.name.cmp(&right.name));
        if let Some(pair) = definitions.windows(2).find(|pair| pair[0].name == pair[1].name) {
            return Err(format!("{} is declared twice", pair[0].name));
        }
        Ok(definitions)
    }

    /// Reads one member of a declaration.
    fn parse(name: &[u8], value: Json<'_>) -> Result<Definition, String> {
        let name = match Json::String(name).text() {
            Ok(name) if is_name(&name) => name,
            _ => return Err("a name must be 1 to 63 letters, digits, -, _ or .".into()),
        };
        let mut definition = Definition { name, ..Definition::default() };
        let problem = match definition.read_members(value) {
            Err(Malformed) => "may have only a prefix, a list of fields and the flag unique",
            Ok(()) if !definition.is_bounded() => "needs 1 to 8 fields, and a prefix and paths of at most 256 bytes",
            Ok(()) => return Ok(definition),
        };
        Err(format!("{} {problem}", definition.name))
    }

    /// Sets the prefix, the fields and the flag from the members of an object.
    fn read_members(&mut self, object: Json<'_>) -> Result<(), Malformed> {
        for member in object.member_list()? {
            match member {
                (b"prefix", text) => self.prefix = text.text()?,
                (b"fields", list) => {
                    self.fields = list.items()?.into_iter().map(Json::text).collect::<Result<_, _>>()?
                }
                (b"unique", Json::Bool(is_unique)) => self.is_unique = is_unique,
                _ => return Err(Malformed),
            }
        }
        Ok(())
    }

    /// Returns whether the number of fields, and the sizes of their paths and of the prefix, are within their limits.
    fn is_bounded(&self) -> bool {
        (1..=FIELDS_MAX).contains(&self.fields.len())
            && self.fields.iter().chain([&self.prefix]).all(|text| text.len() <= TEXT_BYTES_MAX)
    }
}

impl Index {
    /// Returns the start of all its entries.
    pub(super) fn start(&self) -> Vec<u8> {
        [&[ENTRIES][..], &self.id.to_be_bytes()].concat()
    }

    /// Returns the part of a key after the prefix, if the index covers the key.
    pub(super) fn suffix<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.state == State::Dropped {
            return None;
        }
        key.strip_prefix(self.definition.prefix.as_bytes())
    }

    /// Returns the head of a record's entry. A value that is not a JSON object has no entry.
    ///
    /// # Errors
    /// A field has no place in the order.
    pub(super) fn head(&self, record: &[u8]) -> Result<Option<Head>, String> {
        let Ok(record @ Json::Object(_)) = Json::parse(record) else { return Ok(None) };
        let mut head = Head { bytes: self.start(), has_null: false };
        for path in &self.definition.fields {
            let Ok(value) = field_at(record, path) else { return Ok(None) };
            head.has_null |= value == Json::Null;
            order::append(&mut head.bytes, value).map_err(|kind| format!("its field {path} is {kind}"))?;
        }
        Ok(Some(head))
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        let Definition { name, prefix, fields, is_unique } = &self.definition;
        out.u32(self.id).bytes(name.as_bytes()).bytes(prefix.as_bytes());
        out.list(fields, |field, out| out.bytes(field.as_bytes())).u8((*is_unique).into());
        match &self.state {
            State::Building(last) => out.u8(0).option(last.as_ref(), |last, out| out.bytes(last)),
            State::Ready => out.u8(1),
            State::Dropped => out.u8(2),
        }
    }

    fn read(reader: &mut Reader) -> Result<Index, DecodeError> {
        let id = reader.u32("index")?;
        let name = reader.text(NAME_BYTES_MAX, "name")?;
        let prefix = reader.text(TEXT_BYTES_MAX, "prefix")?;
        let fields = reader.list(FIELDS_MAX, "fields", |reader| reader.text(TEXT_BYTES_MAX, "field"))?;
        let definition = Definition { name, prefix, fields, is_unique: reader.flag("unique")? };
        let state = match reader.u8("state of an index")? {
            0 => State::Building(reader.option(|reader| reader.bytes("key"))?),
            1 => State::Ready,
            2 => State::Dropped,
            tag => return Err(DecodeError::UnknownTag { what: "state of an index", tag }),
        };

        let is_too_long = matches!(&state, State::Building(Some(key)) if key.len() > Store::KEY_BYTES_MAX);
        if is_too_long || !is_name(&definition.name) || !definition.is_bounded() {
            return Err(DecodeError::OutOfRange { what: "index" });
        }
        Ok(Index { id, definition, state })
    }
}

/// Returns the value at a path with dots between its names. It is `null` if the path leads nowhere.
fn field_at<'a>(record: Json<'a>, path: &str) -> Result<Json<'a>, Malformed> {
    let mut value = record;
    for name in path.split('.') {
        value = match value {
            Json::Object(_) => value.member(name)?.unwrap_or(Json::Null),
            _ => Json::Null,
        };
    }
    Ok(value)
}

pub(super) fn encode(catalog: &[Index]) -> Bytes {
    Writer::encode(|out| out.list(catalog, Index::write))
}

pub(crate) fn decode(bytes: Bytes) -> Result<Vec<Index>, DecodeError> {
    Reader::decode(bytes, |reader| reader.list(CATALOG_MAX, "indexes", Index::read))
}
