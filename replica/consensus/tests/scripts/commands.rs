//! The commands of the golden scripts. Replicas are named `r1`, `r2` and so on.
//!
//! | Command | Effect |
//! |---|---|
//! | `voters N [slow-disk=MS] [serve=N]` | Starts N voters, with a window of 4. `serve` limits the blocks per fetch. |
//! | `join rX` | Starts a replica with an empty disk in slot X. |
//! | `change rX add N` | Asks X to add the standby whose identity is N. |
//! | `change rX promote rY`, `change rX remove rY` | Asks X to promote or remove Y. |
//! | `change … [epoch=E] [suspect=rZ]` | Sets the expected epoch, or a member suspected of divergence. |
//! | `membership rX` | Prints the newest configuration that X knows to be committed. |
//! | `time MS [rX …]` | Advances the clock, then ticks the given replicas, or all of them. |
//! | `propose rX WORD …` | Proposes one block per word. |
//! | `sync rX …` | Makes all queued records durable. |
//! | `deliver [from=rX] [to=rY] [kind=K] [max=N]` | Delivers messages, oldest first. Replies stay in flight. |
//! | `drop [from=rX] [to=rY] [kind=K] [max=N]` | Drops messages in flight. |
//! | `cut rX rY`, `heal` | Drops all future messages from X to Y, or restores all links. |
//! | `settle` | Delivers and syncs until nothing is pending. |
//! | `power-cut rX`, `restart rX` | Stops X and discards its unsynced records, or starts it from its disk. |
//! | `damage rX H` | Destroys the blocks from height H on. The hard state survives, and X detects the loss. |
//! | `damage rX H round=R` | Also destroys the hard state. X only knows that it never voted above round R. |
//! | `restore rX` | Returns the destroyed blocks to X, as after a repair. |
//! | `read rX ID` | Requests a linearizable read. |
//! | `hand-over rX [rY]` | Requests a leadership transfer. |
//! | `forge rX to=rY MESSAGE [epoch=E]` | Delivers a fabricated message from X to Y (see below). |
//! | `fence rX`, `unfence rX` | Fences or unfences X. |
//! | `handicaps rX=MS …` | Tells all running replicas the handicaps of these voters, and no others. |
//! | `disconnect rX rY` | Tells X that the connection from Y has closed. |
//! | `rollback rX rY` | Tells X that the disk of Y was rolled back. |
//! | `applied rX` | Reports all committed blocks as applied. |
//! | `snapshot rX` | Applies all committed blocks, stores a snapshot and offers it. |
//! | `compact rX` | Compacts the log below the snapshot. |
//! | `install rX [fails]` | Completes or fails the requested snapshot installation. |
//! | `status` | Prints one line per replica. |
//!
//! The `MESSAGE` of `forge` is one of `timeout=VIEW [rank=own]`, `pre-check=VIEW`, `hand-over=VIEW`, `heartbeat=VIEW`,
//! `reply=ROUND`, `ack=HEIGHT` and `committed=HEIGHT`. The last two name a block of another chain.

use std::error::Error;

use goldenscript::{Command, Context, Runner};
use lockstep_consensus::{RestoredBlocks, Timing};

use super::*;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn slot(text: &str) -> Outcome<Slot> {
    Ok(Slot::new(text.strip_prefix('r').ok_or_else(|| format!("{text} is not a replica name"))?.parse()?))
}

fn view(text: &str) -> Outcome<View> {
    let (round, leader) = text.split_once('.').ok_or("a view is ROUND.SLOT")?;
    Ok(View::new(round.parse()?, Slot::new(leader.parse()?)))
}

