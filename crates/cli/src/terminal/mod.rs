//! Standard output and standard error: terminals, colours and progress.

use std::io::{IsTerminal as _, Write as _};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use clap::ColorChoice;
use mosec_types::text::invisible;
pub use mosec_types::text::sanitize;

mod screen;

pub use self::screen::{Event, Screen};

/// Width of a terminal that does not report its size.
const DEFAULT_WIDTH: usize = 80;
/// Height of a terminal that does not report its size.
const DEFAULT_HEIGHT: usize = 24;
/// First and longest pause between the details of a [`Progress`] in a log. Quick commands write none.
const FIRST_DETAILS_PAUSE: Duration = Duration::from_secs(3);
const MAX_DETAILS_PAUSE: Duration = Duration::from_secs(30);

/// Value of `--color`, once it is parsed.
static COLOURS: OnceLock<ColorChoice> = OnceLock::new();

/// Stores the value of `--color`. Only the first call has an effect.
pub fn set_colours(choice: ColorChoice) {
    let _ = COLOURS.set(choice);
}

/// Returns whether standard error supports colours.
pub(crate) fn stderr_has_colours() -> bool {
    has_colours(std::io::stderr().is_terminal())
}

/// Returns whether standard output supports colours.
pub fn stdout_has_colours() -> bool {
    has_colours(std::io::stdout().is_terminal())
}

/// Returns whether to use colours. By default, this is the case for terminals that support them, unless `NO_COLOR` is
/// set (see <https://no-color.org>).
fn has_colours(is_terminal: bool) -> bool {
    match COLOURS.get() {
        Some(ColorChoice::Always) => true,
        Some(ColorChoice::Never) => false,
        Some(ColorChoice::Auto) | None => {
            let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
            let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
            is_terminal && !is_dumb && !is_disabled
        }
    }
}

/// Writes to standard error. Errors are ignored, because they cannot be reported.
pub fn print_to_stderr(text: &str) {
    let _ = std::io::stderr()
        .lock()
        .write_all(invisible::escape(text).as_bytes());
}

/// Like [`try_print`], but shows invisible characters, and ignores whether the reader has closed standard output.
pub fn print(text: &str) -> std::io::Result<()> {
    try_print(&invisible::escape(text)).map(drop)
}

