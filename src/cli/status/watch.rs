//! `fencefs status --watch` on a terminal: what a mount holds and does, once a second, with bars.
//!
//! A frame depends only on two successive status objects and the size of the terminal. The terminal's normal screen is
//! restored at the end, also after an error or a signal.

use std::io::{IsTerminal, Read, stdin};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use rustix::termios::{self, LocalModes, OptionalActions, Termios};
use signal_hook::consts::{SIGINT, SIGWINCH};

use crate::channels::signals;
use crate::cli::print_unescaped;
use crate::cli::shared::control_client;
use crate::cli::shared::table::{
    count_with_noun, counted_period, format_tenant_hit_percent, or_dash, printable_line,
};
use crate::config::format_size;
use crate::control::status::{Status, TenantEntry};
use crate::error::{Error, Result};
use crate::printable::escape_and_join_lines;

pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The columns and rows that are assumed if the terminal does not report its size.
const DEFAULT_TERMINAL_SIZE: (usize, usize) = (80, 24);
/// The width of the longest label that is not a tenant's name.
const MIN_LABEL_COLUMNS: usize = 9;
/// The columns that a bar leaves for the text beside it, if the terminal is wide enough.
const PREFERRED_TEXT_COLUMNS: usize = 54;
const MIN_TEXT_COLUMNS: usize = 30;
const MIN_BAR_COLUMNS: usize = 10;

/// The escape sequence that switches to the alternate screen and hides the cursor. [`LEAVE_ALTERNATE_SCREEN`] undoes both.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// How a frame is drawn.
#[derive(Debug, Clone, Copy)]
struct TerminalStyle {
    colours: bool,
    /// The characters for the full and the empty part of a bar.
    bar: (char, char),
}

