//! Writes the log without waiting for its reader. A container runtime or the journal may stop reading.
//!
//! Other processes share the pipe, so it cannot be made non-blocking, and it may fill up at any moment. A thread therefore
//! does the writing. Whoever logs waits for that thread only while the pipe has room, so a line is normally out before the
//! next statement runs.
//!
//! # The log (docs/reference/operations.md)
//!
//! - A warning that repeats is logged 20 times, and then once a minute, except at the level `debug`.
//! - The environment variable `FENCEFS_SYSLOG_SOCKET` names a datagram socket to use instead of `/dev/log`.
//!   An empty value switches syslog off.

use std::collections::VecDeque;
use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::io::Errno;

use crate::sync::spawn;

/// Beyond this many waiting lines, the oldest are dropped.
const MAX_QUEUED_LINES: usize = 1024;
const WRITABLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long an exit waits for a full pipe. The next daemon may be waiting for this one's end.
pub(in crate::cli) const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
/// Like [`EXIT_FLUSH_TIMEOUT`], if the last lines report a failure.
pub(in crate::cli) const FAILURE_EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STDERR: OnceLock<NonBlockingLogWriter> = OnceLock::new();
static LOG_FILE: OnceLock<NonBlockingLogWriter> = OnceLock::new();

/// A destination of the log, with a queue of the lines that wait to be written to it.
#[derive(Default)]
pub(in crate::cli) struct NonBlockingLogWriter {
    /// `None` stands for stderr.
    file: Option<File>,
    queue: Mutex<LogLineQueue>,
    emptied: Condvar,
}

#[derive(Default)]
struct LogLineQueue {
    lines: VecDeque<Vec<u8>>,
    dropped: u64,
    has_writer: bool,
}

impl LogLineQueue {
    fn next(&mut self) -> Option<Vec<u8>> {
        match std::mem::take(&mut self.dropped) {
            0 => self.lines.pop_front(),
            n => Some(format!("fencefs: {n} lines are lost here, because the log was not read\n").into()),
        }
    }
}

/// Returns the log's writer, which writes to `file` or else to stderr. From now on [`stderr_log_writer`] returns a writer too.
pub(in crate::cli) fn open_log_writer(file: Option<File>) -> &'static NonBlockingLogWriter {
    let stderr = STDERR.get_or_init(NonBlockingLogWriter::default);
    if file.is_some() {
        LOG_FILE.get_or_init(|| NonBlockingLogWriter { file, ..NonBlockingLogWriter::default() })
    } else {
        stderr
    }
}

/// The queued writer for stderr, if this process has started a log. A plain command writes to stderr directly instead.
pub(in crate::cli) fn stderr_log_writer() -> Option<&'static NonBlockingLogWriter> {
    STDERR.get()
}

/// Gives the waiting lines time to get out, before the process ends.
pub(in crate::cli) fn flush_before_exit(patience: Duration) {
    for outlet in [&LOG_FILE, &STDERR].into_iter().filter_map(OnceLock::get) {
        outlet.wait_until_flushed(patience);
    }
}

impl NonBlockingLogWriter {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_ref().map_or(rustix::stdio::stderr(), File::as_fd)
    }

    /// Whether the descriptor is a pipe, socket or terminal. Not cached, since stderr changes when a daemon detaches.
    fn is_pipe_socket_or_terminal(&self) -> bool {
        let kind = rustix::fs::fstat(self.descriptor()).map(|stat| FileType::from_raw_mode(stat.st_mode));
        matches!(kind, Ok(FileType::Fifo | FileType::Socket)) || self.descriptor().is_terminal()
    }

    /// Whether a write would return at once, if only with an error.
    pub(in crate::cli) fn is_writable_now(&self) -> bool {
        let mut polled = [PollFd::from_borrowed_fd(self.descriptor(), PollFlags::OUT)];
        poll(&mut polled, Some(&Timespec::default())) == Ok(1)
    }

    pub(in crate::cli) fn send(&'static self, line: &[u8]) {
        if line.is_empty() || !self.is_pipe_socket_or_terminal() {
            return self.write_all_blocking(line);
        }
        let mut queue = self.queue.lock();
        if queue.lines.len() == MAX_QUEUED_LINES {
            queue.lines.pop_front();
            queue.dropped += 1;
        }
        queue.lines.push_back(line.to_vec());
        drop(queue);
        self.wait_until_flushed(Duration::ZERO);
    }

    /// Waits until all lines are out, or the pipe is full and `patience` is over.
    fn wait_until_flushed(&'static self, patience: Duration) {
        let deadline = Instant::now() + patience;
        let mut queue = self.queue.lock();
        if !queue.has_writer && !queue.lines.is_empty() {
            queue.has_writer = spawn("fencefs-log", || self.run_writer_thread()).is_ok();
        }
        while queue.has_writer || !queue.lines.is_empty() {
            match self.is_writable_now() {
                false if Instant::now() >= deadline => return,
                // No writer thread could be started, as at the limit of tasks, so write from this thread.
                true if !queue.has_writer => self.write_all_blocking(&queue.next().unwrap_or_default()),
                _ => _ = self.emptied.wait_for(&mut queue, WRITABLE_POLL_INTERVAL),
            }
        }
    }

    /// The writer thread. It ends once the queue is empty, so that it keeps no privileges which the daemon gives up later.
    fn run_writer_thread(&self) {
        let mut queue = self.queue.lock();
        while let Some(line) = queue.next() {
            MutexGuard::unlocked(&mut queue, || self.write_all_blocking(&line));
        }
        queue.has_writer = false;
        self.emptied.notify_all();
    }

    /// Writes all of `bytes`, and may block. Errors are ignored, since a failure of the log has nowhere to be reported.
    fn write_all_blocking(&self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match rustix::io::write(self.descriptor(), bytes) {
                Ok(written @ 1..) => bytes = &bytes[written..],
                Err(Errno::INTR) => {}
                _ => return,
            }
        }
    }
}

impl std::io::Write for &'static NonBlockingLogWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.send(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_full_pipe_loses_the_oldest_lines_and_counts_them() {
        const LINES: usize = 3 * MAX_QUEUED_LINES;
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        rustix::pipe::fcntl_setpipe_size(&writer, 1).unwrap();
        let outlet: &NonBlockingLogWriter = Box::leak(Box::new(NonBlockingLogWriter {
            file: Some(writer.into()),
            ..NonBlockingLogWriter::default()
        }));
        for number in 0..LINES {
            outlet.send(format!("{number:0100}\n").as_bytes());
        }
        let mut lines = BufReader::new(File::from(reader)).lines().map(Result::unwrap);
        let mut next = 0;
        let mut gaps = 0;
        while next < LINES {
            let line = lines.next().unwrap();
            if let Some(lost) = line.split(' ').nth(1) {
                next += lost.parse::<usize>().unwrap();
                gaps += 1;
            } else {
                assert_eq!(line.parse(), Ok(next));
                next += 1;
            }
        }
        assert!(gaps > 0);
    }
}
