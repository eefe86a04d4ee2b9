//! Fails in each way that has a stack. A request is the name of a way as a JSON string. The scenario names lines.

use std::hint::black_box;
use std::time::Duration;

use lockstep::{Context, Machine, Result};

mod inner;

pub struct Failures;
lockstep::export!(Failures);

impl Machine for Failures {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        Ok(outer(context, request.trim_ascii()).to_string().into())
    }

    fn on_timer(context: &mut Context, name: &str) -> Result<()> {
        black_box(outer(context, name.as_bytes()));
        Ok(())
    }
}

#[inline(never)]
fn outer(context: &mut Context, way: &[u8]) -> u64 {
    match way {
        b"\"raise\"" | b"late" => inner::raise(black_box(7)) + 1,
        b"\"spin\"" => inner::spin(black_box(1)) + 2,
        b"\"key\"" => inner::write(context, 1 << 20) + 3,
        b"\"read\"" => inner::read(context) + 4,
        b"\"grow\"" => inner::grow() + 5,
        b"\"recurse\"" => inner::recurse(black_box(1)) + 6,
        b"\"timer\"" => {
            context.set_timer("late", Duration::from_millis(1));
            0
        }
        _ => 0,
    }
}
