//! Console output of `lockstep dev`. If standard output is closed, as by `| head`, the command shuts down cleanly.

use std::fmt::Arguments;
use std::io::{self, Write};

use jiff::Timestamp;
use tokio::sync::Notify;

static CLOSED: Notify = Notify::const_new();

/// Prints a line like `println!`, but does not panic on a write error.
macro_rules! print_line {
    ($($args:tt)*) => { $crate::commands::dev::console::line(format_args!($($args)*)) };
}
pub(super) use print_line;

/// Prints a line with a timestamp, in UTC like the replicas' logs.
macro_rules! print_event {
    ($($args:tt)*) => { $crate::commands::dev::console::timestamped_line(format_args!($($args)*)) };
}
pub(super) use print_event;

/// Prints a line. An error such as a full disk drops the line but does not stop the service.
pub fn line(args: Arguments<'_>) {
    let written = writeln!(io::stdout().lock(), "{args}");
    if written.is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        CLOSED.notify_one();
    }
}

/// Prints a line prefixed with the time of day.
pub fn timestamped_line(args: Arguments<'_>) {
    line(format_args!("{} {args}", Timestamp::now().strftime("%H:%M:%S UTC")));
}

/// Waits until a write finds standard output closed.
pub async fn closed() {
    CLOSED.notified().await;
}
