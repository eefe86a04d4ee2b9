//! Reads the committed blocks of a running service from whichever replica delivers them.
//!
//! Every block must continue the hash chain. In a Byzantine service it also needs the certificate of its epoch's
//! voters. Those follow from the configuration in the backup's manifest, on which f+1 voters agreed.
//!
//! The replicas of a Byzantine service are all asked at once, and the longest valid page among the responses of a
//! quorum is used. Asking them in turn would save traffic, but a faulty one could then delay the reader until the
//! others have compacted the next block.

use std::cmp::Reverse;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use lockstep_client::proof::{Certificate, Ed25519, verify};
use lockstep_client::{AdminClient, AdminError};
use lockstep_types::{Block, BlockRef, Configuration, Height, ServiceId};

use crate::service::Witnesses;
use crate::{BackupError, Survey};

/// The time to wait for a page.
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
        let next_height = self.block.height.next();
        let is_next =
            header.service == self.service && header.height == next_height && header.parent == self.block.hash;
        if !is_next {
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

    /// Moves to the end of a page, unless one of its blocks is invalid.
    fn advance_over(&mut self, page: &Page) -> Result<(), String> {
        let mut next = self.clone();
        for (block, certificate) in &page.blocks {
            next.advance(block, certificate.clone())?;
        }
        *self = next;
        Ok(())
    }
}

/// The result of [`Tail::next`].
pub(crate) enum Next {
    /// The next blocks with their certificates, and whether there are further ones.
    Blocks(Vec<(Block, Option<Certificate>)>, bool),
    /// No replica has a further block yet.
    End,
    /// The replicas have compacted the next block.
    Gap,
}

/// The replicas of one survey that have not failed yet, in the order in which they are asked.
pub(crate) struct Tail<'a> {
    survey: &'a Survey,
    replicas: Vec<AdminClient>,
    errors: Vec<AdminError>,
}

/// A replica's response in either fault model.
pub(crate) struct Page {
    pub address: String,
    pub blocks: Vec<(Block, Option<Certificate>)>,
    pub base: Height,
    pub committed: Height,
}

impl<'a> Tail<'a> {
    pub fn new(survey: &'a Survey) -> Self {
        let replicas = survey.sources().map(|replica| replica.clone().with_timeout(PAGE_TIMEOUT)).collect();
        Tail { survey, replicas, errors: Vec::new() }
    }

    /// Asks the replicas with each read to keep the blocks above `stored`.
    pub fn holding(self, reader: u64, stored: Height, time: Duration) -> Self {
        let replicas = self.replicas.into_iter().map(|replica| replica.holding_blocks(reader, stored, time)).collect();
        Tail { replicas, ..self }
    }

    /// Reads the next page, and moves `position` to its end.
    pub async fn next(&mut self, position: &mut Position) -> Result<Next, BackupError> {
        let after = position.block.height;
        let failure = |errors: &[AdminError]| self.survey.failure(&format!("block {}", after.next()), errors);
        if self.survey.is_byzantine() {
            let pages: FuturesUnordered<_> =
                self.replicas.iter().map(|replica| read_certified(replica, after)).collect();
            return choose(pages, self.survey.witnesses(), position).await.map_err(|errors| failure(&errors));
        }

        // In the crash model, the first replica that has blocks delivers them. One that fails is not asked again.
        let mut index = 0;
        let mut is_compacted = false;
        while let Some(replica) = self.replicas.get(index) {
            match read_committed(replica, after).await {
                Ok(page) if page.blocks.is_empty() => {
                    is_compacted |= page.base > after;
                    index += 1;
                }
                Ok(page) => {
                    position.advance_over(&page).map_err(|reason| forked(replica, &reason))?;
                    let has_more = position.block.height < page.committed;
                    return Ok(Next::Blocks(page.blocks, has_more));
                }
                Err(error) => {
                    self.errors.push(error);
                    self.replicas.remove(index);
                }
            }
        }
        if self.replicas.is_empty() {
            return Err(failure(&self.errors));
        }
        Ok(if is_compacted { Next::Gap } else { Next::End })
    }

    /// Returns the oldest block above `after` of each replica of a Byzantine service. They are not verified.
    pub async fn oldest(&self, after: Height) -> Vec<(Block, Option<Certificate>)> {
        let first = |replica| async move {
            let base = read_certified(replica, after).await.ok()?.base;
            let page = read_certified(replica, base.max(after)).await.ok()?;
            page.blocks.into_iter().next()
        };
        futures::future::join_all(self.replicas.iter().map(first)).await.into_iter().flatten().collect()
    }
}

/// Decides what follows `position` from the responses of a Byzantine service's voters.
///
/// A gap cannot be undone, so it needs the word of a quorum, and every other replica gets the time to deliver.
pub(crate) async fn choose(
    mut responses: impl Stream<Item = Result<Page, AdminError>> + Unpin,
    witnesses: Witnesses,
    position: &mut Position,
) -> Result<Next, Vec<AdminError>> {
    let after = position.block.height;
    let Witnesses { quorum, liars_max: liars } = witnesses;
    let mut pages: Vec<Page> = Vec::new();
    let mut errors = Vec::new();
    let mut all_have_responded = false;
    loop {
        match responses.next().await {
            Some(Ok(page)) => pages.push(page),
            Some(Err(error)) => errors.push(error),
            None => all_have_responded = true,
        }

        // Try the longest page first. An invalid one becomes an error, and does not count towards the quorum.
        pages.sort_by_key(|page| Reverse(page.blocks.len()));
        while (all_have_responded || pages.len() >= quorum)
            && let Some(longest) = pages.first()
            && !longest.blocks.is_empty()
        {
            match position.advance_over(longest) {
                Ok(()) => {
                    // Nothing proves a replica's committed height, so a correct one must be among those ahead.
                    let ahead = pages.iter().filter(|page| page.committed > position.block.height).count();
                    let has_more = ahead > liars;
                    return Ok(Next::Blocks(pages.swap_remove(0).blocks, has_more));
                }
                Err(reason) => errors.push(AdminError::Other { address: pages.remove(0).address, reason }),
            }
        }

        let compacted = pages.iter().filter(|page| page.base > after).count();
        let has_enough_pages = pages.len() >= quorum || (all_have_responded && pages.len() > liars);
        if has_enough_pages && compacted <= liars {
            return Ok(Next::End);
        }
        if all_have_responded {
            return if compacted >= quorum { Ok(Next::Gap) } else { Err(errors) };
        }
    }
}

async fn read_certified(replica: &AdminClient, after: Height) -> Result<Page, AdminError> {
    let page = replica.blocks(after).await?;
    let blocks = page.blocks.into_iter().map(|certified| (certified.block, Some(certified.certificate))).collect();
    Ok(Page { address: replica.address().to_owned(), blocks, base: page.base, committed: page.head })
}

async fn read_committed(replica: &AdminClient, after: Height) -> Result<Page, AdminError> {
    let page = replica.read_log(after).await?;
    let blocks = page.blocks.into_iter().map(|block| (block, None)).collect();
    Ok(Page { address: replica.address().to_owned(), blocks, base: page.base, committed: page.committed })
}

fn forked(replica: &AdminClient, reason: &str) -> BackupError {
    BackupError::Refused(format!(
        "replica {} has another history than the store: {reason}; if the service was started from a copy of its \
         volumes, use a new store",
        replica.address()
    ))
}
