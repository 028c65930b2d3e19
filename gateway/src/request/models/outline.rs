//! Reduces the JSON objects in a body to outlines that are small enough to parse. Pure, and linear in the body's size.
//!
//! An outline is the same object with all lists, long texts and deep objects emptied. Vectors and images need no memory.

use memchr::{memchr2, memchr3};

/// The deepest numbers of tokens are in `{"delta": {"usage": {"tokens": {...}}}}`.
const MAX_DEPTH: usize = 4;
/// Enough for the names of fields.
const MAX_TEXT_BYTES: usize = 64;
/// Larger outlines are ignored. That of OpenAI's largest response has about 1 KiB.
const MAX_OUTLINE_BYTES: usize = 64 * 1024;
const DATA_FIELD: &[u8] = b"data:";

/// Finds the objects in a body that arrives in pieces: one object, a list, lines of JSON, or events.
pub(super) struct Outlines {
    /// `None` if the body is no stream of events.
    line: Option<EventLine>,
    follows_carriage_return: bool,
    object: Outline,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventLine {
    /// After this number of bytes of [`DATA_FIELD`].
    Start(usize),
    Data,
    Other,
}

impl Outlines {
    pub(super) fn new(has_events: bool) -> Self {
        Self {
            line: has_events.then_some(EventLine::Start(0)),
            follows_carriage_return: false,
            object: Outline::default(),
        }
    }

    /// Calls `found` with the outline of each object that ends in `data`.
    pub(super) fn push(&mut self, mut data: &[u8], found: &mut impl FnMut(&[u8])) {
        let Some(line) = &mut self.line else {
            return self.object.push(data, found);
        };
        while let Some(&byte) = data.first() {
            let mut length = 1;
            match (*line, byte) {
                (_, b'\n') if self.follows_carriage_return => {}
                (EventLine::Start(0), b'\r' | b'\n') => self.object.reset(),
                (_, b'\r' | b'\n') => *line = EventLine::Start(0),
                // Some servers send lines of JSON with the content type of events.
                (EventLine::Start(0), b'{') => (*line, length) = (EventLine::Data, 0),
                (EventLine::Start(at), _) if DATA_FIELD[at] != byte => *line = EventLine::Other,
                (EventLine::Start(_), b':') => *line = EventLine::Data,
                (EventLine::Start(at), _) => *line = EventLine::Start(at + 1),
                (EventLine::Data | EventLine::Other, _) => {
                    length = memchr2(b'\r', b'\n', data).unwrap_or(data.len());
                    if *line == EventLine::Data {
                        self.object.push(&data[..length], found);
                    }
                }
            }
            self.follows_carriage_return = byte == b'\r';
            data = &data[length..];
        }
    }
}

#[derive(Default)]
struct Outline {
    kept: Vec<u8>,
    /// Number of open objects in `kept`.
    depth: usize,
    /// The brackets of the value that is emptied, and the number of open ones.
    brackets: [u8; 2],
    emptied_depth: usize,
    /// Set inside a text: the position of its content in `kept`.
    text_start: Option<usize>,
    is_escaped: bool,
}

impl Outline {
    fn push(&mut self, mut data: &[u8], found: &mut impl FnMut(&[u8])) {
        loop {
            let length = match self.text_start {
                _ if self.is_escaped => Some(0),
                Some(_) => memchr2(b'"', b'\\', data),
                None if self.emptied_depth > 0 => memchr3(b'"', self.brackets[0], self.brackets[1], data),
                None if self.depth == 0 => memchr2(b'"', b'{', data),
                None => data
                    .iter()
                    .position(|byte| matches!(byte, b'"' | b'{' | b'}' | b'[')),
            };
            let (plain, rest) = data.split_at(length.unwrap_or(data.len()));
            self.keep(plain);
            let Some((&byte, rest)) = rest.split_first() else {
                return;
            };
            self.handle_delimiter(byte);
            if self.depth == 0 && !self.kept.is_empty() {
                found(&self.kept);
                self.kept.clear();
            }
            data = rest;
        }
    }

    fn handle_delimiter(&mut self, byte: u8) {
        match (self.text_start, byte) {
            (Some(start), b'"') if !self.is_escaped => {
                if self.kept.len() - start >= MAX_TEXT_BYTES {
                    self.kept.truncate(start);
                }
                self.text_start = None;
            }
            (Some(_), _) => self.is_escaped = !self.is_escaped,
            (None, b'"') => {
                self.keep(b"\"");
                self.text_start = Some(self.kept.len());
                return;
            }
            (None, b'{' | b'[') if self.emptied_depth > 0 => self.emptied_depth += 1,
            (None, _) if self.emptied_depth > 0 => self.emptied_depth -= 1,
            (None, b'{') if self.depth < MAX_DEPTH => self.depth += 1,
            (None, b'}') => {
                self.keep(b"}");
                self.depth -= 1;
                return;
            }
            (None, _) => {
                self.keep(&[byte]);
                self.brackets = if byte == b'[' { *b"[]" } else { *b"{}" };
                self.emptied_depth = 1;
            }
        }
        self.keep(&[byte]);
    }

    fn keep(&mut self, data: &[u8]) {
        if self.depth > 0 && self.emptied_depth == 0 {
            let limit = self.text_start.map_or(MAX_OUTLINE_BYTES, |start| {
                MAX_OUTLINE_BYTES.min(start + MAX_TEXT_BYTES)
            });
            self.kept
                .extend_from_slice(&data[..data.len().min(limit - self.kept.len())]);
        }
    }

    fn reset(&mut self) {
        self.kept.clear();
        self.depth = 0;
        self.emptied_depth = 0;
        self.text_start = None;
        self.is_escaped = false;
    }
}
