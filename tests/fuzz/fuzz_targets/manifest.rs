//! The manifest of a snapshot, as a peer sends it or a disk gives it: it is refused, or is the one way to write what it says. So two
//! replicas that have the same snapshot call it the same. The chunks that it names are the target `snapshot`.
#![no_main]

use lockstep_engine::snapshots::manifest::Manifest;
use lockstep_fuzz::{fuzz_target, refused_or_canonical};

fuzz_target!(|data: &[u8]| {
    refused_or_canonical(data, Manifest::decode, |manifest| manifest.encode().into());
    // The seeds are files with their digest, and without one, as the first were.
    if let Ok(manifest) = Manifest::from_file(data.to_vec()) {
        let file = manifest.to_file();
        assert!(file == data || manifest.encode() == data, "a file is believed that nobody wrote");
        assert_eq!(Manifest::from_file(file), Ok(manifest), "what is written is not what is read");
    }
});
