//! The files `lost-blocks-*.txt`. They are text for an administrator, and no program reads them.

use std::fmt::{self, Display};
use std::io;

use bytes::Bytes;
use lockstep_types::block::decode_body;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Block, BlockRef, Command, caller};
use lockstep_wal::Disk;

/// The start of each file's name.
const PREFIX: &str = "lost-blocks-";
/// The end of it.
const SUFFIX: &str = ".txt";

/// A file that is to be written.
#[derive(Debug)]
pub struct LostBlocksFile {
    name: String,
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    /// Blocks that the log has replaced.
    Blocks { blocks: Vec<Block>, is_key_value: bool },
    /// The last committed block of a chain that the peers have left.
    Fork(BlockRef),
}

impl LostBlocksFile {
    /// `blocks` must not be empty.
    pub(super) fn of_blocks(blocks: Vec<Block>, is_key_value: bool) -> Self {
        let first = blocks[0].height();
        let last = blocks[blocks.len() - 1].reference();
        let name = format!("{PREFIX}{first}-to-{}-view-{}{SUFFIX}", last.height, last.view);
        LostBlocksFile { name, contents: Contents::Blocks { blocks, is_key_value } }
    }

    pub(super) fn of_fork(committed: BlockRef) -> Self {
        let name = format!("{PREFIX}up-to-{}-view-{}{SUFFIX}", committed.height, committed.view);
        LostBlocksFile { name, contents: Contents::Fork(committed) }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// Writes `file`, if there is one, and returns the names of all such files on the disk.
pub(crate) fn update(disk: &impl Disk, file: Option<&LostBlocksFile>) -> io::Result<Vec<String>> {
    if let Some(file) = file {
        disk.replace(&file.name, file.contents.to_string().as_bytes())?;
    }
    Ok(among(&disk.list()?))
}

/// Returns the names of the files with lost blocks among `files`.
pub(super) fn among(files: &[String]) -> Vec<String> {
    files.iter().filter(|file| file.starts_with(PREFIX) && file.ends_with(SUFFIX)).cloned().collect()
}

impl Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Contents::Fork(committed) => writeln!(
                f,
                "This replica has committed the blocks up to height {}, and the other replicas have continued without\n\
                 some of them. It takes no further part, and this directory still holds all its data.\n\
                 See LockstepBlocksLost in docs/reference/runbooks.md.",
                committed.height
            ),
            Contents::Blocks { blocks, is_key_value } => {
                writeln!(
                    f,
                    "The service has continued without these blocks, although they may have been acknowledged.\n\
                     Delete this file to end the alert. See LockstepBlocksLost in docs/reference/runbooks.md."
                )?;
                blocks.iter().try_for_each(|block| write_block(f, block, *is_key_value))
            }
        }
    }
}

fn write_block(f: &mut fmt::Formatter<'_>, block: &Block, is_key_value: bool) -> fmt::Result {
    let unix_ms = block.header().log_time.as_millis();
    writeln!(
        f,
        "\nblock {} of view {}, at Unix time {}.{:03}",
        block.height(),
        block.view(),
        unix_ms / 1000,
        unix_ms % 1000
    )?;
    if let Some(change) = block.header().change {
        writeln!(f, "  {change}")?;
    }
    match decode_body(block.body().clone()) {
        Ok(commands) => commands.iter().try_for_each(|command| write_command(f, command, is_key_value)),
        Err(_) => writeln!(f, "  {:?}", block.body()),
    }
}

/// Writes one line. The `Debug` form of bytes escapes all that are not printable, so the line loses nothing.
fn write_command(f: &mut fmt::Formatter<'_>, wrapped: &Bytes, is_key_value: bool) -> fmt::Result {
    let (caller, _, encoded) = caller::split(wrapped);
    let by = if caller.is_empty() { String::new() } else { format!(" by {caller:?}") };
    match Command::decode(wrapped.slice_ref(encoded)) {
        Ok(Command::Tick { .. }) => Ok(()),
        Ok(Command::Execute { body, .. } | Command::Plain { body } | Command::Idempotent { body, .. }) => {
            match KvRequest::decode(body.clone()) {
                Ok(request) if is_key_value => writeln!(f, "  request{by}: {request:?}"),
                Ok(_) | Err(_) => writeln!(f, "  request{by}: {body:?}"),
            }
        }
        Ok(command) => writeln!(f, "  command{by}: {command:?}"),
        Err(_) => writeln!(f, "  command{by}: {wrapped:?}"),
    }
}
