//! Fuzzes snapshot manifests, which come from peers and from disk. A manifest must be rejected or be canonical, so that
//! equal snapshots have equal digests. The `snapshot` target covers the chunks.
#![no_main]

use lockstep_engine::snapshot_files::manifest::Manifest;
use lockstep_fuzz::{assert_rejected_or_canonical, fuzz_target};

fuzz_target!(|data: &[u8]| {
    assert_rejected_or_canonical(data, Manifest::decode, |manifest| manifest.encode().into());
    // Manifest files exist both with and without a trailing digest.
    if let Ok(manifest) = Manifest::from_file(data.to_vec()) {
        let file = manifest.to_file();
        assert!(file == data || manifest.encode() == data, "a non-canonical file was accepted");
        assert_eq!(Manifest::from_file(file), Ok(manifest), "the file does not round-trip");
    }
});
