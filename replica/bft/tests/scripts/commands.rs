//! The commands of the golden scripts. The election timeout is 500 ms, and `round` is 0 unless it is given.
//!
//! | Command | Effect |
//! |---|---|
//! | `start rX [tick=none]` | Starts X above the block `first`, which r1 has built. The level is 5, or 3 without a tick. |
//! | `propose rX BLOCK [round=R] [valid=R]` | X proposes a block. `valid` adds the polka of that round. |
//! | `decide rX BLOCK` | X sends a block with its certificate. |
//! | `prevote BLOCK rX … [round=R]`, `precommit …` | These voters vote for a block, or for `nil`. |
//! | `submit FRAME …` | A client sends frames. `add`, `forged-add` and `remove` change members. `big…` is most of a block. |
//! | `time MS` | Advances the clock. The peers keep sending their status. |
//! | `peer rX STATE` | X is `silent` or `closed`, or its status says `declines` or `recovers`. |
//! | `deaf rX rY` | X reports that it does not hear Y. |
//! | `announce LEVEL rX …` | These peers connect, and support the feature levels up to this one. |
//! | `fetch rX` | X asks for the last block. |
//! | `pause WHAT`, `resume WHAT` | Holds back the `disk` or the `execution`. |
//! | `restart` | Cuts the power, and starts the replica again. |
//! | `damage WHAT` | Restarts without the `journal`, one `entry`, the whole `log`, all `blocks`, or an `old` block. |
//! | `roll-back` | Restarts without the journal, and without a sign of that. |
//! | `compact` | Drops the notes and the candidates that were written before. |
//! | `space LARGE SMALL FREEING [low] [snapshot] [writing]` | Sets the bytes for `big…`, other and `delete…` frames. |
//! | `timer MS`, `snapshot`, `fence`, `degrade`, `hand-over`, `dispute` | Make that call of the host. |
//! | `council` | From now on, execution reports a council that permits nothing. The frame `council` asks for that. |
//! | `resends` | Also prints the ballots that go to a single peer. |
//! | `status` | Prints the height, the round and the leader. |
//!
//! A new block name builds a correct block on the head, unless these options change it: `frame=FRAME`, `snapshot=true`,
//! `change=true`, `builder=rX`, `view=ROUND`, `orphan=true`, `skew=MS`, `level=LEVEL` and `tick=MS` or `tick=none`.

use std::error::Error;
use std::str::FromStr;
use std::sync::Arc;

use goldenscript::{Argument, Command, Context, Runner};
use lockstep_bft::{Classifier, FrameClass, LogSpace, Message, Proposal, Record, Recovered};
use lockstep_proof::{Ballot, Body, Certificate, CertifiedBlock, Ed25519, Frame, Request, Step, verify};
use lockstep_types::control::Control;
use lockstep_types::council::{Council, Mandate, Member};
use lockstep_types::{Block, BlockHeader, Change, Digest, Epoch, FeatureLevel, LogTime, ReplicaId, Slot, View};

use crate::host::{ADMIN, Host, key};

const CHANGE: Change = Change::AddStandby { replica: ReplicaId::from_bytes([5; 16]) };

#[derive(Default)]
pub struct Script(Option<Host>);

/// The named arguments of a command that have not been used yet.
struct Named<'a>(Vec<(&'a str, &'a str)>);

impl Named<'_> {
    fn take<T: FromStr<Err: std::fmt::Debug>>(&mut self, name: &str) -> Option<T> {
        let index = self.0.iter().position(|(key, _)| *key == name)?;
        Some(self.0.remove(index).1.parse().unwrap())
    }
}

fn slot(name: &str) -> Slot {
    Slot::new(name.strip_prefix('r').and_then(|number| number.parse().ok()).expect("a replica's name"))
}

/// Classifies a frame by its name, with which its request starts.
#[derive(Debug)]
struct ByName;

impl Classifier for ByName {
    fn classify(&self, frame: &Frame) -> FrameClass {
        match &frame.requests()[0] {
            name if name.starts_with(b"big") => FrameClass::Large,
            name if name.starts_with(b"delete") => FrameClass::Freeing,
            _ => FrameClass::Small,
        }
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let (mut words, mut named) = (Vec::new(), Named(Vec::new()));
        for argument in &command.args {
            match argument {
                Argument::Positional(word) => words.push(word.as_str()),
                Argument::KeyValue(key, value) => named.0.push((key, value)),
                _ => return Err("unknown form of argument".into()),
            }
        }
        if command.name == "start" {
            self.0 = Some(Host::new(slot(words[0])));
        }
        let host = self.0.as_mut().ok_or("a script begins with `start`")?;
        host.run(&command.name, &words, &mut named)?;
        assert_eq!(named.0, [], "unknown arguments");
        host.settle();
        Ok(std::mem::take(&mut host.out).join("\n"))
    }
}

