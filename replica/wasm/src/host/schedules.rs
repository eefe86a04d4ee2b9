//! The functions that set and cancel schedules.

use lockstep_machine::SCHEDULE_STEPS;
use wasmtime::Result;
use wasmtime::component::WasmStr;

use super::{Guest, List, copy, text};

pub(super) fn set(mut guest: Guest<'_>, (name, cron, zone): (List, WasmStr, WasmStr)) -> Result<()> {
    let (name, cron, zone) = (copy(&guest, &name), text(&mut guest, &cron)?, text(&mut guest, &zone)?);
    guest.data_mut().charge(SCHEDULE_STEPS, 0)?;
    Ok(guest.data_mut().change(name.len())?.set_schedule(name, &cron, &zone)?)
}

pub(super) fn cancel(mut guest: Guest<'_>, (name,): (List,)) -> Result<()> {
    let name = copy(&guest, &name);
    Ok(guest.data_mut().change(name.len())?.cancel_schedule(name)?)
}
