//! A Byzantine service that runs the scripted machine, for an admin.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Executor, Sandbox};
use lockstep_proof::{Body, Frame, Request};
use lockstep_types::block::decode_body;
use lockstep_types::{Block, BlockHeader, Command, FeatureLevel, Genesis, LogTime, Outcome, ServiceId, SessionId};

use crate::format_v4::{ADMIN, genesis, key};
use crate::replays;
use crate::script::{Scripted, activate, replied, upload};

pub struct Signed {
    pub executor: Executor,
    /// The timestamp of the next block.
    pub time_ms: u64,
    id: ServiceId,
    level: FeatureLevel,
    session: Option<SessionId>,
}

impl Signed {
    pub fn running(code: &str, level: FeatureLevel) -> Self {
        Signed::from_genesis(&genesis(), code, level)
    }

    pub fn from_genesis(genesis: &Genesis, code: &str, level: FeatureLevel) -> Self {
        let executor = Executor::with_machine(genesis, Arc::new(Scripted { runs_code: true, ..Scripted::default() }));
        let mut service = Signed { executor, time_ms: Sandbox::START_MS, id: genesis.service, level, session: None };
        for command in upload(code).into_iter().chain([activate(code, 0)]) {
            assert_eq!(service.request(Request::Command(command).encode()), replied(""));
        }
        let opened = service.request(Request::Command(Command::OpenSession { nonce: [1; 16] }).encode());
        let Outcome::SessionOpened { session } = opened else { panic!("unexpected outcome: {opened}") };
        Signed { session: Some(session), ..service }
    }

    /// Applies a block with a tick and a frame of these requests, if there are any.
    pub fn block(&mut self, requests: &[Bytes]) -> Vec<Outcome> {
        let height = self.executor.applied().next();
        let frame = || Frame::sign(self.id, &key(ADMIN), [7; 16], height.get(), requests).unwrap();
        let body = Body { frames: Vec::from_iter((!requests.is_empty()).then(frame)), snapshot: false };
        let header = *replays::block(height, &[replays::frame(0, &[Request::MachineStatus])], None).header();
        let header = BlockHeader { log_time: LogTime::from_millis(self.time_ms), ..header };
        let block = Block::new(header, body.to_bytes_with_level(Some(1_000), self.level));
        self.executor.apply(block.header(), block.hash(), &decode_body(block.body().clone()).unwrap()).outcomes
    }

    pub fn request(&mut self, request: Bytes) -> Outcome {
        self.block(&[request]).remove(0)
    }

    /// Returns the request for a call in the next block.
    pub fn call(&self, script: &str) -> Bytes {
        let (session, sequence) = (self.session.unwrap(), self.executor.context().sequence);
        Request::Command(Command::Execute { session, sequence, acknowledged: 0, body: script.to_owned().into() })
            .encode()
    }
}

pub fn query(text: &str) -> Bytes {
    Request::Query(text.to_owned().into()).encode()
}