impl Host {
    fn run(&mut self, command: &str, words: &[&str], named: &mut Named) -> Result<(), Box<dyn Error>> {
        let (height, service) = (self.replica.chain().head().height.next(), self.genesis.service);
        let round = named.take("round").unwrap_or(0);
        match (command, words) {
            ("start", _) => {
                self.block("first", Slot::new(1), 0, named);
                self.run("decide", &["r4", "first"], named)?;
                self.hear_peers();
            }
            ("propose", [from, name]) => {
                let (block, valid_round) = (self.block(name, slot(from), round, named), named.take("valid"));
                let ballot = Ballot { height, round, step: Step::Propose, block: Some(block.hash()), valid_round };
                let polka = valid_round.map(|round| self.certificate(&block, round, Step::Prevote));
                let (signed, body) = (ballot.sign(service, &key(slot(from))), Body::from_bytes(block.body())?);
                self.receive(slot(from), &Message::Proposal(Box::new(Proposal { signed, block, body, polka })));
            }
            ("decide", [from, name]) => {
                let block = self.block(name, slot(from), round, named);
                let certificate = self.certificate(&block, round, Step::Precommit);
                self.receive(slot(from), &Message::Blocks(vec![CertifiedBlock { block, certificate }]));
            }
            ("prevote" | "precommit", [name, voters @ ..]) => {
                let step = if command == "prevote" { Step::Prevote } else { Step::Precommit };
                let ballot = Ballot::vote(height, round, step, (*name != "nil").then(|| self.blocks[*name].hash()));
                let ballots = voters.iter().map(|voter| ballot.sign(service, &key(slot(voter)))).collect();
                self.receive(Slot::new(4), &Message::Ballots(ballots));
            }
            ("submit", names) => {
                for name in names {
                    let frame = verify(service, &Ed25519::default(), self.frame(name))?;
                    self.out
                        .extend(self.replica.submit(self.now, frame).err().map(|it| format!("refuses {name}: {it:?}")));
                }
            }
            ("time", [milliseconds]) => self.wait(milliseconds.parse()?),
            ("peer", [peer, state]) => self.set_peer(slot(peer), state),
            ("deaf", [peer, voter]) => self.replica.set_broken_links([(slot(voter), vec![slot(peer)])].into()),
            ("announce", [level, peers @ ..]) => {
                let level = FeatureLevel::new(level.parse()?);
                peers.iter().for_each(|peer| self.replica.on_connected(self.now, slot(peer), level.into()));
            }
            ("fetch", [from]) => self.receive(slot(from), &Message::Fetch(height.prev().prev())),
            ("pause" | "resume", ["disk"]) => self.is_disk_paused = command == "pause",
            ("pause" | "resume", ["execution"]) => self.is_execution_paused = command == "pause",
            ("restart", []) => self.restart(Recovered::default()),
            ("damage", [what]) => self.damage(what),
            ("roll-back", []) => {
                self.keep_only_commits();
                self.restart(Recovered::default());
            }
            ("compact", []) => {
                self.replica.compact(self.now, height.prev());
                self.keep_only_commits();
            }
            ("space", [large, small, freeing, flags @ ..]) => {
                let [is_low, wants_snapshot, is_writing_snapshot] =
                    ["low", "snapshot", "writing"].map(|flag| flags.contains(&flag));
                let bytes = [large.parse()?, small.parse()?, freeing.parse()?];
                self.replica
                    .set_log_space(LogSpace { bytes, is_low, wants_snapshot, is_writing_snapshot }, Arc::new(ByName));
            }
            ("timer", [milliseconds]) => self.replica.set_tick(Some(milliseconds.parse::<u64>()? * 1_000)),
            ("snapshot", []) => self.replica.request_snapshot(),
            ("fence", []) => self.replica.set_fenced(true),
            ("degrade", []) => self.replica.set_degraded(true),
            ("hand-over", []) => self.replica.hand_over(),
            ("dispute", []) => self.replica.set_clock_disputed(true),
            ("council", []) => self.mandate = Mandate::Council(None),
            ("resends", []) => self.shows_resends = true,
            ("status", []) => {
                let (round, epoch) = (self.replica.round(), self.replica.history().newest().epoch());
                let leader = self.replica.leader().map_or("none".to_owned(), |leader| leader.to_string());
                let silent = if self.replica.is_recovering() { " silent" } else { "" };
                self.out.push(format!("height={height} round={round} epoch={epoch} leader={leader}{silent}"));
            }
            _ => return Err("unknown command".into()),
        }
        Ok(())
    }

