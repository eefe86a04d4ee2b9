//! Fuzzes all types with a canonical encoding. The input must be rejected, or decode to a value that encodes to the
//! same bytes. Every decoder gets every input, because one type's bytes may be passed off as another's.
#![no_main]

use lockstep_fuzz::{assert_rejected_or_canonical, fuzz_target};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Block, Change, Command, Configuration, Genesis, Outcome};

fuzz_target!(|data: &[u8]| {
    assert_rejected_or_canonical(data, Block::decode, |block| block.encode_parts().concat());
    assert_rejected_or_canonical(data, decode_body, |commands| encode_body(commands).into());
    assert_rejected_or_canonical(data, Change::decode, Change::encode);
    assert_rejected_or_canonical(data, Command::decode, |command| command.encode().into());
    assert_rejected_or_canonical(data, Configuration::decode, Configuration::encode);
    assert_rejected_or_canonical(data, Genesis::decode, Genesis::encode);
    assert_rejected_or_canonical(data, KvReply::decode, |reply| reply.encode().into());
    assert_rejected_or_canonical(data, KvRequest::decode, |request| request.encode().into());
    assert_rejected_or_canonical(data, Outcome::decode, Outcome::encode);
});
