//! Commands, for replicas `r1`, `r2`, …:
//!
//! | command | what it does |
//! |---|---|
//! | `voters N [slow-disk=MS] [serve=N]` | N new replicas, nothing elected; so many blocks in one answer |
//! | `join rX` | one more replica with an empty disk, whose slot will be X |
//! | `change rX add N [epoch=E]`, `change rX promote rY`, `change rX remove rY` | asks X for a change of the members of epoch E, else of those that it knows; N is the newcomer's identity |
//! | `membership rX` | the newest configuration that it knows to be committed |
//! | `time MS [rX …]` | lets time pass, then ticks these replicas, or all that run |
//! | `propose rX WORD …` | one block per word |
//! | `sync rX` | everything queued there is on the disk |
//! | `deliver [from=rX] [to=rY] [kind=Word] [max=N]` | delivers what is under way, oldest first; answers stay under way |
//! | `drop [from=rX] [to=rY] [kind=Word]` | loses it |
//! | `cut rX rY` / `heal` | nothing gets through any more from X to Y / all get through |
//! | `settle` | delivers and syncs until nothing is under way |
//! | `power-cut rX`, `restart rX` | what was not synced is gone / starts from the disk |
//! | `damage rX H` | the blocks from height H on are gone from its disk, which knows that; its promises are not |
//! | `damage rX H round=R` | its promises are gone as well: it knows only that none was of a later round |
//! | `read rX ID`, `hand-over rX [rY]` | as named |
//! | `say rX to=rY …` | a forged message: `timeout=ROUND.SLOT` (with its own head: `rank=own`), `ack=H`, `reply=ROUND` (round), `committed=H`, `hand-over=ROUND.SLOT`, `pre-check=ROUND.SLOT` |
//! | `fence rX`, `unfence rX` | tells the rules that the state is in doubt / no longer |
//! | `parted rX rY` | tells X that the connection to Y broke |
//! | `disbelieve rX rY` | tells X that Y forgot what it had promised |
//! | `applied rX` | tells the rules that what is committed is applied |
//! | `snapshot rX` | applies what is committed there, has a snapshot of it on the disk, and offers it |
//! | `forget rX` | the log below the snapshot goes |
//! | `install rX [fails]` | the snapshot that it wants has arrived and is durable / cannot be had |
//! | `status` | one line per replica |

use std::error::Error;

use goldenscript::{Command, Context, Runner};

