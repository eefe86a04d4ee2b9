//! What Lockstep's programs share for their metrics and their ports. The operator depends on it, so it has neither TLS
//! nor HTTP/2.
//!
//! | Module | Subject |
//! |---|---|
//! | `declare`, `process` | The declaration of metrics, and the resource usage of the process |
//! | `page` | The golden-file check for a page of metrics |
//! | `listen`, `permits` | Opening a port, accepting its connections, and limiting their number |
//! | `small_server` | The HTTP/1 server for small pages |
//! | `server` | The metrics and probes of the operator and the delivery worker |

mod declare;
mod listen;
mod page;
mod permits;
#[cfg(target_os = "linux")]
mod process;
mod server;
mod small_server;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub use declare::{Labels, Rows, seconds, signed, unexported};
pub use listen::{accept, listen};
pub use page::assert_matches_golden;
pub use permits::{ConnectionPermit, PermitPool};
pub use server::{Readiness, Server};
pub use small_server::SmallServer;

/// The media type of the output of [`prometheus_client::encoding::text::encode`].
pub const MEDIA_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Registers `<prefix>_build_info` and, on Linux, the standard `process_*` metrics.
pub fn register(registry: &mut Registry, prefix: &str, version: &'static str) {
    let build = Family::<[(&'static str, &'static str); 1], ConstGauge, fn() -> ConstGauge>::new_with_constructor(one);
    drop(build.get_or_create(&[("version", version)]));
    registry.sub_registry_with_prefix(prefix).register(
        "build_info",
        "Always 1; the version label identifies the running release",
        build,
    );
    #[cfg(target_os = "linux")]
    registry.register_collector(Box::new(process::Process));
}

fn one() -> ConstGauge {
    ConstGauge::new(1)
}
