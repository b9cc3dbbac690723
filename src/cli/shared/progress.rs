//! Shows the progress of long work: as a line that updates on a terminal, and otherwise as a plain line now and then.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// The interval between two lines of progress if stderr is no terminal. Work that ends sooner prints none.
const NON_TERMINAL_PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// Shows phases and counts on stderr. On a terminal, dropping it erases the line.
pub(in crate::cli) struct Progress {
    bar: Option<ProgressBar>,
    last_plain: Instant,
}

impl Progress {
    /// Nothing is shown before the first update.
    pub(in crate::cli) fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            bar.set_style(
                ProgressStyle::with_template("{msg}: {human_pos}{prefix} ({elapsed})")
                    .unwrap_or(ProgressStyle::default_spinner()),
            );
            bar
        });
        Progress { bar, last_plain: Instant::now() }
    }

    /// Shows that `phase` has reached `count`.
    pub(in crate::cli) fn update(&mut self, phase: &str, count: u64) {
        self.update_with_total(phase, count, None);
    }

    /// Shows that `phase` has reached `count`, out of `total` if that is known.
    pub(in crate::cli) fn update_with_total(&mut self, phase: &str, count: u64, total: Option<u64>) {
        let of = total.map(|total| format!(" of {total}")).unwrap_or_default();
        if let Some(bar) = &self.bar {
            if bar.message() != phase {
                bar.set_message(phase.to_owned());
            }
            if bar.prefix() != of {
                bar.set_prefix(of);
            }
            bar.set_position(count);
        } else if self.last_plain.elapsed() >= NON_TERMINAL_PRINT_INTERVAL {
            self.last_plain = Instant::now();
            crate::cli::print_to_stderr(&format!("{phase}: {count}{of} so far"));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
