//! Tests of the diagnosis on synthetic replica statuses.

mod replacing;
mod replicas;

use lockstep_types::{Change, Configuration};

use super::{Diagnosis, of_replicas};
use crate::fixtures::{context, first, genesis, id, replica, unreachable, with};
use crate::view::Row;

fn with_standby() -> Configuration {
    genesis().configuration().apply(&Change::AddStandby { replica: id(4) }).expect("a valid change")
}

fn local(rows: &[Row]) -> Diagnosis {
    of_replicas(rows, &context(false))
}