/// Writes to standard output. Returns `false` if the reader has closed it, as `head` does.
pub fn try_print(text: &str) -> std::io::Result<bool> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns `text` as one word of a command that users can paste.
pub fn quote_for_shell(text: &str) -> String {
    if text.chars().all(|it| it.is_alphanumeric() || "/._-".contains(it)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Removes escape sequences from a line of a program's output, because they could move the cursor or change the
/// terminal's state. If `colours` is true, keeps sequences that set colours, and resets the colour at the end.
pub fn sanitize_output(text: &str, colours: bool) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text.chars();
    let mut coloured = false;
    while let Some(c) = rest.next() {
        if c != '\x1b' {
            out.push(if c.is_control() && c != '\t' { ' ' } else { c });
            continue;
        }
        match rest.next() {
            // A control sequence has parameters and a final character, which is 'm' for colours.
            Some('[') => {
                let mut sequence = String::new();
                let end = rest.find(|&c| {
                    sequence.push(c);
                    matches!(c, '\x40'..='\x7e')
                });
                if colours
                    && end == Some('m')
                    && sequence.chars().all(|c| matches!(c, '0'..='9' | ';' | ':' | 'm'))
                {
                    out.push_str("\x1b[");
                    out.push_str(&sequence);
                    coloured = true;
                }
            }
            // Skip a title or link until its end.
            Some(']') => while !matches!(rest.next(), None | Some('\x07' | '\x1b' | '\u{9c}')) {},
            _ => {}
        }
    }
    if coloured {
        out.push_str("\x1b[0m");
    }
    out
}

/// Maximum number of detail lines. The first ones usually show the problem.
const MAX_DETAILS: usize = 8;

/// Progress on standard error. On a terminal, lines are updated in place. Otherwise, each change is a new line.
#[derive(Debug)]
pub struct Progress {
    is_terminal: bool,
    shown: Vec<String>,
    /// Without a terminal: the pause before details are written again, and when it began.
    details_pause: (Duration, Instant),
}

impl Progress {
    pub fn new() -> Self {
        Self {
            is_terminal: std::io::stderr().is_terminal(),
            shown: Vec::new(),
            details_pause: (FIRST_DETAILS_PAUSE, Instant::now()),
        }
    }

    /// Shows the current progress.
    pub fn show(&mut self, text: &str) {
        self.show_with_details(text, &[]);
    }

    /// Like [`Progress::show`], but also shows details, one per line. Without a terminal, they are written
    /// with growing pauses, because they change all the time.
    pub fn show_with_details(&mut self, text: &str, details: &[String]) {
        let (width, height) = terminal_size(std::io::stderr());
        let lines = match self.is_terminal {
            true => fit_lines(text, details, width, height),
            false => vec![text.to_owned()],
        };
        if self.shown != lines {
            print_to_stderr(&match self.is_terminal {
                true => format!("{}{}", clear_lines(self.shown.len()), lines.join("\n")),
                false => format!("{text}\n"),
            });
            self.shown = lines;
        }
        let (pause, since) = self.details_pause;
        if !self.is_terminal && !details.is_empty() && since.elapsed() >= pause {
            self.details_pause = ((pause * 2).min(MAX_DETAILS_PAUSE), Instant::now());
            print_to_stderr(&(fit_lines(text, details, usize::MAX, usize::MAX)[1..].join("\n") + "\n"));
        }
    }

    /// Writes a line that is not updated later.
    pub fn print_line(&mut self, text: &str) {
        self.clear();
        print_to_stderr(&format!("{text}\n"));
    }

    /// Removes the lines that are updated in place.
    pub fn clear(&mut self) {
        if self.is_terminal && !self.shown.is_empty() {
            print_to_stderr(&clear_lines(self.shown.len()));
        }
        self.shown.clear();
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns the sequence that clears the last `lines` lines.
fn clear_lines(lines: usize) -> String {
    match lines {
        0 | 1 => "\r\x1b[J".to_owned(),
        lines => format!("\r\x1b[{}A\x1b[J", lines - 1),
    }
}

/// Returns the lines that fit on the terminal. Each line is shorter than the terminal, so that it does not wrap.
fn fit_lines(text: &str, details: &[String], width: usize, height: usize) -> Vec<String> {
    let cut = |line: &str| -> String { line.chars().take(width.saturating_sub(1)).collect() };
    let max_details = MAX_DETAILS.min(height.saturating_sub(3));
    let mut lines = vec![cut(text)];
    let shown_details = if details.len() > max_details {
        max_details.saturating_sub(1)
    } else {
        details.len()
    };
    // Errors may have several lines.
    let flat = |detail: &String| cut(&format!("  {}", sanitize(detail).replace(['\n', '\t'], " ")));
    lines.extend(details[..shown_details].iter().map(flat));
    if shown_details < details.len() && max_details > 0 {
        lines.push(cut(&format!("  and {} more", details.len() - shown_details)));
    }
    lines
}

/// Returns the width and height of the terminal that is standard output.
fn stdout_size() -> (usize, usize) {
    terminal_size(std::io::stdout())
}

fn terminal_size(terminal: impl AsFd) -> (usize, usize) {
    match rustix::termios::tcgetwinsize(terminal) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
        _ => (DEFAULT_WIDTH, DEFAULT_HEIGHT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_a_command_stays_one_word() {
        assert_eq!(quote_for_shell("./my-cluster/admin"), "./my-cluster/admin");
        assert_eq!(quote_for_shell("it's $here"), r"'it'\''s $here'");
    }

    #[test]
    fn details_fit_the_terminal() {
        let details: Vec<_> = (1..=9)
            .map(|number| format!("replica {number}\nstarts"))
            .collect();
        let lines = fit_lines("first 0/9", &details, 80, 24);
        assert_eq!(lines.len(), 9);
        assert_eq!(
            (lines[1].as_str(), lines[8].as_str()),
            ("  replica 1 starts", "  and 2 more")
        );
        let lines = fit_lines("first 0/9", &details[..2], 12, 24);
        assert_eq!(lines, ["first 0/9", "  replica 1", "  replica 2"]);
        assert_eq!(
            fit_lines("first 0/9", &details, 80, 5),
            ["first 0/9", "  replica 1 starts", "  and 8 more"]
        );
        assert_eq!(fit_lines("first 0/9", &details, 80, 2), ["first 0/9"]);
        assert_eq!(clear_lines(1), "\r\x1b[J");
        assert_eq!(clear_lines(3), "\r\x1b[2A\x1b[J");
    }

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(sanitize("a\x1b[31mb\r\nc\td\u{9b}"), "a [31mb \nc\td ");
    }

    #[test]
    fn only_colour_sequences_are_kept_in_program_output() {
        let red = "\x1b[1;31mred\x1b[0m";
        assert_eq!(sanitize_output(red, false), "red");
        assert_eq!(sanitize_output(red, true), format!("{red}\x1b[0m"));
        for (text, shown) in [
            ("a\x1b[2J\x1b[Hb\tc", "ab\tc"),
            ("\x1b]0;title\x07x", "x"),
            ("\x1b]8;;http://a\x1b\\x", "\\x"),
            ("end\x1b[3", "end"),
            ("end\x1b", "end"),
            ("bell\x07 \u{9b}31m", "bell   31m"),
            ("\x1b[?25hx", "x"),
            ("\x1b[>4;1mx", "x"),
        ] {
            assert_eq!(sanitize_output(text, true), shown, "{text:?}");
        }
    }
}
