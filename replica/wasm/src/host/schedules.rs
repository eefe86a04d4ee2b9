//! The functions that set and cancel schedules.

use lockstep_machine::SCHEDULE_STEPS;
use wasmtime::Result;
use wasmtime::component::WasmStr;

use super::{HostContext, List, copy, text};

pub(super) fn set(mut guest: HostContext<'_>, (name, cron, zone): (List, WasmStr, WasmStr)) -> Result<()> {
    let name = copy(&guest, &name);
    let cron = text(&mut guest, &cron)?;
    let zone = text(&mut guest, &zone)?;
    guest.data_mut().charge(SCHEDULE_STEPS, 0)?;
    let transaction = guest.data_mut().begin_change(name.len())?;
    Ok(transaction.set_schedule(name, &cron, &zone)?)
}

pub(super) fn cancel(mut guest: HostContext<'_>, (name,): (List,)) -> Result<()> {
    let name = copy(&guest, &name);
    let transaction = guest.data_mut().begin_change(name.len())?;
    Ok(transaction.cancel_schedule(name)?)
}
