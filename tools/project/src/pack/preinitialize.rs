//! Runs a module's initialization at build time, and saves the resulting memory in the module.

use wasmtime::{Caller, Instance, Linker, Memory, Module, Result, Store, StoreLimits, Trap, Val, bail, format_err};
use wasmtime_wizer::{InstanceState, SnapshotVal, ValType, Wizer};

use super::{WASI, data, engine};
use crate::Error;
use crate::world::World;

/// The instructions that the initialization may execute, which take a few seconds. Unit tests wait less.
const FUEL: u64 = if cfg!(test) { 1_000_000 } else { 2_000_000_000 };
/// The amount of the program's output that an error includes.
const OUTPUT_BYTES_MAX: usize = 2048;

struct State {
    limits: StoreLimits,
    /// The program's memory and the WASI stub, which imports that memory.
    linked: Option<(Memory, Instance)>,
    output: Vec<u8>,
}

/// Returns the module after a call of this export. `stub` implements its WASI imports.
///
/// The memory gets `spare_pages` beyond what the call needs. A runtime counts the pages that it finds at its start, so
/// that takes a second call in a larger memory.
pub fn preinitialize(module: &[u8], export: &str, stub: &[u8], spare_pages: u64) -> Result<Vec<u8>, Error> {
    let mut wizer = Wizer::new();
    wizer.init_func(export);
    let (context, instrumented) = wizer.instrument(module).map_err(Error::invalid_machine)?;
    let compiled = engine::compile(|engine| Module::new(engine, &instrumented)).map_err(Error::invalid_machine)?;
    let mut store = Store::new(compiled.engine(), State { limits: engine::limits(), linked: None, output: Vec::new() });
    store.limiter(|state| &mut state.limits);

    let snapshot = engine::with_stack(|| {
        let mut initialize = |pages: u64| {
            store.set_fuel(FUEL)?;
            store.data_mut().linked = None;
            let (instance, memory) = instantiate(&mut store, World::of_module(module), &compiled, stub)?;
            let missing = pages.saturating_sub(memory.size(&store));
            memory.grow(&mut store, missing)?;
            instance.get_typed_func::<(), ()>(&mut store, export)?.call(&mut store, ())?;
            Result::<_>::Ok((instance, memory.size(&store)))
        };
        let (first, pages) = initialize(0)?;
        let instance = if spare_pages == 0 { first } else { initialize(pages + spare_pages)?.0 };
        engine::finish(wizer.snapshot(&context, &mut Initialized { store: &mut store, instance }))
    });
    match snapshot {
        Ok(module) => Ok(data::join_segments(&module).unwrap_or(module)),
        Err(error) => {
            let output = String::from_utf8_lossy(&store.data().output);
            Err(Error::initialization(format_args!("{}\n{output}", engine::cause(&error, FUEL))))
        }
    }
}

/// The program and the stub import from each other, so the program's imports look up the stub when they are called.
fn instantiate(
    store: &mut Store<State>,
    World { host, .. }: World,
    module: &Module,
    stub: &[u8],
) -> Result<(Instance, Memory)> {
    let mut linker = Linker::new(store.engine());
    linker.allow_shadowing(true);
    linker.func_wrap(host, "log", |mut caller: Caller<State>, address: u32, length: u32| -> Result<()> {
        let text = read(&caller, address, length)?;
        let output = &mut caller.data_mut().output;
        let room = OUTPUT_BYTES_MAX - output.len();
        output.extend(text.into_iter().chain(*b"\n").take(room));
        Ok(())
    })?;
    linker.func_wrap(host, "abort", |caller: Caller<State>, address: u32, length: u32| -> Result<()> {
        bail!("{}", String::from_utf8_lossy(&read(&caller, address, length)?))
    })?;
    for import in module.imports().filter(|import| import.module() == WASI) {
        let Some(signature) = import.ty().func().cloned() else { continue };
        let name = import.name().to_owned();
        linker.func_new(WASI, import.name(), signature, move |mut caller: Caller<State>, arguments, results| {
            let function = caller.data().linked.and_then(|(_, stub)| stub.get_func(&mut caller, &name));
            function.ok_or_else(|| format_err!("{name} is not available"))?.call(&mut caller, arguments, results)
        })?;
    }
    linker.define_unknown_imports_as_traps(module)?;

    let instance = linker.instantiate(&mut *store, module)?;
    let memory = instance.get_memory(&mut *store, "memory").ok_or_else(|| format_err!("it exports no memory"))?;
    linker.define(&*store, "env", "memory", memory)?;
    let stub = Module::new(store.engine(), stub)?;
    let stub = linker.instantiate(&mut *store, &stub)?;
    store.data_mut().linked = Some((memory, stub));
    Ok((instance, memory))
}

fn read(caller: &Caller<State>, address: u32, length: u32) -> Result<Vec<u8>> {
    let memory = caller.data().linked.map_or(&[][..], |(memory, _)| memory.data(caller));
    let bytes = memory.get(address as usize..).and_then(|rest| rest.get(..length as usize));
    Ok(bytes.ok_or(Trap::MemoryOutOfBounds)?.to_vec())
}

/// Gives Wizer access to the globals and memories that its instrumentation exports.
struct Initialized<'a> {
    store: &'a mut Store<State>,
    instance: Instance,
}

impl InstanceState for Initialized<'_> {
    async fn global_get(&mut self, name: &str, _: ValType) -> SnapshotVal {
        let global = self.instance.get_global(&mut *self.store, name).expect("Wizer exported the global");
        match global.get(&mut *self.store) {
            Val::I32(value) => SnapshotVal::I32(value),
            Val::I64(value) => SnapshotVal::I64(value),
            Val::F32(bits) => SnapshotVal::F32(bits),
            Val::F64(bits) => SnapshotVal::F64(bits),
            Val::V128(value) => SnapshotVal::V128(value.as_u128()),
            _ => unreachable!("Wizer refuses mutable globals that hold references"),
        }
    }

    async fn memory_contents(&mut self, name: &str, contents: impl FnOnce(&[u8]) + Send) {
        let memory = self.instance.get_memory(&mut *self.store, name).expect("Wizer exported the memory");
        contents(memory.data(&*self.store));
    }
}
