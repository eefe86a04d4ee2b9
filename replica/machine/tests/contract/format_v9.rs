//! Checks feature level 7 against its frozen fixtures.

use lockstep_fixtures::Fixtures;
use lockstep_types::FeatureLevel;

use crate::format_v8::check_state;
use crate::script::service;
use crate::shares;

#[test]
fn v9_sessions_yield_the_frozen_state() {
    let frozen = Fixtures::of("v9", "newcomers");
    let mut service = service();
    service.raise_level(FeatureLevel::NEWCOMERS);
    shares::open(&mut service, (1, 1));
    shares::open(&mut service, (2, 1));
    check_state(&frozen, service.executor());
    frozen.finish();
}
