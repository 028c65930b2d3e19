//! Writes lines on a thread of its own, so that a slow or closed output never delays a request.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus::IntCounter;

/// Maximum time that a shutdown waits for the output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A buffer of lines and the thread that writes them. Dropping it flushes the buffer and ends the thread.
pub(super) struct LogOutput {
    buffer: Arc<Buffer>,
    max_bytes: usize,
}

struct Buffer {
    state: Mutex<LogBuffer>,
    has_work: Condvar,
    is_idle: Condvar,
    dropped: IntCounter,
}

#[derive(Default)]
struct LogBuffer {
    lines: Vec<u8>,
    is_writing: bool,
    is_closed: bool,
    /// Whether a flush has timed out. Later ones then do not wait again.
    is_stuck: bool,
}

impl LogOutput {
    /// `max_bytes`: maximum size of the waiting lines. `dropped` counts further ones, and those whose write fails.
    pub(super) fn start(
        writer: impl Write + Send + 'static,
        max_bytes: usize,
        dropped: IntCounter,
    ) -> io::Result<Self> {
        let buffer = Arc::new(Buffer {
            state: Mutex::default(),
            has_work: Condvar::new(),
            is_idle: Condvar::new(),
            dropped,
        });
        let shared = buffer.clone();
        // The thread is not joined, because a write may never return.
        let thread = std::thread::Builder::new().name("access-log".into());
        thread.spawn(move || shared.write_until_closed(writer))?;
        Ok(Self { buffer, max_bytes })
    }

    /// Adds a line with its line feed, or drops it if the buffer is full.
    pub(super) fn push(&self, line: &[u8]) {
        let mut state = self.buffer.state.lock();
        if state.lines.len() + line.len() > self.max_bytes {
            return self.buffer.dropped.inc();
        }
        state.lines.extend_from_slice(line);
        drop(state);
        self.buffer.has_work.notify_one();
    }

    /// Blocks until all lines are written, for at most [`FLUSH_TIMEOUT`].
    pub(super) fn flush(&self) {
        let mut state = self.buffer.state.lock();
        let is_busy =
            |state: &mut LogBuffer| !state.is_stuck && (state.is_writing || !state.lines.is_empty());
        let wait = self
            .buffer
            .is_idle
            .wait_while_for(&mut state, is_busy, FLUSH_TIMEOUT);
        // There is no warning, because standard error may be the same blocked pipe.
        state.is_stuck |= wait.timed_out();
    }
}

impl Drop for LogOutput {
    fn drop(&mut self) {
        self.flush();
        self.buffer.state.lock().is_closed = true;
        self.buffer.has_work.notify_one();
    }
}

impl Buffer {
    fn write_until_closed(&self, mut writer: impl Write) {
        let mut lines = Vec::new();
        let mut warnings = Warnings::default();
        let mut state = self.state.lock();
        while !state.is_closed {
            if state.lines.is_empty() {
                self.is_idle.notify_all();
                self.has_work.wait(&mut state);
                continue;
            }
            std::mem::swap(&mut lines, &mut state.lines);
            state.is_writing = true;
            MutexGuard::unlocked(&mut state, || {
                let error = self.write(&mut writer, &lines);
                warnings.report(self.dropped.get(), error);
                lines.clear();
            });
            state.is_writing = false;
        }
    }

    /// Writes complete lines in each call. Returns the last error.
    fn write(&self, writer: &mut impl Write, lines: &[u8]) -> Option<io::Error> {
        let mut last_error = None;
        for piece in mosec_telemetry::atomic_pieces(lines) {
            if let Err(error) = writer.write_all(piece).and_then(|()| writer.flush()) {
                self.dropped
                    .inc_by(memchr::memchr_iter(b'\n', piece).count() as u64);
                last_error = Some(error);
            }
        }
        last_error
    }
}

/// Warns of dropped lines at most once in each [`WARNING_INTERVAL`].
#[derive(Default)]
struct Warnings {
    reported: u64,
    last: Option<Instant>,
}

impl Warnings {
    fn report(&mut self, dropped: u64, error: Option<io::Error>) {
        if dropped > self.reported && self.last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(
                lines = dropped - self.reported,
                error = error.map(tracing::field::display),
                "lines of the access log were dropped: check the reader of standard output"
            );
            self.reported = dropped;
            self.last = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    use super::*;

    /// Blocks each write until the test receives it.
    struct Handover(SyncSender<Vec<u8>>);

    impl Write for Handover {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.send(bytes.to_vec()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn start(max_bytes: usize) -> (LogOutput, Receiver<Vec<u8>>, IntCounter) {
        let (sender, writes) = sync_channel(0);
        let dropped = IntCounter::new("dropped", "Lines.").unwrap();
        let output = LogOutput::start(Handover(sender), max_bytes, dropped.clone()).unwrap();
        (output, writes, dropped)
    }

    #[test]
    fn each_line_for_a_blocked_output_is_written_whole_or_counted() {
        let (output, writes, dropped) = start(20_000);
        for number in 0..1000 {
            output.push(format!("{number:0299}\n").as_bytes());
        }
        // One buffer waits, and the thread has at most one more.
        assert!((1000 - 2 * 66..=1000 - 66).contains(&dropped.get()));
        let reader = std::thread::spawn(move || writes.iter().collect::<Vec<_>>());
        drop(output);
        let writes = reader.join().unwrap();
        let is_atomic = |write: &Vec<u8>| write.len() <= 4096 && write.len().is_multiple_of(300);
        assert!(writes.iter().all(is_atomic));
        let text = String::from_utf8(writes.concat()).unwrap();
        assert!(text.lines().is_sorted());
        assert_eq!(text.lines().count() as u64 + dropped.get(), 1000);
    }

    #[test]
    fn lines_for_a_closed_output_are_counted() {
        let (output, _, dropped) = start(100);
        output.push(b"a\n");
        output.push(b"b\n");
        output.flush();
        assert_eq!(dropped.get(), 2);
    }
}
