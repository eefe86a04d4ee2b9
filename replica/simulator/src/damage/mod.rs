//! Damages the files of all replicas at once, as far as the guarantee of repair allows, or beyond it.
//!
//! The guarantee says that a service returns whole if each piece that it needs has one intact copy on a running
//! replica. Random damage would rarely come near that boundary. A run therefore first chooses one way back:
//!
//! - a quorum of running voters, which must keep the ends of their logs, where their latest votes are;
//! - an agreed snapshot that these voters can continue from, or the genesis;
//! - all blocks that these voters have above it.
//!
//! It then draws many kinds of harm for any file, and applies each one that leaves a copy of every piece on that way.
//! Whether a copy is left follows from the byte ranges alone, so no code of the replica takes part in the verdict.

mod holdings;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lockstep_types::{FaultModel, Height, SnapshotRef};
use lockstep_wal::Disk as _;

use crate::disk::{Harm, SimDisk};
use crate::random::Random;
pub(crate) use holdings::Holdings;
use holdings::{Piece, Place, TRAILER};

/// The numbers of harms that a run may draw for each replica.
const HARMS_PER_REPLICA: [u64; 4] = [1, 3, 10, 30];
/// The percentage of harms that aim at a needed piece. The others hit any written byte of any file.
const AIMED_PERCENT: u64 = 50;

/// The percentage of runs that also try to damage every copy of every piece, or of every chunk.
const THOROUGH_PERCENT: u64 = 50;
/// The number of harms at which such a run stops drawing. Each is checked against all earlier ones, for every copy.
const HARMS_MAX: usize = 600;
/// The percentage of Byzantine runs that instead flip one bit in the latest ballots of each replica.
const BALLOTS_PERCENT: u64 = 20;

/// A replica whose disk is at rest and may be damaged.
pub(crate) struct Victim<'a> {
    /// The index of its host.
    pub host: usize,
    pub disk: &'a SimDisk,
    pub holdings: Holdings,
    pub is_voter: bool,
    /// False if it stays down while the others must bring the service back.
    pub will_run: bool,
}

/// One harm to one file.
#[derive(Clone, Debug)]
pub(crate) struct Injury {
    pub host: usize,
    pub file: String,
    harm: Harm,
}

impl Injury {
    fn hits(&self, place: &Place) -> bool {
        let damaged = self.harm.range();
        damaged.start < place.bytes.end && place.bytes.start < damaged.end && self.file == place.file
    }
}

impl fmt::Display for Injury {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is damaged: {:?}", self.file, self.harm)
    }
}

/// The damage that was done.
pub(crate) struct Outcome {
    pub injuries: Vec<Injury>,
    pub way_back: WayBack,
    /// Whether the service must return whole.
    pub is_repairable: bool,
    /// Whether every replica that will run has lost a piece that the service needs.
    pub hits_all: bool,
    /// Whether a voter of the chosen quorum has not reached the chosen snapshot.
    pub has_voter_behind: bool,
}

/// What must survive for the service to return.
pub(crate) struct WayBack {
    /// The hosts of the quorum.
    quorum: BTreeSet<usize>,
    snapshot_height: Height,
    needed: BTreeSet<Piece>,
}

/// Damages the victims' disks. With `may_exceed`, the damage may leave a needed piece without a copy.
///
/// Returns `None` if too few voters will run, or if they have no snapshot in common to continue from.
pub(crate) fn damage_all<'a>(
    victims: &'a [Victim<'a>],
    model: FaultModel,
    quorum_size: usize,
    may_exceed: bool,
    random: &mut Random,
) -> Option<Outcome> {
    let way_back = WayBack::choose(victims, quorum_size, random)?;
    let mut drawn = draw_injuries(victims, &way_back, random);
    if model == FaultModel::Byzantine && random.percent(BALLOTS_PERCENT) {
        let in_ballots = victims.iter().filter_map(|victim| Some((victim, draw_flip_in_ballots(victim, random)?)));
        drawn = in_ballots.collect();
    }
    let mut injuries: Vec<Injury> = Vec::new();
    for (victim, injury) in drawn {
        injuries.push(injury);
        let is_allowed = is_detectable(victim, &injuries)
            && (may_exceed || way_back.is_open(victims, model, &injuries))
            && way_back.keeps_local_files(victim, &injuries);
        if !is_allowed {
            injuries.pop();
        }
    }

    for victim in victims {
        for injury in injuries.iter().filter(|injury| injury.host == victim.host) {
            victim.disk.harm(&injury.file, injury.harm);
        }
    }
    let lost_needed_piece = |victim: &Victim<'_>| {
        let mut needed = victim.holdings.copies.iter().filter(|copy| way_back.needed.contains(&copy.piece));
        needed.any(|copy| copy.places.iter().any(|place| is_hit(victim, place, &injuries)))
    };
    let is_behind = |victim: &Victim<'_>| victim.holdings.head < way_back.snapshot_height;
    Some(Outcome {
        is_repairable: way_back.is_open(victims, model, &injuries),
        hits_all: victims.iter().filter(|victim| victim.will_run).all(lost_needed_piece),
        has_voter_behind: victims.iter().filter(|victim| way_back.quorum.contains(&victim.host)).any(is_behind),
        injuries,
        way_back,
    })
}

