//! Everything with canonical bytes: they are refused, or decode to what encodes to the same bytes. All decoders get all bytes, for
//! what one makes of the bytes of another is an attack as well.
#![no_main]

use lockstep_fuzz::{fuzz_target, refused_or_canonical};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Block, Change, Command, Configuration, Genesis, Outcome};

fuzz_target!(|data: &[u8]| {
    refused_or_canonical(data, Block::decode, |block| block.encode_parts().concat());
    refused_or_canonical(data, |bytes| decode_body(bytes), |commands| encode_body(commands).into());
    refused_or_canonical(data, Change::decode, Change::encode);
    refused_or_canonical(data, Command::decode, |command| command.encode().into());
    refused_or_canonical(data, Configuration::decode, Configuration::encode);
    refused_or_canonical(data, Genesis::decode, Genesis::encode);
    refused_or_canonical(data, KvReply::decode, |reply| reply.encode().into());
    refused_or_canonical(data, KvRequest::decode, |request| request.encode().into());
    refused_or_canonical(data, Outcome::decode, Outcome::encode);
});
