//! The file format of an exported chain. Reading and writing hold one record in memory.
//!
//! The file starts with [`MAGIC`] and the service ID. Each record is a tag, a 32-bit big-endian length, and a value in
//! its canonical encoding. The membership changes come first, then consecutive blocks, and then an end record with the
//! number of the other records.

use std::io::{self, ErrorKind, Read, Write};

use bytes::Bytes;
use lockstep_client::proof::{CertifiedBlock, Encoding, EpochChange};
use lockstep_types::ServiceId;
use lockstep_types::limits::BLOCK_BYTES_MAX;

const MAGIC: &[u8; 17] = b"lockstep chain 1\n";
const CHANGE: u8 = 1;
const BLOCK: u8 = 2;
const END: u8 = 3;

/// The size limit of a record: the largest block, with room for its header and its certificate.
const RECORD_BYTES_MAX: usize = BLOCK_BYTES_MAX + (64 << 10);

/// One entry of an export.
#[derive(Clone, Debug)]
pub enum Record {
    /// A membership change.
    Change(Box<EpochChange>),
    /// A block.
    Block(CertifiedBlock),
}

/// Writes an export.
pub struct ChainWriter<W> {
    out: W,
    records: u64,
}

impl<W: Write> ChainWriter<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// `out` fails.
    pub fn new(mut out: W, service: ServiceId) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        out.write_all(service.as_bytes())?;
        Ok(ChainWriter { out, records: 0 })
    }

    /// Writes a record.
    ///
    /// # Errors
    /// The output fails.
    pub fn write(&mut self, record: &Record) -> io::Result<()> {
        self.records += 1;
        match record {
            Record::Change(change) => self.write_raw(CHANGE, &change.encode()),
            Record::Block(block) => self.write_raw(BLOCK, &block.encode()),
        }
    }

    /// Writes the end record.
    ///
    /// # Errors
    /// The output fails.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_raw(END, &self.records.to_be_bytes())?;
        self.out.flush()
    }

    fn write_raw(&mut self, tag: u8, value: &[u8]) -> io::Result<()> {
        self.out.write_all(&[tag])?;
        let length = u32::try_from(value.len()).map_err(io::Error::other)?;
        self.out.write_all(&length.to_be_bytes())?;
        self.out.write_all(value)
    }
}

/// Reads an export. It checks the format, but not the content.
pub struct ChainReader<R> {
    input: R,
    /// The service that the file names.
    pub service: ServiceId,
    /// The position of the next record.
    offset: u64,
    records: u64,
}

impl<R: Read> ChainReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The input is not an export.
    pub fn new(mut input: R) -> Result<Self, String> {
        let mut magic = [0; MAGIC.len()];
        let mut service = [0; 16];
        match input.read_exact(&mut magic).and_then(|()| input.read_exact(&mut service)) {
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error.to_string()),
            _ if magic != *MAGIC => Err("it is not a file that `lockstep chain export` wrote".to_owned()),
            Err(_) => Err("it is truncated within its header".to_owned()),
            Ok(()) => {
                let offset = (magic.len() + service.len()) as u64;
                Ok(ChainReader { input, service: ServiceId::from_bytes(service), offset, records: 0 })
            }
        }
    }

    /// Returns the next record, or `None` at the regular end of the file.
    ///
    /// # Errors
    /// The input is truncated or damaged.
    pub fn read(&mut self) -> Result<Option<Record>, String> {
        let offset = self.offset;
        let damaged = |cause: &dyn ToString| format!("the record at byte {offset} is damaged: {}", cause.to_string());
        let mut head = [0; 5];
        self.fill(&mut head)?;
        let [tag, length @ ..] = head;
        let length = u32::from_be_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(damaged(&format!("it claims {length} bytes, but the limit is {RECORD_BYTES_MAX}")));
        }
        let mut value = vec![0; length];
        self.fill(&mut value)?;
        self.offset += (head.len() + length) as u64;
        let record = match tag {
            CHANGE => EpochChange::decode(Bytes::from(value)).map(|change| Record::Change(Box::new(change))),
            BLOCK => CertifiedBlock::decode(Bytes::from(value)).map(Record::Block),
            END => return self.check_end(&value).map(|()| None),
            tag => return Err(damaged(&format!("unknown tag {tag}"))),
        };
        self.records += 1;
        record.map(Some).map_err(|error| damaged(&error))
    }

    /// Checks the `count` of the end record, and that nothing follows it.
    fn check_end(&mut self, count: &[u8]) -> Result<(), String> {
        if count != self.records.to_be_bytes() {
            return Err(format!("its end record does not match the {} records before it", self.records));
        }
        match self.input.read(&mut [0]).map_err(|error| error.to_string())? {
            0 => Ok(()),
            _ => Err(format!("data follows its end at byte {}", self.offset)),
        }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), String> {
        self.input.read_exact(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => format!("it is truncated: the record at byte {} is incomplete", self.offset),
            _ => error.to_string(),
        })
    }
}