impl fmt::Display for WayBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the way back starts at height {}, on the hosts {:?}", self.snapshot_height, self.quorum)
    }
}

impl WayBack {
    fn choose(victims: &[Victim<'_>], quorum_size: usize, random: &mut Random) -> Option<Self> {
        let running = || victims.iter().filter(|victim| victim.will_run);
        let mut voters: Vec<&Victim<'_>> = running().filter(|victim| victim.is_voter).collect();
        while voters.len() > quorum_size {
            voters.swap_remove(random.below(voters.len() as u64) as usize);
        }
        if voters.len() < quorum_size {
            return None;
        }

        // No voter can go back behind the base of its log. `None` stands for the genesis.
        let highest_base = voters.iter().map(|voter| voter.holdings.base).max()?;
        let mut starts: Vec<Option<(&Victim<'_>, SnapshotRef)>> = Vec::new();
        for holder in running() {
            let usable = holder.holdings.agreed.iter().filter(|snapshot| snapshot.block.height >= highest_base);
            starts.extend(usable.map(|snapshot| Some((holder, *snapshot))));
        }
        if highest_base == Height::ZERO {
            starts.push(None);
        }
        if starts.is_empty() {
            return None;
        }

        let mut needed = BTreeSet::new();
        let mut snapshot_height = Height::ZERO;
        if let Some((holder, snapshot)) = random.pick(&starts) {
            snapshot_height = snapshot.block.height;
            needed.extend(holder.holdings.pieces_of(snapshot));
            needed.insert(Piece::Agreement(snapshot));
        }
        for voter in &voters {
            let pieces = voter.holdings.copies.iter().map(|copy| copy.piece);
            needed.extend(pieces.filter(|piece| matches!(piece, Piece::Block(height, _) if *height > snapshot_height)));
        }
        let way_back = WayBack { quorum: voters.iter().map(|voter| voter.host).collect(), snapshot_height, needed };
        Some(way_back)
    }

    /// Returns whether the quorum can vote again, and each needed piece has an intact copy on a running replica.
    fn is_open(&self, victims: &[Victim<'_>], model: FaultModel, injuries: &[Injury]) -> bool {
        let mut intact: BTreeMap<Piece, usize> = BTreeMap::new();
        for victim in victims.iter().filter(|victim| victim.will_run) {
            let has_lost_end = may_have_lost_end(victim, injuries);
            let has_lost_ballots = model == FaultModel::Byzantine && may_have_lost_ballots(victim, injuries);
            if self.quorum.contains(&victim.host) && (has_lost_end || has_lost_ballots) {
                return false;
            }
            for copy in &victim.holdings.copies {
                // A replica truncates a log without an end, which can take intact blocks with it.
                let may_be_truncated = has_lost_end && matches!(copy.piece, Piece::Block(..));
                if !may_be_truncated && !copy.places.iter().any(|place| is_hit(victim, place, injuries)) {
                    *intact.entry(copy.piece).or_default() += 1;
                }
            }
        }
        let copies_needed = |piece: &Piece| match piece {
            // No digest proves an agreement, so a Byzantine replica believes only f+1 peers.
            Piece::Agreement(_) if model == FaultModel::Byzantine => self.quorum.len() / 2 + 1,
            _ => 1,
        };
        self.needed.iter().all(|piece| intact.get(piece).is_some_and(|copies| *copies >= copies_needed(piece)))
    }

    /// Returns whether one copy is left of each file that a replica stores twice, because no peer has it.
    fn keeps_local_files(&self, victim: &Victim<'_>, injuries: &[Injury]) -> bool {
        let is_damaged = |file: &String| injuries.iter().any(|hit| hit.host == victim.host && hit.file == *file);
        victim.holdings.pairs.iter().all(|pair| !pair.iter().all(is_damaged))
    }
}

fn is_hit(victim: &Victim<'_>, place: &Place, injuries: &[Injury]) -> bool {
    injuries.iter().any(|injury| injury.host == victim.host && injury.hits(place))
}

/// Returns whether a Byzantine voter's latest ballots have more damage than one flipped bit in a small record.
fn may_have_lost_ballots(victim: &Victim<'_>, injuries: &[Injury]) -> bool {
    let Holdings { ballots, large_records, .. } = &victim.holdings;
    if !ballots.iter().any(|place| is_hit(victim, place, injuries)) {
        return false;
    }
    // Other damage to the same segment can hide where the batch with the flipped bit starts.
    let is_nearby = |hit: &&Injury| hit.host == victim.host && ballots.iter().any(|place| place.file == hit.file);
    let nearby: Vec<&Injury> = injuries.iter().filter(is_nearby).collect();
    match nearby[..] {
        [only @ Injury { harm: Harm::FlipBit { .. }, .. }] => large_records.iter().any(|record| only.hits(record)),
        _ => true,
    }
}

/// Returns whether a replica may be unable to tell where its log ended.
fn may_have_lost_end(victim: &Victim<'_>, injuries: &[Injury]) -> bool {
    let Holdings { last_batch, last_segments, .. } = &victim.holdings;
    let at_end: Vec<&Injury> =
        injuries.iter().filter(|hit| hit.host == victim.host && last_segments.contains_key(&hit.file)).collect();
    let hits_trailer = |injury: &&Injury| injury.harm.range().end > last_segments[&injury.file] - TRAILER;
    let is_mild = |injury: &&Injury| matches!(injury.harm, Harm::FlipBit { .. });
    // A single flipped bit leaves either the last batch or its sync marker.
    let may_hide_last_batch = at_end.iter().any(hits_trailer) && (at_end.len() > 1 || !at_end.iter().all(is_mild));
    // A crash can leave a segment with nothing but its header. Without that, it looks like one that was wiped.
    let hits_empty_segment = |injury: &&Injury| injury.file != last_batch.file && injury.harm.range().start < 512;
    may_hide_last_batch || at_end.iter().any(|injury| hits_empty_segment(injury) && !is_mild(injury))
}

/// Returns whether the victim can tell its damage from a crash or a compaction. For example, it cannot if both the last
/// batch and the sync markers are gone from a file that still has its size.
fn is_detectable(victim: &Victim<'_>, injuries: &[Injury]) -> bool {
    let Holdings { first_segment, last_batch, last_segments, has_last_marker, .. } = &victim.holdings;
    let own = || injuries.iter().filter(|injury| injury.host == victim.host);
    let is_cut_off = |injury: &&Injury| matches!(injury.harm, Harm::Truncate { .. });
    let trailer_at = |file: &String| last_segments.get(file).map(|len| len - TRAILER);
    let hits_trailer = |injury: &Injury| trailer_at(&injury.file).is_some_and(|at| injury.harm.range().end > at);

    let lacks_markers = !has_last_marker || own().filter(|injury| !is_cut_off(injury)).any(hits_trailer);
    let hits_last_batch = own().filter(|injury| !is_cut_off(injury)).any(|injury| injury.hits(last_batch));
    // Only the seal of the segment before it shows that a last segment was in use.
    let hidden_segments = own().filter(is_cut_off).filter(|injury| last_segments.contains_key(&injury.file)).count();
    let hits_other_segment =
        own().any(|hit| lockstep_wal::is_segment(&hit.file) && !last_segments.contains_key(&hit.file));
    let hides_segment = hidden_segments > 0 && (hits_other_segment || last_segments.len() > 1);
    let hides_header = own().any(|injury| last_segments.contains_key(&injury.file) && injury.harm.range().start < 4096);
    // An erased marker looks like one that was never written, so the batches above the remaining ones count as last.
    let may_erase = |injury: &&Injury| matches!(injury.harm, Harm::ZeroSector { .. } | Harm::MisdirectSector { .. });
    let erases_marker = own().filter(may_erase).any(hits_trailer);
    let hits_any_batch = own().any(|injury| last_segments.contains_key(&injury.file) && !hits_trailer(injury));
    let looks_torn = (lacks_markers && (hits_last_batch || hides_header)) || (erases_marker && hits_any_batch);
    // An empty first segment looks like one that a compaction has released.
    let is_emptied = |injury: &Injury| matches!(injury.harm, Harm::Truncate { len: 0 });
    let looks_compacted = own().any(|injury| injury.file == *first_segment && is_emptied(injury));
    !looks_torn && !hides_segment && !looks_compacted
}

/// Draws the harms of a run, in the order in which they are tried.
fn draw_injuries<'a>(
    victims: &'a [Victim<'a>],
    way_back: &WayBack,
    random: &mut Random,
) -> Vec<(&'a Victim<'a>, Injury)> {
    let mut drawn = Vec::new();
    for _ in 0..random.pick(&HARMS_PER_REPLICA) {
        for victim in victims {
            drawn.extend(draw_injury(victim, way_back, random).map(|injury| (victim, injury)));
        }
    }
    if !random.percent(THOROUGH_PERCENT) {
        return drawn;
    }

    // A replica with an intact log and intact manifests repairs its chunks in another way than one without them.
    let only_chunks = random.percent(50);
    if only_chunks {
        drawn.clear();
    }
    let mut places: Vec<(&Victim<'_>, &Place)> = Vec::new();
    for victim in victims {
        let hit = victim.holdings.copies.iter().filter(|copy| !only_chunks || matches!(copy.piece, Piece::Chunk(_)));
        places.extend(hit.map(|copy| (victim, &copy.places[0])));
    }
    while !places.is_empty() && drawn.len() < HARMS_MAX {
        let (victim, place) = places.swap_remove(random.below(places.len() as u64) as usize);
        let harm = Harm::FlipBit { at: place.bytes.end - 1, bit: random.below(8) as u8 };
        // A second flip of the same bit would undo the first.
        let is_hit = |(other, injury): &(&Victim<'_>, Injury)| {
            other.host == victim.host && injury.harm.range() == harm.range() && injury.file == place.file
        };
        if !drawn.iter().any(is_hit) {
            drawn.push((victim, Injury { host: victim.host, file: place.file.clone(), harm }));
        }
    }
    drawn
}

/// Draws a flipped bit in the first bytes of a place that holds the latest ballots. Most of the rest is padding.
fn draw_flip_in_ballots(victim: &Victim<'_>, random: &mut Random) -> Option<Injury> {
    let places: Vec<&Place> = victim.holdings.ballots.iter().filter(|place| !place.bytes.is_empty()).collect();
    if places.is_empty() {
        return None;
    }
    let Place { file, bytes } = random.pick(&places);
    let last = bytes.end.min(bytes.start + 1024) - 1;
    let harm = Harm::FlipBit { at: random.between(bytes.start, last), bit: random.below(8) as u8 };
    Some(Injury { host: victim.host, file: file.clone(), harm })
}

/// Draws a harm for some file of the victim.
fn draw_injury(victim: &Victim<'_>, way_back: &WayBack, random: &mut Random) -> Option<Injury> {
    let needed = victim.holdings.copies.iter().filter(|copy| way_back.needed.contains(&copy.piece));
    let aimed: Vec<&Place> = needed.flat_map(|copy| &copy.places).collect();
    let (file, at) = if !aimed.is_empty() && random.percent(AIMED_PERCENT) {
        let place = random.pick(&aimed);
        (place.file.clone(), random.between(place.bytes.start, place.bytes.end - 1))
    } else {
        let file = draw_file(victim.disk, random)?;
        let at = victim.disk.draw_written_byte(&file, random)?;
        (file, at)
    };
    let len = victim.disk.len(&file).ok()?;
    let harm = match random.below(20) {
        0 => Harm::Truncate { len: 0 },
        1 => Harm::Truncate { len: at },
        2 | 3 => Harm::ZeroSector { at },
        4 | 5 => Harm::MisdirectSector { at, from: random.below(len) },
        6 | 7 => Harm::MakeUnreadable { at },
        _ => Harm::FlipBit { at, bit: random.below(8) as u8 },
    };
    Some(Injury { host: victim.host, file, harm })
}

/// Draws a kind of file and then one of that kind, so that the many chunks do not crowd out the rest.
fn draw_file(disk: &SimDisk, random: &mut Random) -> Option<String> {
    let mut by_kind: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for file in disk.list().ok()? {
        let kind = file.split(['-', '.']).next().unwrap_or_default().to_owned();
        by_kind.entry(kind).or_default().push(file);
    }
    let kinds: Vec<&Vec<String>> = by_kind.values().collect();
    let files = random.pick(&kinds);
    Some(files[random.below(files.len() as u64) as usize].clone())
}
