//! What the compiler produces, and its encoding for a pipe or a file.

use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};

use super::split::PARTS_MAX;
use crate::meter::setup::Setup;

/// A digest of all that the native code of a [part](super::split) depends on.
pub(crate) type PartId = blake3::Hash;

/// The native code is in byte strings of the type `B`.
pub(super) struct Output<B> {
    pub setup: Setup,
    pub component: B,
    /// The parts that the component imports, in order.
    pub parts: Vec<PartId>,
    /// The native code of those that the compiler was not told to skip.
    pub compiled: Vec<(PartId, B)>,
}

impl<B: AsRef<[u8]>> Output<B> {
    /// Writes everything but [`Self::compiled`]. Any number of [`write_part`] can follow.
    pub fn write_head<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.setup.write(out).bytes(self.component.as_ref()).list(&self.parts, |id, out| out.raw(id.as_bytes()))
    }
}

pub(super) fn write_part<'a>(out: &'a mut Writer, id: PartId, native: &[u8]) -> &'a mut Writer {
    out.raw(id.as_bytes()).bytes(native)
}

impl<'a> Output<&'a [u8]> {
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let read_id = |reader: &mut Reader<&[u8]>| reader.array("part").map(PartId::from);
        let setup = Setup::read(&mut reader)?;
        let component = reader.bytes("component")?;
        let parts = reader.list(PARTS_MAX, "parts", read_id)?;
        let mut compiled = Vec::new();
        while reader.remaining() > 0 {
            let id = read_id(&mut reader)?;
            let native = reader.bytes("native code")?;
            compiled.push((id, native));
        }
        Ok(Output { setup, component, parts, compiled })
    }
}
