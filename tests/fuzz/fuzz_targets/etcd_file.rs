//! Fuzzes the reader of etcd's snapshot files. The input is a list of changes to a real database: each has two bytes
//! for the place, one for the length, and the new bytes. A remainder that is too short for a change truncates the file.
//!
//! The file must be refused, or give its keys in order.
#![no_main]

use std::io::Cursor;

use lockstep_etcd_file::{Error, Reader};
use lockstep_fuzz::fuzz_target;

const SNAPSHOT: &[u8] = include_bytes!("../../../replica/etcd/file/tests/data/etcd-3.7.3.snapshot");
/// The size of the digest, which would refuse every change.
const DIGEST_BYTES: usize = 32;

fn read(file: &[u8]) -> Result<(), Error> {
    let mut reader = Reader::open(Cursor::new(file), |_, _| {})?;
    // A refusal of one part must not hide the others from the fuzzer.
    let _ = (reader.accounts(), reader.leases());
    let (mut keys, mut last) = (reader.keys(1 << 20)?, None);
    while let Some(kv) = keys.read().expect("a key that was indexed is readable") {
        assert!(last.as_ref() < Some(&kv.key) && kv.mod_revision <= keys.revision(), "{kv:?} follows {last:?}");
        last = Some(kv.key);
    }
    Ok(())
}

fuzz_target!(|data: &[u8]| {
    let (mut file, mut data) = (SNAPSHOT[..SNAPSHOT.len() - DIGEST_BYTES].to_vec(), data);
    while let Some((&[high, low, length], rest)) = data.split_first_chunk() {
        let place = usize::from(u16::from_be_bytes([high, low])) % file.len();
        let Some((bytes, rest)) = rest.split_at_checked(length.into()) else {
            file.truncate(place);
            break;
        };
        file[place..].iter_mut().zip(bytes).for_each(|(old, new)| *old = *new);
        data = rest;
    }
    let _ = read(&file);
});
