//! The block that raises a Byzantine service above feature level 5.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::Executor;
use lockstep_proof::{Body, Request, decode_machine_status};
use lockstep_types::block::decode_body;
use lockstep_types::{Block, Digest, FeatureLevel, Outcome};

use crate::format_v4::genesis;
use crate::replays;

fn body() -> Body {
    Body { frames: vec![replays::frame(0, &[Request::MachineStatus])], snapshot: false }
}

/// Applies a block that names a level, and returns the level that its request sees.
fn apply(executor: &mut Executor, level: FeatureLevel) -> Result<FeatureLevel, String> {
    let header = *replays::block(executor.applied().next(), &body().frames, None).header();
    let block = Block::new(header, body().to_bytes_with_level(Some(1_500), level));
    let applied = executor.try_apply(block.header(), block.hash(), &decode_body(block.body().clone()).unwrap());
    let outcomes = applied.map_err(|error| error.to_string())?.outcomes;
    let [Outcome::Replied { reply }] = &outcomes[..] else { panic!("only the request has an outcome: {outcomes:?}") };
    Ok(decode_machine_status(reply.clone()).unwrap().feature_level)
}

#[test]
fn level_holds_from_the_block_that_names_it() {
    for stated in [[5, 6, 5], [6, 6, 5]] {
        let mut executor = Executor::new(&genesis()).unwrap();
        let seen = stated.map(|level| apply(&mut executor, FeatureLevel::new(level)).unwrap().get());
        assert_eq!(seen, [stated[0], 6, 6]);
    }
}

#[test]
fn level_of_a_later_release_leaves_the_state_unchanged() {
    let mut executor = Executor::new(&genesis()).unwrap();
    let before = (executor.applied(), executor.feature_level(), executor.digest());
    let error = apply(&mut executor, FeatureLevel::new(FeatureLevel::LATEST.get() + 1)).unwrap_err();
    assert!(error.ends_with("upgrade it"), "{error}");
    assert_eq!((executor.applied(), executor.feature_level(), executor.digest()), before);
}

#[test]
fn v8_raise_decodes_and_yields_the_frozen_digest() {
    let frozen = Fixtures::of("v8", "level-block");
    frozen.check(
        "body",
        &(Some(1_500), FeatureLevel::DEADLINES, body()),
        |(tick, level, body)| body.to_bytes_with_level(*tick, *level).into(),
        |bytes| (Body::tick_of(&bytes), Body::level_of(&bytes), Body::from_bytes(&Bytes::from(bytes)).unwrap()),
    );
    let mut executor = Executor::new(&genesis()).unwrap();
    apply(&mut executor, FeatureLevel::DEADLINES).unwrap();
    let decode = |bytes: Vec<u8>| Digest::from_bytes(bytes.try_into().unwrap());
    frozen.check("digest", &executor.digest(), |digest| digest.as_bytes().to_vec(), decode);
    frozen.finish();
}