impl TerminalStyle {
    fn of_environment() -> Self {
        let var = |name| std::env::var(name).unwrap_or_default();
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].map(var).into_iter().find(|v| !v.is_empty());
        let utf8 = locale.is_some_and(|l| l.to_ascii_uppercase().replace('-', "").contains("UTF8"));
        let bar = if utf8 { ('\u{2588}', '\u{2591}') } else { ('#', '.') };
        TerminalStyle { colours: std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty()), bar }
    }

    fn paint(self, code: u8, text: &str) -> String {
        if self.colours { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Colours each word of a text separately, so that the text may be wrapped at any blank.
    fn paint_words(self, code: u8, text: &str) -> String {
        text.split(' ').map(|word| self.paint(code, word)).collect::<Vec<_>>().join(" ")
    }

    /// Draws a share as a bar: green, yellow from 85 %, red from 97 %. With `much_is_good`, the scale is reversed.
    fn bar(self, share: f64, much_is_good: bool, columns: usize) -> String {
        let full = ((share.clamp(0.0, 1.0) * columns as f64).round()) as usize;
        let filled: String = std::iter::repeat_n(self.bar.0, full).collect();
        let empty: String = std::iter::repeat_n(self.bar.1, columns - full).collect();
        let code = match if much_is_good { 1.0 - share } else { share } {
            0.97.. => 31,
            0.85.. => 33,
            _ => 32,
        };
        self.paint(code, &filled) + &self.paint(90, &empty)
    }
}

/// Whether stdout is a terminal that can show the live view.
pub(super) fn terminal_supports_live_view() -> bool {
    std::io::stdout().is_terminal() && std::env::var("TERM").is_ok_and(|term| term != "dumb")
}

/// Shows the live view until the user presses Ctrl-C or q, or the mount's status cannot be read.
pub(super) fn run(mountpoint: &Path) -> Result<()> {
    let mut signals = signals::catch_stop_signals_and(&[Signal::WINCH])?;
    let (sender, receiver) = channel();
    let _keys = SavedTerminalMode::save_and_forward_quit_key(sender.clone());
    let listen = move || signals.forever().try_for_each(|signal| sender.send(signal));
    let spawned = std::thread::Builder::new().spawn(listen);
    drop(spawned.map_err(|e| Error::os("cannot start a thread", e))?);
    // Read the status before switching screens, so that an error is printed below the user's command.
    let first = control_client::status(mountpoint)?;
    print_unescaped(ENTER_ALTERNATE_SCREEN)?;
    let shown = redraw_until_signal(mountpoint, first, &receiver);
    drop(print_unescaped(LEAVE_ALTERNATE_SCREEN));
    shown
}

/// Draws a frame each second and after each change of size, until another signal comes.
fn redraw_until_signal(mountpoint: &Path, mut before: Status, signals: &Receiver<i32>) -> Result<()> {
    let title = escape_and_join_lines(&mountpoint.display().to_string());
    let style = TerminalStyle::of_environment();
    let mut at = Instant::now();
    let mut rates = StatusRatesPerSecond::default();
    loop {
        print_unescaped(&frame_with_redraw_escapes(&render_frame(
            &title,
            &before,
            rates,
            terminal_size(),
            style,
        )))?;
        match signals.recv_timeout(REFRESH_INTERVAL.saturating_sub(at.elapsed())) {
            Ok(SIGWINCH) => {}
            Err(RecvTimeoutError::Timeout) => {
                let now = control_client::status(mountpoint)?;
                let then = std::mem::replace(&mut at, Instant::now());
                rates = StatusRatesPerSecond::between(&before, &now, at.duration_since(then).as_secs_f64());
                before = now;
            }
            Ok(_) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

/// The terminal's original settings, saved while it is in unbuffered mode for single keys. They are restored on drop.
struct SavedTerminalMode(Termios);

impl SavedTerminalMode {
    /// Makes the terminal unbuffered, and reports the key `q` to `tell` as SIGINT. `None` if stdin is not our terminal.
    fn save_and_forward_quit_key(tell: Sender<i32>) -> Option<SavedTerminalMode> {
        if termios::tcgetpgrp(stdin()).ok()? != rustix::process::getpgrp() {
            return None;
        }
        let keys = SavedTerminalMode(termios::tcgetattr(stdin()).ok()?);
        let mut unbuffered = keys.0.clone();
        unbuffered.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        termios::tcsetattr(stdin(), OptionalActions::Now, &unbuffered).ok()?;
        let wait = move || {
            let mut typed = stdin().lock().bytes().map_while(|key| key.ok());
            typed.any(|key| key == b'q').then(|| tell.send(SIGINT))
        };
        std::thread::Builder::new().spawn(wait).ok().map(|_| keys)
    }
}

impl Drop for SavedTerminalMode {
    fn drop(&mut self) {
        if let Err(e) = termios::tcsetattr(stdin(), OptionalActions::Now, &self.0) {
            log::debug!("cannot restore the terminal: {e}");
        }
    }
}

/// The terminal's columns and rows.
fn terminal_size() -> (usize, usize) {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
        _ => DEFAULT_TERMINAL_SIZE,
    }
}

/// Makes a frame overwrite the screen from the top. It erases only line ends and the rows below, which avoids flicker.
fn frame_with_redraw_escapes(lines: &[String]) -> String {
    format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\r\n"))
}

/// The rates per second between the last two readings of the status.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct StatusRatesPerSecond {
    pub(super) hits: f64,
    pub(super) puts: f64,
    pub(super) refusals: f64,
    pub(super) evictions: f64,
    pub(super) read_bytes: f64,
    pub(super) written_bytes: f64,
}

impl StatusRatesPerSecond {
    pub(super) fn between(before: &Status, now: &Status, seconds: f64) -> Self {
        // The subtraction saturates, since a restarted daemon counts from zero again.
        let rate =
            |count: fn(&Status) -> u64| count(now).saturating_sub(count(before)) as f64 / seconds.max(0.001);
        StatusRatesPerSecond {
            hits: rate(|it| it.hits.unwrap_or(0)),
            puts: rate(|it| it.served.as_ref().map_or(0, |served| served.whole.puts)),
            refusals: rate(|it| {
                it.tenants.iter().flat_map(|t| t.refused_puts.values()).copied().fold(0, u64::saturating_add)
            }),
            evictions: rate(|it| it.evicted_keys.unwrap_or(0)),
            read_bytes: rate(|it| {
                it.tenants.iter().filter_map(|t| t.read_bytes).fold(0, u64::saturating_add)
            }),
            written_bytes: rate(|it| it.tenants.iter().map(|t| t.written_bytes).fold(0, u64::saturating_add)),
        }
    }
}

/// How the width is divided between labels, bars and text.
#[derive(Debug, Clone, Copy)]
struct ColumnLayout {
    style: TerminalStyle,
    columns: usize,
    label_columns: usize,
    /// 0 where the terminal is too narrow for bars.
    bar_columns: usize,
}

impl ColumnLayout {
    fn new(status: &Status, columns: usize, style: TerminalStyle) -> Self {
        let longest = status.tenants.iter().map(|tenant| tenant.name.len()).max().unwrap_or(0);
        let label_columns = longest.min(columns / 3).max(MIN_LABEL_COLUMNS);
        let rest = columns.saturating_sub(label_columns + 4);
        let has_bars = rest >= MIN_BAR_COLUMNS + MIN_TEXT_COLUMNS;
        let bar_columns =
            if has_bars { rest.saturating_sub(PREFERRED_TEXT_COLUMNS).max(MIN_BAR_COLUMNS) } else { 0 };
        ColumnLayout { style, columns, label_columns, bar_columns }
    }

    /// Renders a label, a bar (its share, and whether much is good) and a text as lines. A long label gets its own line.
    fn row(self, label: &str, bar: Option<(f64, bool)>, text: &str) -> Vec<String> {
        if label.len() > self.label_columns {
            return [vec![label.to_owned()], self.row("", bar, text)].concat();
        }
        let mut head = format!("{label:0$}  ", self.label_columns);
        if let Some((share, much_is_good)) = bar.filter(|_| self.bar_columns > 0) {
            head += &(self.style.bar(share, much_is_good, self.bar_columns) + "  ");
        }
        self.wrap(&head, text)
    }

    /// Breaks a text after commas, else at blanks. Its first line follows `head`, and the others are indented as far.
    fn wrap(self, head: &str, text: &str) -> Vec<String> {
        let indent = visible_width(head);
        // The last column stays empty: erasing to the end of a full line would erase it.
        let fits = |at: usize, part: &str| at + visible_width(part.trim_end()) < self.columns;
        let clauses = text.split_inclusive(", ");
        let parts =
            clauses.flat_map(|clause| clause.split_inclusive(if fits(indent, clause) { ", " } else { " " }));
        let mut lines = Vec::new();
        let mut line = head.to_owned();
        for part in parts {
            if visible_width(&line) > indent && !fits(visible_width(&line), part) {
                lines.push(std::mem::replace(&mut line, " ".repeat(indent)).trim_end().to_owned());
            }
            line += part;
        }
        lines.push(line);
        lines
    }
}

/// The number of columns that a text takes, not counting its colour codes.
fn visible_width(text: &str) -> usize {
    text.chars().count() - cut_to_columns(text, 0).len()
}

/// Renders the lines of one frame, cut to the terminal's columns and rows.
fn render_frame(
    at: &str,
    status: &Status,
    rates: StatusRatesPerSecond,
    (columns, rows): (usize, usize),
    style: TerminalStyle,
) -> Vec<String> {
    let [state, policy, version] =
        [&status.state, &status.evict, &status.version].map(printable_line).map(or_dash);
    let state_code = if state == "ready" { 32 } else { 31 };
    let copies = if status.passthrough == Some(true) { "passthrough" } else { "copying" };
    let layout = ColumnLayout::new(status, columns, style);
    let title = style.paint_words(1, &format!("fencefs {at}"));
    let state = style.paint(state_code, &state);
    let mut lines = layout.wrap("", &format!("{title}  {state}  {copies}, {policy}, {version}"));
    lines.push(String::new());
    let used = status.used_bytes.unwrap_or(0);
    let quota = status.quota_bytes;
    let holds = format!("{}, {}", usage_text(used, quota), count_with_noun(status.keys.unwrap_or(0), "key"));
    lines.extend(layout.row("used", Some((share(used, quota), false)), &holds));
    let (ratio, served) = hit_ratio(status, rates);
    lines.extend(layout.row("hit ratio", Some((ratio, true)), &served));
    if !status.tenants.is_empty() {
        let [read, written] = [rates.read_bytes, rates.written_bytes].map(|rate| format_size(rate as u64));
        lines.extend(layout.row("traffic", None, &format!("{read}/s read, {written}/s written")));
    }
    let evictions = format!(
        "{:.0}/s, {} in all, staged {}, pinned {}",
        rates.evictions,
        status.evicted_keys.unwrap_or(0),
        format_size(status.staged_bytes.unwrap_or(0)),
        format_size(status.pinned_bytes)
    );
    lines.extend(layout.row("evictions", None, &evictions));
    let requests = status.pending_requests.unwrap_or(0);
    let generation = status.generation.unwrap_or(0);
    let pending = format!("{requests} pending");
    let pending = if requests > 0 { style.paint_words(33, &pending) } else { pending };
    lines.extend(layout.row("removals", None, &format!("{pending}, generation {generation}")));
    if let Some(error) = printable_line(&status.last_error) {
        lines.extend(layout.row("error", None, &style.paint_words(31, &error)));
    }
    lines.push(String::new());
    lines.extend(render_tenant_bars(status, rows.saturating_sub(lines.len() + 1), layout));
    lines.truncate(rows.saturating_sub(1));
    lines.push(style.paint(90, "Ctrl-C ends this"));
    lines.iter().map(|line| cut_to_columns(line, columns)).collect()
}

/// The hit ratio since the last reading, or that of all counts if nothing was used meanwhile, and the text beside its bar.
fn hit_ratio(status: &Status, rates: StatusRatesPerSecond) -> (f64, String) {
    let (hits, puts, since) = if rates.hits + rates.puts > 0.0 {
        (rates.hits, rates.puts, String::new())
    } else {
        let puts = status.served.as_ref().map_or(0, |served| served.whole.puts);
        (status.hits.unwrap_or(0) as f64, puts as f64, format!(" {}", counted_period(status)))
    };
    let ratio = hits / (hits + puts).max(1e-9);
    (ratio, format!("{:.0} %{since}, {:.0} hits/s, {:.0} puts/s", ratio * 100.0, rates.hits, rates.puts))
}

/// Renders a usage bar for each of the largest tenants, as many as fit into `rows`.
fn render_tenant_bars(status: &Status, rows: usize, layout: ColumnLayout) -> Vec<String> {
    let mut tenants: Vec<_> = status.tenants.iter().collect();
    tenants.sort_by_key(|t| std::cmp::Reverse(t.bytes));
    let row = |t: &TenantEntry| {
        // The store's quota limits a tenant too.
        let quota = t.quota_bytes.unwrap_or(u64::MAX).min(status.quota_bytes);
        let state = match escape_and_join_lines(&t.state).as_str() {
            "ready" => String::new(),
            state => format!("  {}", layout.style.paint(31, state)),
        };
        let of = t.quota_bytes.map_or_else(|| format_size(t.bytes), |own| usage_text(t.bytes, own));
        let served =
            format_tenant_hit_percent(status, &t.name).map_or(String::new(), |it| format!(", {it} served"));
        let text = format!("{of}, {}{served}{state}", count_with_noun(t.keys, "key"));
        layout.row(&escape_and_join_lines(&t.name), Some((share(t.bytes, quota), false)), &text)
    };
    let mut lines = Vec::new();
    for (shown, tenant) in tenants.iter().enumerate() {
        let row = row(tenant);
        let left = tenants.len() - shown;
        if lines.len() + row.len() + usize::from(left > 1) > rows {
            lines.push(format!("and {}", count_with_noun(left as u64, "more tenant")));
            break;
        }
        lines.extend(row);
    }
    lines
}

fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

fn usage_text(used: u64, quota: u64) -> String {
    format!("{:.0} % ({} of {})", share(used, quota) * 100.0, format_size(used), format_size(quota))
}

/// Cuts a line to `columns` visible characters. All colour codes are kept, so that no colour stays switched on.
fn cut_to_columns(line: &str, columns: usize) -> String {
    let mut out = String::new();
    let mut left = columns;
    let mut painting = false;
    for c in line.chars() {
        if c == '\x1b' {
            painting = true;
        }
        if painting {
            out.push(c);
            painting = c != 'm';
        } else if left > 0 {
            out.push(c);
            left -= 1;
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::shared::control_client::deserialize_reply;

    const PLAIN: TerminalStyle = TerminalStyle { colours: false, bar: ('#', '.') };

    fn status() -> Status {
        deserialize_reply(&serde_json::json!({"version": "1", "state": "ready", "passthrough": true, "evict": "lru", "quota_bytes": 4096,
            "used_bytes": 1024, "keys": 3, "hits": 30, "served": {"puts": 10, "tenants": {}}, "evicted_keys": 5, "staged_bytes": 0,
            "pinned_bytes": 0, "pending_requests": 1, "generation": 7, "last_error": null, "tenants": [
                {"name": "a", "state": "ready", "keys": 1, "bytes": 256, "quota_bytes": null},
                {"name": "b", "state": "removing", "keys": 2, "bytes": 768, "quota_bytes": 1024}]}))
        .unwrap()
    }

    #[test]
    fn a_frame_for_people() {
        let lines = render_frame("/m", &status(), StatusRatesPerSecond::default(), (91, 24), PLAIN);
        assert_eq!(
            lines,
            [
                "fencefs /m  ready  passthrough, lru, 1",
                "",
                "used       ######..................  25 % (1 KiB of 4 KiB), 3 keys",
                "hit ratio  ##################......  75 % in this daemon, 0 hits/s, 0 puts/s",
                "traffic    0 B/s read, 0 B/s written",
                "evictions  0/s, 5 in all, staged 0 B, pinned 0 B",
                "removals   1 pending, generation 7",
                "",
                "b          ##################......  75 % (768 B of 1 KiB), 2 keys  removing",
                "a          ##......................  256 B, 1 key",
                "Ctrl-C ends this",
            ]
        );
    }

    #[test]
    fn rates_are_of_the_last_look() {
        let mut now = status();
        now.hits = Some(70);
        now.evicted_keys = Some(0);
        let rates = StatusRatesPerSecond::between(&status(), &now, 2.0);
        assert_eq!(rates, StatusRatesPerSecond { hits: 20.0, ..StatusRatesPerSecond::default() });
        let line = &render_frame("/m", &now, rates, (91, 24), PLAIN)[3];
        assert_eq!(line, "hit ratio  ########################  100 %, 20 hits/s, 0 puts/s");
    }

    #[test]
    fn traffic_is_that_of_all_tenants() {
        let [before, now] = [1024, 3072].map(|bytes| {
            let tenant = serde_json::json!({"read_bytes": 3 * bytes, "written_bytes": bytes});
            deserialize_reply::<Status>(&serde_json::json!({"tenants": [tenant, tenant]})).unwrap()
        });
        let lines =
            render_frame("/m", &now, StatusRatesPerSecond::between(&before, &now, 4.0), (91, 24), PLAIN);
        assert_eq!(lines[4], "traffic    3 KiB/s read, 1 KiB/s written");
    }

    #[test]
    fn the_hit_ratio_is_of_hits_and_puts() {
        let with_puts = |puts: u64| {
            let served = serde_json::json!({"puts": puts, "tenants": {"a": {"hits": 1, "puts": 3}}});
            let counts_since_ms = Some(crate::cli::shared::table::now_ms() - 3 * 3_600_000 - 60_000);
            Status { served: deserialize_reply(&served).unwrap(), counts_since_ms, ..status() }
        };
        let before = with_puts(30);
        let lines = render_frame("/m", &before, StatusRatesPerSecond::default(), (91, 24), PLAIN);
        assert!(lines[3].ends_with("  50 % in the last 3 h, 0 hits/s, 0 puts/s"), "{lines:?}");
        assert!(lines[9].ends_with("256 B, 1 key, 25 % served"), "{lines:?}");
        let now = Status { hits: Some(39), misses: 1000, ..with_puts(31) };
        assert_eq!(
            hit_ratio(&now, StatusRatesPerSecond::between(&before, &now, 1.0)).1,
            "90 %, 9 hits/s, 1 puts/s"
        );
    }

    #[test]
    fn a_frame_fits_its_terminal() {
        let style = TerminalStyle { colours: true, ..PLAIN };
        for (columns, rows) in [(10, 3), (40, 8), (1, 1), (200, 50)] {
            let lines =
                render_frame("/m", &status(), StatusRatesPerSecond::default(), (columns, rows), style);
            assert!(lines.len() <= rows);
            for line in &lines {
                let bare: String =
                    line.split('\x1b').map(|s| s.split_once('m').map_or(s, |(_, t)| t)).collect();
                assert!(bare.chars().count() <= columns.max(bare.len().min(columns)), "{line:?}");
                assert_eq!(line.matches("\x1b[0m").count() * 2, line.matches('\x1b').count(), "{line:?}");
            }
        }
        assert!(
            render_frame("/m", &status(), StatusRatesPerSecond::default(), (80, 10), PLAIN)[8]
                .contains("2 more tenants")
        );
    }

    #[test]
    fn bars_take_the_width_and_a_narrow_terminal_loses_no_word() {
        let mut status = status();
        status.tenants[0].name = "a-tenant-of-long-name".into();
        status.last_error = Some("the disk of the store is full and nothing can be evicted".into());
        let drawn =
            |columns| render_frame("/m", &status, StatusRatesPerSecond::default(), (columns, 60), PLAIN);
        let words = |columns| drawn(columns).concat().replace([' ', '#', '.'], "");
        (24..200).for_each(|columns| assert_eq!(words(columns), words(200), "{columns}"));
        assert_eq!(drawn(200)[2].len() - drawn(120)[2].len(), 80);
    }

    #[test]
    fn nothing_is_painted_where_nobody_wants_it() {
        let lines = render_frame("/m", &status(), StatusRatesPerSecond::default(), (91, 24), PLAIN);
        assert!(!lines.iter().any(|l| l.contains('\x1b')));
        assert_eq!(frame_with_redraw_escapes(&["a".into(), "b".into()]), "\x1b[Ha\x1b[K\r\nb\x1b[K\x1b[J");
    }
}
