//! Reads the committed blocks of a running service from whichever replica delivers them.
//!
//! Every block must continue the hash chain. In a Byzantine service it also needs the certificate of its epoch's
//! voters. Those follow from the configuration in the backup's manifest, on which f+1 voters agreed.

use std::collections::VecDeque;
use std::time::Duration;

use lockstep_client::proof::{Certificate, Ed25519, verify};
use lockstep_client::{AdminClient, AdminError};
use lockstep_types::{Block, BlockRef, Configuration, Height, ServiceId};

use crate::{BackupError, Survey};

/// The time to wait for a page before the next replica is asked.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The end of the blocks that have been verified.
#[derive(Clone, Debug)]
pub(crate) struct Position {
    pub service: ServiceId,
    pub block: BlockRef,
    /// The configuration above that block.
    pub configuration: Configuration,
}

impl Position {
    /// Verifies the next block and moves to it. `certificate` is `None` in the crash model.
    pub fn advance(&mut self, block: &Block, certificate: Option<Certificate>) -> Result<(), String> {
        let header = block.header();
        if (header.service, header.height, header.parent) != (self.service, self.block.height.next(), self.block.hash) {
            return Err(format!(
                "its block {} does not continue the archived block {}",
                header.height, self.block.height
            ));
        }
        if let Some(certificate) = certificate {
            let decided = certificate.check_decides(header, &self.configuration);
            let signed = decided.and_then(|()| verify(self.service, &Ed25519::default(), certificate));
            signed.map_err(|error| format!("the certificate of its block {} is invalid: {error}", header.height))?;
        }
        if let Some(change) = &header.change {
            self.configuration = self.configuration.apply(change).map_err(|error| error.to_string())?;
        }
        self.block = block.reference();
        Ok(())
    }
}

/// The result of [`Tail::next`].
pub(crate) enum Next {
    /// The next blocks, and whether their replica has further ones.
    Blocks(Vec<Block>, bool),
    /// No replica has a further block yet.
    End,
    /// The replicas have compacted the next block.
    Gap,
}

/// The replicas of one survey that have not failed yet, in the order in which they are asked.
pub(crate) struct Tail<'a> {
    survey: &'a Survey,
    replicas: VecDeque<AdminClient>,
    errors: Vec<AdminError>,
}

/// A replica's response in either fault model.
struct Page {
    blocks: Vec<(Block, Option<Certificate>)>,
    base: Height,
    committed: Height,
}

impl<'a> Tail<'a> {
    pub fn new(survey: &'a Survey) -> Self {
        let replicas = survey.voters.iter().map(|(replica, _)| replica.clone().with_timeout(PAGE_TIMEOUT)).collect();
        Tail { survey, replicas, errors: Vec::new() }
    }

    /// Reads the next page, and moves `position` to its end.
    pub async fn next(&mut self, position: &mut Position) -> Result<Next, BackupError> {
        let (after, mut index, mut compacted) = (position.block.height, 0, 0);
        while let Some(replica) = self.replicas.get(index) {
            let mut next = position.clone();
            let error = match self.read(replica, after).await {
                Ok(page) if page.blocks.is_empty() => {
                    compacted += usize::from(page.base > after);
                    index += 1;
                    continue;
                }
                Ok(Page { blocks, committed, .. }) => {
                    let advance = |(block, certificate)| next.advance(&block, certificate).map(|()| block);
                    match blocks.into_iter().map(advance).collect() {
                        Ok(blocks) => {
                            *position = next;
                            // Taking turns keeps a faulty replica from delivering the blocks too slowly.
                            self.replicas.rotate_left(usize::from(self.survey.is_byzantine()));
                            return Ok(Next::Blocks(blocks, position.block.height < committed));
                        }
                        Err(reason) if !self.survey.is_byzantine() => return Err(forked(replica, &reason)),
                        Err(reason) => AdminError::Other { address: replica.address().to_owned(), reason },
                    }
                }
                Err(error) => error,
            };
            self.errors.push(error);
            self.replicas.remove(index);
        }
        if !self.survey.is_enough(self.replicas.len()) {
            return Err(self.survey.failure(&format!("block {}", after.next()), &self.errors));
        }
        Ok(if self.survey.is_enough(compacted) { Next::Gap } else { Next::End })
    }

    async fn read(&self, replica: &AdminClient, after: Height) -> Result<Page, AdminError> {
        if self.survey.is_byzantine() {
            let page = replica.blocks(after).await?;
            let blocks = page.blocks.into_iter().map(|it| (it.block, Some(it.certificate))).collect();
            return Ok(Page { blocks, base: page.base, committed: page.head });
        }
        let page = replica.read_log(after).await?;
        let blocks = page.blocks.into_iter().map(|block| (block, None)).collect();
        Ok(Page { blocks, base: page.base, committed: page.committed })
    }
}

fn forked(replica: &AdminClient, reason: &str) -> BackupError {
    BackupError::Refused(format!(
        "replica {} has another history than the store: {reason}; if the service was started from a copy of its \
         volumes, use a new store",
        replica.address()
    ))
}
