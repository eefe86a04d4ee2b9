//! Progress bars on standard error. They are hidden unless it is a terminal, and they disappear when dropped.

use std::borrow::Cow;
use std::time::Duration;

pub use indicatif::ProgressBar;
use indicatif::ProgressStyle;

/// The interval at which a bar is redrawn while its position stands still.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Shows work whose progress is unknown.
pub fn spinner(activity: impl Into<Cow<'static, str>>) -> ProgressBar {
    show(ProgressBar::no_length().with_prefix(activity), "{spinner} {prefix} ({elapsed})")
}

/// Shows a growing count whose total is unknown.
pub fn counter(activity: impl Into<Cow<'static, str>>) -> ProgressBar {
    show(ProgressBar::no_length().with_prefix(activity), "{spinner} {prefix}: {human_pos} ({elapsed})")
}

/// Shows a count that grows to `total`.
pub fn bar(activity: impl Into<Cow<'static, str>>, total: u64) -> ProgressBar {
    show(ProgressBar::new(total).with_prefix(activity), "{prefix} [{wide_bar}] {human_pos}/{human_len} ({elapsed})")
}

fn show(bar: ProgressBar, template: &str) -> ProgressBar {
    if !bar.is_hidden() {
        bar.set_style(ProgressStyle::with_template(template).expect("a valid template").progress_chars("=> "));
        bar.tick();
        bar.enable_steady_tick(REDRAW_INTERVAL);
    }
    bar
}