use super::*;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn slot(text: &str) -> Outcome<Slot> {
    Ok(Slot::new(text.strip_prefix('r').ok_or_else(|| format!("{text} is no replica"))?.parse()?))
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
                let count = args.next_pos().ok_or("how many?")?.parse()?;
                let slow_disk = args.take_key("slow-disk").map(str::parse).transpose()?;
                self.voters(count, slow_disk);
                self.serve = args.take_key("serve").map(str::parse).transpose()?;
            }
            "time" => {
                let ms: u64 = args.next_pos().ok_or("how long?")?.parse()?;
                let some = rest(&mut args).map(slot).collect::<Outcome<Vec<_>>>()?;
                self.now = self.now.plus(ms * 1_000);
                let all: Vec<Slot> = self.hosts.keys().copied().collect();
                for slot in if some.is_empty() { all } else { some } {
                    self.step(slot, Input::Tick);
                }
            }
            "propose" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                for word in rest(&mut args) {
                    let body = encode_body(&[word.to_owned().into_bytes().into()]);
                    let wall = LogTime::from_millis(1_700_000_000_000 + self.now.as_micros() / 1_000);
                    self.step(at, Input::Propose { body, wall });
                }
            }
            "join" => {
                let at = slot(args.next_pos().ok_or("who?")?)?;
                self.hosts.insert(at, Host::default());
                self.restart(at);
            }
            "change" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let kind = args.next_pos().ok_or("what?")?;
                let whom = args.next_pos().ok_or("whom?")?;
                let change = match kind {
                    "add" => Change::AddStandby { replica: ReplicaId::from_bytes([whom.parse()?; 16]) },
                    "promote" => Change::Promote { slot: slot(whom)? },
                    "remove" => Change::Remove { slot: slot(whom)? },
                    kind => return Err(format!("{kind} is no change").into()),
                };
                let known = self.hosts[&at].core.as_ref().ok_or("it is down")?.config().epoch();
                let expected = args.take_key("epoch").map(str::parse).transpose()?.map_or(known, Epoch::new);
                let doubted = args.take_key("doubted").map(slot).transpose()?.into_iter().collect();
                self.step(at, Input::Change { change, expected, doubted });
            }
            "membership" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let core = self.hosts[&at].core.as_ref().ok_or("it is down")?;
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
                let from = slot(args.next_pos().ok_or("from whom?")?)?;
                let to = slot(args.next_pos().ok_or("to whom?")?)?;
                self.cuts.insert((from, to));
            }
            "heal" => self.cuts.clear(),
            "settle" => self.settle(),
            "power-cut" => {
                let at = slot(args.next_pos().ok_or("which?")?)?;
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let synced = std::mem::take(&mut host.synced);
                *host = Host { synced, snapshot: host.snapshot.take(), ..Host::default() };
            }
            "damage" => {
                let at = slot(args.next_pos().ok_or("which?")?)?;
                let from = Height::new(args.next_pos().ok_or("from which height on?")?.parse()?);
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let block = |record: &Record| match record {
                    Record::Block(block) => Some(block.reference()),
                    Record::Base(_) | Record::Promise(_) => None,
                };
                host.owed = host.synced.iter().filter_map(block).map(|block| block.rank()).max();
                host.synced.retain(|record| block(record).is_none_or(|block| block.height < from));
                if let Some(round) = args.take_key("round").map(str::parse::<u64>).transpose()? {
                    let above = View::before(round + 1);
                    host.owed = Some((above, Height::ZERO));
                    host.synced.retain(|record| block(record).is_some());
                    host.synced.push(Record::Promise(Promise::Timeout(above)));
                }
            }
            "restart" => {
                let at = slot(args.next_pos().ok_or("which?")?)?;
                self.restart(at);
                self.step(at, Input::Tick);
            }
            "read" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let id = args.next_pos().ok_or("which?")?.parse()?;
                self.step(at, Input::Read(ReadId(id)));
            }
            "hand-over" => {
                let at = slot(args.next_pos().ok_or("who?")?)?;
                let target = args.next_pos().map(slot).transpose()?;
                self.step(at, Input::HandOver { target });
            }
            "applied" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let height = host.core.as_ref().ok_or("it is down")?.committed().height;
                host.applied = height;
                self.step(at, Input::Applied { height, digest: Digest::ZERO });
            }
            "fence" | "unfence" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                self.step(at, Input::Fence(command.name == "fence"));
            }
            "disbelieve" | "parted" => {
                let at = slot(args.next_pos().ok_or("who?")?)?;
                let member = slot(args.next_pos().ok_or("whom?")?)?;
                self.step(at, if command.name == "parted" { Input::Parted(member) } else { Input::Forgot(member) });
            }
            "snapshot" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let core = host.core.as_ref().ok_or("it is down")?;
                let block = core.committed();
                host.applied = block.height;
                let snapshot = SnapshotRef { block, manifest: block.hash };
                let configuration = core.chain().configuration_above(block.height).clone();
                host.snapshot = Some((snapshot, host.blocks[&block.height].header().log_time, configuration));
                self.step(at, Input::Applied { height: block.height, digest: Digest::ZERO });
                self.step(at, Input::Offer(Some(snapshot)));
            }
            "forget" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let (snapshot, _, _) = host.snapshot.clone().ok_or("it has no snapshot")?;
                // The log goes from its beginning on: what was replaced later stays, above what it hung on.
                host.synced.retain(|record| match record {
                    Record::Block(block) => block.height() > snapshot.block.height,
                    Record::Base(_) | Record::Promise(_) => true,
                });
                self.step(at, Input::Forget(snapshot.block.height));
            }
            "install" => {
                let at = slot(args.next_pos().ok_or("where?")?)?;
                let fails = args.next_pos().is_some_and(|word| word == "fails");
                let host = self.hosts.get_mut(&at).expect("a replica of this script");
                let wanted = host.wanted.take().ok_or("it wants no snapshot")?;
                if fails {
                    self.step(at, Input::InstallFailed);
                } else {
                    let mut held = self.hosts.values().filter_map(|host| host.snapshot.clone());
                    let holder = held.find(|(held, _, _)| *held == wanted);
                    let (snapshot, log_time, configuration) = holder.ok_or("nobody holds it")?;
                    let host = self.hosts.get_mut(&at).expect("a replica of this script");
                    host.snapshot = Some((snapshot, log_time, configuration.clone()));
                    host.applied = snapshot.block.height;
                    self.step(at, Input::Installed { snapshot, log_time, configuration });
                    self.step(at, Input::Applied { height: snapshot.block.height, digest: Digest::ZERO });
                }
            }
            "say" => {
                let from = slot(args.next_pos().ok_or("who?")?)?;
                let to = slot(args.take_key("to").ok_or("to whom?")?)?;
                let core = self.hosts[&to].core.as_ref().ok_or("it is down")?;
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
                    return Err("say what?".into());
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
