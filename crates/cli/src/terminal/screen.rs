//! Full-screen output that is redrawn in place. The earlier content of the terminal is restored at the end.

use std::io::{IsTerminal as _, Write as _};

use rustix::process::{Signal as RustixSignal, getpid, kill_process};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{stdout_size, try_print};

/// Switches to the alternate screen, which has no scrollback, hides the cursor and turns off line wrapping.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
/// Clears the rest of the line, because the previous frame may have had a longer line there.
const CLEAR_LINE_END: &str = "\x1b[K";
/// Clears the rest of the screen, because the previous frame may have had more lines.
const CLEAR_SCREEN_END: &str = "\x1b[J";

/// Full-screen view of the user's terminal. Dropping it restores the terminal.
pub struct Screen {
    frame: String,
    interrupted: [Signal; 3],
    suspended: Signal,
    resized: Signal,
}

/// Event that the caller has to handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The process should end, with this exit code.
    Interrupted(u8),
    /// The screen was redrawn.
    Redrawn,
}

impl Screen {
    /// Switches the terminal to full-screen output. Returns `None` if standard output is not a terminal.
    pub fn enter() -> std::io::Result<Option<Self>> {
        if !std::io::stdout().is_terminal() {
            return Ok(None);
        }
        let screen = Self {
            frame: String::new(),
            interrupted: [
                signal(SignalKind::interrupt())?,
                signal(SignalKind::terminate())?,
                signal(SignalKind::hangup())?,
            ],
            suspended: signal(SignalKind::from_raw(RustixSignal::TSTP.as_raw()))?,
            resized: signal(SignalKind::window_change())?,
        };
        write(ENTER);
        Ok(Some(screen))
    }

    /// Replaces the current frame.
    pub fn show(&mut self, frame: &str) {
        frame.clone_into(&mut self.frame);
        self.draw();
    }

    fn draw(&self) {
        write(&render_frame(&self.frame, stdout_size().1));
    }

    /// Waits for the next event.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next_event(&mut self) -> Event {
        let [interrupt, terminate, hang_up] = &mut self.interrupted;
        let ended =
            |signal: RustixSignal| Event::Interrupted(128 + u8::try_from(signal.as_raw()).unwrap_or(0));
        tokio::select! {
            _ = interrupt.recv() => ended(RustixSignal::INT),
            _ = terminate.recv() => ended(RustixSignal::TERM),
            _ = hang_up.recv() => ended(RustixSignal::HUP),
            _ = self.resized.recv() => {
                self.draw();
                Event::Redrawn
            }
            _ = self.suspended.recv() => {
                write(LEAVE);
                // The process stops here until the shell continues it.
                let _ = kill_process(getpid(), RustixSignal::STOP);
                write(ENTER);
                self.draw();
                Event::Redrawn
            }
        }
    }

    /// Restores the terminal and prints the last frame.
    pub fn leave(self) -> std::io::Result<()> {
        let frame = self.frame.clone();
        drop(self);
        try_print(&frame).map(drop)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        write(LEAVE);
    }
}

/// Returns the text that draws a frame on a screen with `height` lines.
fn render_frame(frame: &str, height: usize) -> String {
    let lines: Vec<_> = frame.lines().collect();
    let mut text = String::from(HOME);
    let hidden = if lines.len() > height {
        lines.len() - height.saturating_sub(1)
    } else {
        0
    };
    let shown = lines[..lines.len() - hidden].iter().map(|&line| line.to_owned());
    let note = (hidden > 0).then(|| format!("... {hidden} more lines"));
    let drawn: Vec<_> = shown
        .chain(note)
        .take(height)
        .map(|line| line + CLEAR_LINE_END)
        .collect();
    text += &drawn.join("\r\n");
    text + CLEAR_SCREEN_END
}

/// Writes to the terminal. Errors are ignored, because they only occur if the terminal was closed, which also ends this
/// process.
fn write(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_fits_the_screen_and_clears_the_previous_one() {
        let cases = [
            ("", 3, "\x1b[H\x1b[J"),
            ("a\n", 3, "\x1b[Ha\x1b[K\x1b[J"),
            ("a\n\nb\n", 3, "\x1b[Ha\x1b[K\r\n\x1b[K\r\nb\x1b[K\x1b[J"),
            (
                "a\nb\nc\nd\n",
                3,
                "\x1b[Ha\x1b[K\r\nb\x1b[K\r\n... 2 more lines\x1b[K\x1b[J",
            ),
            ("a\nb\n", 1, "\x1b[H... 2 more lines\x1b[K\x1b[J"),
            ("a\nb\n", 0, "\x1b[H\x1b[J"),
        ];
        for (frame, height, expected) in cases {
            assert_eq!(
                render_frame(frame, height),
                expected,
                "{frame:?} on {height} lines"
            );
        }
    }
}