    fn set_peer(&mut self, peer: Slot, state: &str) {
        match state {
            "silent" => _ = self.peers.remove(&peer),
            "closed" => {
                self.peers.remove(&peer);
                self.replica.on_disconnected(peer);
            }
            "declines" => self.peers.entry(peer).or_default().declines = true,
            "recovers" => self.peers.entry(peer).or_default().wants_block = true,
            _ => panic!("unknown state {state}"),
        }
        self.hear_peers();
    }

    fn keep_only_commits(&mut self) {
        self.log.retain(|record| matches!(record, Record::Commit(_)));
    }

    fn damage(&mut self, what: &str) {
        let (mut recovered, head) = (Recovered::default(), self.replica.chain().head().height);
        let decided = self.log.iter().rposition(|record| matches!(record, Record::Commit(_))).unwrap();
        recovered.damage = Some(Some(head));
        match what {
            "journal" => self.log.truncate(decided + 1),
            "entry" => {
                self.log.remove(self.log.len() - 2);
                recovered.damage = None;
            }
            "log" => (self.log, recovered.damage) = (Vec::new(), Some(None)),
            "blocks" => {
                self.log.retain(|record| matches!(record, Record::Note(note) if Recovered::is_history(note)));
                recovered.damage = Some(None);
            }
            "old" => {
                recovered.intact_above = Some(head);
                for record in std::mem::take(&mut self.log).split_off(decided) {
                    match record {
                        Record::Commit(last) => recovered.last_block = Some(last),
                        Record::Note(note) => recovered.note(note).unwrap(),
                        Record::Candidate(block) => recovered.candidates.push(block),
                        Record::Base(_) => {}
                    }
                }
            }
            _ => panic!("unknown damage {what}"),
        }
        self.restart(recovered);
    }

    fn frame(&mut self, name: &str) -> Frame {
        let request = match name {
            "add" | "forged-add" => Request::ChangeMembers { change: CHANGE, epoch: Epoch::FIRST }.encode(),
            "remove" => {
                Request::ChangeMembers { change: Change::Remove { slot: Slot::new(4) }, epoch: Epoch::new(2) }.encode()
            }
            "council" => Control::SetCouncil(Council::new(vec![Member::new("a", [1; 32])], 1).unwrap()).encode(),
            _ if name.starts_with("big") => format!("{name:60000}").into(),
            _ => name.to_owned().into(),
        };
        let signer = key(if name == "forged-add" { Slot::new(1) } else { ADMIN });
        let frame = Frame::sign(self.genesis.service, &signer, [0; 16], 0, &[request]).unwrap();
        self.frames.entry(name.to_owned()).or_insert(frame).clone()
    }

    fn block(&mut self, name: &str, from: Slot, round: u32, named: &mut Named) -> Block {
        if let Some(known) = self.blocks.get(name) {
            return known.clone();
        }
        let (parent, builder) =
            (self.replica.chain().head(), named.take::<String>("builder").map_or(from, |it| slot(&it)));
        let view = named.take("view").unwrap_or(parent.view.round + u64::from(builder != parent.view.leader));
        let header = BlockHeader {
            height: parent.height.next(),
            parent: if named.take("orphan") == Some(true) { Digest::of(b"another block") } else { parent.hash },
            service: self.genesis.service,
            epoch: self.replica.chain().newest().epoch(),
            view: View::new(view, builder),
            log_time: LogTime::from_millis(
                self.wall().as_millis().saturating_add_signed(named.take("skew").unwrap_or(0)),
            ),
            change: (named.take("change") == Some(true)).then_some(CHANGE),
            body: Digest::ZERO,
        };
        let tick = match named.take::<String>("tick") {
            Some(tick) => (tick != "none").then(|| tick.parse::<u64>().unwrap() * 1_000),
            None => header.change.is_none().then(|| if round == 0 { self.now.since(self.decided_at) } else { 0 }),
        };
        let frames = std::iter::from_fn(|| named.take::<String>("frame")).map(|name| self.frame(&name)).collect();
        let body = Body { frames, snapshot: named.take("snapshot") == Some(true) };
        let level = named.take("level").map(FeatureLevel::new).unwrap_or_default();
        let block = Block::new(header, body.to_bytes_with_level(tick, level));
        self.blocks.entry(name.to_owned()).or_insert(block).clone()
    }

    /// Returns the votes of the three other voters.
    fn certificate(&self, block: &Block, round: u32, step: Step) -> Certificate {
        let ballot = Ballot::vote(block.height(), round, step, Some(block.hash()));
        let others = (1..=4).map(Slot::new).filter(|slot| *slot != self.replica.me());
        let signatures = others.map(|slot| ballot.sign(self.genesis.service, &key(slot)).signature).collect();
        Certificate::assemble(ballot, signatures, &self.genesis.configuration()).unwrap()
    }
}