impl Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> Outcome<String> {
        let mut args = command.consume_args();
        match command.name.as_str() {
            "voters" => {
                let count = args.next_pos().ok_or("missing count")?.parse()?;
                let slow_disk = args.take_key("slow-disk").map(str::parse).transpose()?;
                self.voters(count, slow_disk);
                self.serve = args.take_key("serve").map(str::parse).transpose()?;
            }
            "time" => {
                let ms: u64 = args.next_pos().ok_or("missing duration")?.parse()?;
                let some = rest(&mut args).map(slot).collect::<Outcome<Vec<_>>>()?;
                self.now = self.now.plus(ms * 1_000);
                let all: Vec<Slot> = self.hosts.keys().copied().collect();
                for slot in if some.is_empty() { all } else { some } {
                    self.step(slot, Input::Tick);
                }
            }
            "propose" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                for word in rest(&mut args) {
                    let body = encode_body(&[word.to_owned().into_bytes().into()]);
                    let wall = LogTime::from_millis(1_700_000_000_000 + self.now.as_micros() / 1_000);
                    self.step(at, Input::Propose { body, wall, is_confirmed: false });
                }
            }
            "join" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                self.hosts.insert(at, Host::default());
                self.restart(at);
            }
            "change" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let kind = args.next_pos().ok_or("missing kind of change")?;
                let member = args.next_pos().ok_or("missing member")?;
                let change = match kind {
                    "add" => Change::AddStandby { replica: ReplicaId::from_bytes([member.parse()?; 16]) },
                    "promote" => Change::Promote { slot: slot(member)? },
                    "remove" => Change::Remove { slot: slot(member)? },
                    kind => return Err(format!("{kind} is not a membership change").into()),
                };
                let known = self.hosts[&at].core.as_ref().ok_or("the replica is down")?.config().epoch();
                let expected = args.take_key("epoch").map(str::parse).transpose()?.map_or(known, Epoch::new);
                let suspects = args.take_key("suspect").map(slot).transpose()?.into_iter().collect();
                self.step(at, Input::Change { change, expected, suspects });
            }
            "membership" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let core = self.hosts[&at].core.as_ref().ok_or("the replica is down")?;
                let Membership { configuration, height, settled } = core.membership();
                let settled = if settled { "settled" } else { "not settled" };
                writeln!(self.out, "{at} knows {configuration}, since {height}, {settled}").unwrap();
            }
            "sync" => {
                for arg in rest(&mut args) {
                    self.sync(slot(arg)?);
                }
            }
            "deliver" | "drop" => {
                let filter = Filter {
                    from: args.take_key("from").map(slot).transpose()?,
                    to: args.take_key("to").map(slot).transpose()?,
                    kind: args.take_key("kind").map(str::to_owned),
                    max: args.take_key("max").map(str::parse).transpose()?,
                };
                for (from, envelope) in self.take(&filter) {
                    if command.name == "deliver" {
                        self.deliver(from, envelope);
                    }
                }
            }
            "cut" => {
                let from = slot(args.next_pos().ok_or("missing sender")?)?;
                let to = slot(args.next_pos().ok_or("missing recipient")?)?;
                self.cuts.insert((from, to));
            }
            "heal" => self.cuts.clear(),
            "settle" => self.settle(),
            "power-cut" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let synced = std::mem::take(&mut host.synced);
                *host = Host { synced, snapshot: host.snapshot.take(), ..Host::default() };
            }
            "damage" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let from = Height::new(args.next_pos().ok_or("missing height")?.parse()?);
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let block = |record: &Record| match record {
                    Record::Block(block) => Some(block.reference()),
                    Record::Base(_) | Record::HardState(_) => None,
                };
                host.recovery_target = host.synced.iter().filter_map(block).map(|block| block.rank()).max();
                let lost_block = |record: &Record| match record {
                    Record::Block(block) if block.height() >= from => Some(block.clone()),
                    _ => None,
                };
                host.detached = host.synced.iter().filter_map(lost_block).collect();
                host.synced.retain(|record| block(record).is_none_or(|block| block.height < from));
                if let Some(round) = args.take_key("round").map(str::parse::<u64>).transpose()? {
                    let above = View::before(round + 1);
                    host.recovery_target = Some((above, Height::ZERO));
                    host.synced.retain(|record| block(record).is_some());
                    host.synced.push(Record::HardState(HardState::Timeout(above)));
                }
            }
            "restore" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let mut repaired = std::mem::take(&mut host.detached);
                let last = repaired.pop().ok_or("no block is lost")?;
                let headers = repaired.iter().map(|block| (*block.header(), block.hash())).collect();
                host.blocks.extend(repaired.iter().map(|block| (block.height(), block.clone())));
                host.synced.extend(repaired.into_iter().map(Record::Block));
                let blocks = Box::new(RestoredBlocks { headers, last });
                self.step(at, Input::Restored { blocks, committed: BlockRef::GENESIS });
            }
            "restart" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                self.restart(at);
                self.step(at, Input::Tick);
            }
            "read" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let id = args.next_pos().ok_or("missing read id")?.parse()?;
                self.step(at, Input::Read(ReadId(id)));
            }
            "hand-over" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let target = args.next_pos().map(slot).transpose()?;
                self.step(at, Input::HandOver { target });
            }
            "applied" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let height = host.core.as_ref().ok_or("the replica is down")?.committed().height;
                host.applied = height;
                self.step(at, Input::Applied { height, digest: Digest::ZERO });
            }
            "fence" | "unfence" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                self.step(at, Input::Fence(command.name == "fence"));
            }
            "handicaps" => {
                let mut handicaps = BTreeMap::new();
                for voter in self.hosts.keys() {
                    if let Some(millis) = args.take_key(&voter.to_string()) {
                        handicaps.insert(*voter, millis.parse::<u64>()? * 1_000);
                    }
                }
                let Options { election, window, .. } = self.options;
                let timing = Timing { election, window, read_pause: None, delays: BTreeMap::new(), handicaps };
                for core in self.hosts.values_mut().filter_map(|host| host.core.as_mut()) {
                    core.set_timing(timing.clone());
                }
            }
            "rollback" | "disconnect" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let member = slot(args.next_pos().ok_or("missing member")?)?;
                self.step(
                    at,
                    if command.name == "disconnect" { Input::Disconnected(member) } else { Input::RolledBack(member) },
                );
            }
            "snapshot" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let core = host.core.as_ref().ok_or("the replica is down")?;
                let block = core.committed();
                host.applied = block.height;
                let snapshot = SnapshotRef { block, manifest: block.hash };
                let configuration = core.chain().configuration_above(block.height).clone();
                host.snapshot = Some((snapshot, host.blocks[&block.height].header().log_time, configuration));
                self.step(at, Input::Applied { height: block.height, digest: Digest::ZERO });
                self.step(at, Input::Offer(Some(snapshot)));
            }
            "compact" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let (snapshot, _, _) = host.snapshot.clone().ok_or("the replica has no snapshot")?;
                // Compaction drops blocks by height. A replaced block above the snapshot stays, even if its parent
                // goes.
                host.synced.retain(|record| match record {
                    Record::Block(block) => block.height() > snapshot.block.height,
                    Record::Base(_) | Record::HardState(_) => true,
                });
                self.step(at, Input::Compact(snapshot.block.height));
            }
            "install" => {
                let at = slot(args.next_pos().ok_or("missing replica")?)?;
                let fails = args.next_pos().is_some_and(|word| word == "fails");
                let host = self.hosts.get_mut(&at).expect("the replica exists");
                let requested_snapshot = host.requested_snapshot.take().ok_or("the replica requested no snapshot")?;
                if fails {
                    self.step(at, Input::InstallFailed);
                } else {
                    let mut held = self.hosts.values().filter_map(|host| host.snapshot.clone());
                    let holder = held.find(|(held, _, _)| *held == requested_snapshot);
                    let (snapshot, log_time, configuration) = holder.ok_or("no replica has the snapshot")?;
                    let host = self.hosts.get_mut(&at).expect("the replica exists");
                    host.snapshot = Some((snapshot, log_time, configuration.clone()));
                    host.applied = snapshot.block.height;
                    self.step(at, Input::Installed { snapshot, log_time, configuration });
                    self.step(at, Input::Applied { height: snapshot.block.height, digest: Digest::ZERO });
                }
            }
            "forge" => {
                let from = slot(args.next_pos().ok_or("missing replica")?)?;
                let to = slot(args.take_key("to").ok_or("missing recipient")?)?;
                let core = self.hosts[&to].core.as_ref().ok_or("the replica is down")?;
                let (now_view, epoch, head) = (core.view(), core.config().epoch(), core.head());
                let message = if let Some(arg) = args.take_key("timeout") {
                    let own = || Some(self.hosts[&from].core.as_ref()?.head());
                    let rank = args.take_key("rank").and_then(|_| own()).unwrap_or(BlockRef::GENESIS);
                    Message::Timeout { view: view(arg)?, rank, faults: Vec::new(), fenced: false }
                } else if let Some(arg) = args.take_key("reply") {
                    Message::HeartbeatReply { view: now_view, round: arg.parse()? }
                } else if let Some(arg) = args.take_key("ack") {
                    let height = Height::new(arg.parse()?);
                    let hash = Digest::of(b"another chain");
                    Message::Ack { view: now_view, height, hash, applied: Height::ZERO, digest: Digest::ZERO }
                } else if let Some(arg) = args.take_key("committed") {
                    let height = Height::new(arg.parse()?);
                    let committed = BlockRef { view: now_view, height, hash: Digest::of(b"another chain") };
                    Message::Heartbeat { view: now_view, round: 1, head, committed, acknowledged: head.height }
                } else if let Some(arg) = args.take_key("heartbeat") {
                    let view = view(arg)?;
                    let committed = BlockRef::GENESIS;
                    Message::Heartbeat { view, round: 1, head, committed, acknowledged: head.height }
                } else if let Some(arg) = args.take_key("pre-check") {
                    Message::PreCheck { view: view(arg)? }
                } else if let Some(arg) = args.take_key("hand-over") {
                    Message::HandOver { view: now_view, next: view(arg)? }
                } else {
                    return Err("missing message".into());
                };
                let epoch = match args.take_key("epoch") {
                    Some(other) => lockstep_types::Epoch::new(other.parse()?),
                    None => epoch,
                };
                self.step(to, Input::Receive { from, epoch, message });
            }
            "status" => {
                for (slot, host) in &self.hosts {
                    match &host.core {
                        Some(core) => writeln!(self.out, "{core}").unwrap(),
                        None => writeln!(self.out, "{slot} down").unwrap(),
                    }
                }
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.reject_next()?;
        Ok(std::mem::take(&mut self.out))
    }
}

fn rest<'a, 'b>(args: &'b mut goldenscript::ArgumentConsumer<'a>) -> impl Iterator<Item = &'a str> + use<'a, 'b> {
    std::iter::from_fn(|| args.next_pos())
}
