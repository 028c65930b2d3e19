//! Reads a line from the terminal without showing it.
//!
//! The terminal does not edit the line itself, because it would silently cut it after 4095 bytes, and leave further pasted
//! lines to the shell.

use std::io::{self, Read};

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::print_to_stderr;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
const CTRL_U: u8 = 21;
const BACKSPACE: u8 = 8;
const DELETE: u8 = 127;
const ESCAPE: u8 = 27;
const CTRL_C_EXIT_CODE: u8 = 130;
/// Pause after which a paste has ended, in tenths of a second.
const PASTE_PAUSE: u8 = 2;

pub(super) fn read_hidden(prompt: &str) -> Result<Vec<u8>> {
    let (line, rest) = read_line_and_rest(prompt).context("cannot read from the terminal")?;
    let line = line.ok_or(Failure::interrupted(CTRL_C_EXIT_CODE))?;
    if !rest.trim_ascii().is_empty() {
        return Err(
            Failure::usage("the value has several lines, so nothing was changed").hint("use --from-file"),
        );
    }
    if line.contains(&ESCAPE) {
        return Err(Failure::usage(
            "the value contains a key such as an arrow, so nothing was changed",
        ));
    }
    Ok(line)
}

/// Returns the line, or `None` after Ctrl-C, and the input that was pasted with it.
fn read_line_and_rest(prompt: &str) -> io::Result<(Option<Vec<u8>>, Vec<u8>)> {
    let mut input = io::stdin().lock();
    let normal = tcgetattr(&input)?;
    let mut hidden = normal.clone();
    // Without signals, Ctrl-C cannot end the process while the terminal shows no input.
    hidden.local_modes -= LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG;
    let mut set_wait = |bytes, tenths| {
        hidden.special_codes[SpecialCodeIndex::VMIN] = bytes;
        hidden.special_codes[SpecialCodeIndex::VTIME] = tenths;
        tcsetattr(io::stdin(), OptionalActions::Now, &hidden)
    };
    set_wait(1, 0)?;
    print_to_stderr(prompt);
    let result = edit_line(&mut input).and_then(|line| {
        let mut rest = Vec::new();
        set_wait(0, PASTE_PAUSE)?;
        input.read_to_end(&mut rest)?;
        Ok((line, rest))
    });
    print_to_stderr("\n");
    tcsetattr(&input, OptionalActions::Flush, &normal)?;
    result
}

fn edit_line(input: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    loop {
        input.read_exact(&mut byte)?;
        match byte[0] {
            CTRL_C => return Ok(None),
            b'\r' | b'\n' | CTRL_D => return Ok(Some(line)),
            CTRL_U => line.clear(),
            // Removes all bytes of a character of UTF-8.
            BACKSPACE | DELETE => while line.pop().is_some_and(|last| last & 0xC0 == 0x80) {},
            other => line.push(other),
        }
    }
}
