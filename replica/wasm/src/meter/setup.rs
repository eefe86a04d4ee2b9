//! What the host needs besides native code to run a component, and its encoding for the compiler process.

use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};

use crate::rules::MEMORIES_MAX;

/// The size of a WebAssembly page, which is a multiple of every host's page size.
pub(crate) const PAGE_BYTES: u64 = 64 << 10;

pub(crate) struct Setup {
    /// The steps that an instantiation costs, apart from the size of the memories and the start functions.
    pub instantiation_steps: u64,
    /// The encoded source map in the positions of the new code, or nothing.
    pub source_map: Vec<u8>,
    /// Whether the component has the export [`RESTORE_EXPORT`](super::restorer::RESTORE_EXPORT).
    pub is_restorable: bool,
    pub images: Vec<Image>,
    /// For each memory in the order of creation, the position of its image.
    pub memories: Vec<u32>,
}

/// The initial state of a memory. The sizes and the start are whole pages.
pub(crate) struct Image {
    pub memory_bytes: u64,
    /// The address of `data`. The rest of the memory is zero.
    pub start: u64,
    pub data: Vec<u8>,
}

impl Setup {
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.instantiation_steps).bytes(&self.source_map).u8(self.is_restorable.into());
        out.list(&self.images, |image, out| out.u64(image.memory_bytes).u64(image.start).bytes(&image.data));
        out.list(&self.memories, |position, out| out.u32(*position))
    }

    pub fn read(reader: &mut Reader<&[u8]>) -> Result<Setup, DecodeError> {
        let image = |reader: &mut Reader<&[u8]>| {
            let memory_bytes = reader.u64("memory size")?;
            let start = reader.u64("address")?;
            Ok(Image { memory_bytes, start, data: reader.bytes("data")?.to_vec() })
        };
        Ok(Setup {
            instantiation_steps: reader.u64("steps")?,
            source_map: reader.bytes("source map")?.to_vec(),
            is_restorable: reader.flag("restorer")?,
            images: reader.list(MEMORIES_MAX as usize, "images", image)?,
            memories: reader.list(MEMORIES_MAX as usize, "memories", |reader| reader.u32("image"))?,
        })
    }
}
