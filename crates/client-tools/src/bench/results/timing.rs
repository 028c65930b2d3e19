//! Averages the header `server-timing`.

use serde::Serialize;

use super::outcome::{Success, millis};

/// Limits the memory if a server invents new names. A stage has up to seven parts.
const MAX_PARTS: usize = 512;
const MAX_ENTRY_BYTES: usize = 512;

pub(crate) struct Entry<'a> {
    pub(crate) name: &'a str,
    pub(crate) description: Option<&'a str>,
    pub(crate) ms: f64,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Part {
    /// As in the header, such as `queue-2`.
    pub(super) name: String,
    pub(super) stage: Option<String>,
    pub(super) ms: f64,
}

/// Returns the entries of the header, and two that only the client knows: `stream` and `network`.
pub(crate) fn entries_of(success: &Success) -> Vec<Entry<'_>> {
    let lines = success.headers.get_all("server-timing").into_iter();
    let lines = lines.filter_map(|line| str::from_utf8(line.as_bytes()).ok());
    let mut entries: Vec<_> = lines.flat_map(parse_line).collect();
    // The entries of the gateway follow those of an engine.
    let ms_of = |name| {
        entries
            .iter()
            .rfind(|entry| entry.name == name)
            .map(|entry| entry.ms)
    };
    if let Some(total) = ms_of("total") {
        let stream = success.stream.map(|_| millis(success.latency - success.head));
        let known = total + ms_of("start").unwrap_or(0.0) + stream.unwrap_or(0.0);
        let entry = |name, ms| Entry {
            name,
            description: None,
            ms,
        };
        entries.retain(|entry| entry.name != "total");
        entries.extend(stream.map(|ms| entry("stream", ms)));
        entries.push(entry("network", (millis(success.latency) - known).max(0.0)));
    }
    entries
}

/// Returns the valid entries in one line of the header.
pub(crate) fn parse_line(line: &str) -> impl Iterator<Item = Entry<'_>> {
    split(line, b',').into_iter().filter_map(parse_entry)
}

fn parse_entry(text: &str) -> Option<Entry<'_>> {
    let fields = split(text, b';');
    let value = |key| fields.iter().find_map(|field| field.strip_prefix(key));
    let ms = value("dur=")?.parse().ok()?;
    let description = value("desc=").map(|text| text.trim_matches('"'));
    let is_valid = text.len() <= MAX_ENTRY_BYTES && (0.0..1e12).contains(&ms);
    is_valid.then_some(Entry {
        name: fields[0],
        description,
        ms,
    })
}

/// Splits at each separator outside of quotes.
fn split(text: &str, separator: u8) -> Vec<&str> {
    let bytes = text.as_bytes();
    let (mut pieces, mut start, mut at, mut is_quoted) = (Vec::new(), 0, 0, false);
    while at < bytes.len() {
        match bytes[at] {
            b'"' => is_quoted = !is_quoted,
            b'\\' if is_quoted => at += 1,
            byte if byte == separator && !is_quoted => {
                pieces.push(text[start..at].trim_ascii());
                start = at + 1;
            }
            _ => {}
        }
        at += 1;
    }
    pieces.push(text[start..].trim_ascii());
    pieces
}

#[derive(Default)]
pub(super) struct Sums {
    responses: u64,
    parts: Vec<Part>,
}

impl Sums {
    pub(super) fn add(&mut self, entries: &[Entry<'_>]) {
        self.responses += u64::from(!entries.is_empty());
        // The place after the previous entry. It is usually that of this one, and keeps new parts in the header's order.
        let mut next = 0;
        for entry in entries {
            let is_same = |part: &Part| part.name == entry.name && part.stage.as_deref() == entry.description;
            if !self.parts.get(next).is_some_and(is_same) {
                match self.parts.iter().position(is_same) {
                    Some(found) => next = found,
                    None if self.parts.len() == MAX_PARTS => continue,
                    None => {
                        let (name, stage) = (entry.name.into(), entry.description.map(Into::into));
                        self.parts.insert(next, Part { name, stage, ms: 0.0 });
                    }
                }
            }
            self.parts[next].ms += entry.ms;
            next += 1;
        }
    }

    pub(super) fn means(&self) -> Vec<Part> {
        let mean = |part: &Part| Part {
            ms: (part.ms / self.responses as f64 * 1e3).round() / 1e3,
            ..part.clone()
        };
        self.parts.iter().map(mean).collect()
    }
}
