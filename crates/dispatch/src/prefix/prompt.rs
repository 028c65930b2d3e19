//! Reads the text of a request to a language model, and divides it into blocks. Pure, and linear in the body's size.
//!
//! A block ends after [`BLOCK_BYTES`] or with its message, so the next turn of a conversation begins with the same blocks.

use std::ops::Range;

use memchr::memchr;
use serde::de::IgnoredAny;
use siphasher::sip::SipHasher13;

use crate::json::{Name, read, skip, to_standard};

/// About 250 tokens. An engine processes fewer in a few milliseconds.
pub(super) const BLOCK_BYTES: usize = 1024;
/// Requests that are equal up to here count as one conversation.
pub(super) const MAX_TEXT_BYTES: usize = 256 * 1024;
/// Limits the work for a list of very short messages.
pub(super) const MAX_BLOCKS: usize = 1024;
/// Limits the recursion. The schemas of tools are the deepest values.
const MAX_DEPTH: usize = 32;
/// Fields that are left out, because clients add and move them between turns, and write them in any order.
const IGNORED_FIELDS: [&[u8]; 3] = [b"cache_control", b"type", b"role"];
/// Claude Code begins its system prompt with such a line, which differs in each request. Engines remove it.
const BILLING_LINE: &[u8] = b"x-anthropic-billing-header:";

/// The start of a prompt, in the order in which engines process its parts.
pub(super) struct Prompt {
    text: Vec<u8>,
    /// Takes the place of the hash before the first block, because each model has its own entries in a cache.
    model_hash: u64,
    blocks: Vec<Block>,
}

pub(super) struct Block {
    /// Covers the model, this block and all earlier ones. It is equal in all gateways.
    pub(super) hash: u64,
    pub(super) range: Range<usize>,
}

impl Prompt {
    /// Returns `None` if the body is no JSON object with a prompt. If it is cut off or damaged, uses the part before that.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let body = to_standard(body);
        let mut fields = Fields::default();
        fields.read(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body));
        let mut prompt = Self {
            text: Vec::new(),
            model_hash: hash(0, &fields.model.text),
            blocks: Vec::new(),
        };
        for part in [fields.tools, fields.system, fields.messages] {
            let mut start = 0;
            for end in part.message_ends.into_iter().chain([part.text.len()]) {
                prompt.push_message(&part.text[start..end]);
                start = end;
            }
        }
        (!prompt.blocks.is_empty()).then_some(prompt)
    }

    pub(super) fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    /// Returns the hash that a block would have if it ended after `length` bytes, or `None` if it is not longer.
    pub(super) fn hash_if_cut(&self, index: usize, length: usize) -> Option<u64> {
        let text = &self.text[self.blocks[index].range.clone()];
        (length < text.len()).then(|| hash(self.hash_before(index), &text[..length]))
    }

    fn hash_before(&self, index: usize) -> u64 {
        self.blocks[..index]
            .last()
            .map_or(self.model_hash, |block| block.hash)
    }

    fn push_message(&mut self, message: &[u8]) {
        let fitting = &message[..message.len().min(MAX_TEXT_BYTES - self.text.len())];
        for text in fitting.chunks(BLOCK_BYTES).take(MAX_BLOCKS - self.blocks.len()) {
            let start = self.text.len();
            self.text.extend_from_slice(text);
            self.blocks.push(Block {
                hash: hash(self.hash_before(self.blocks.len()), text),
                range: start..self.text.len(),
            });
        }
    }
}

fn hash(previous: u64, text: &[u8]) -> u64 {
    SipHasher13::new_with_keys(previous, 0).hash(text)
}

/// The fields of the APIs of OpenAI and Anthropic that decide what an engine finds in its cache.
#[derive(Default)]
struct Fields {
    model: FieldText,
    tools: FieldText,
    system: FieldText,
    messages: FieldText,
}

impl Fields {
    /// Returns `None` at the first error, and keeps the text before it.
    fn read(&mut self, mut json: &[u8]) -> Option<()> {
        read_object(&mut json, |name, json| match name {
            b"model" => self.model.read_value(json, 0),
            b"tools" => self.tools.read_value(json, 0),
            b"system" | b"instructions" => self.system.read_value(json, 0),
            b"messages" | b"input" | b"prompt" => self.messages.read_messages(json),
            _ => skip_value(json),
        })
    }
}

/// The texts and numbers inside the value of a field, without the JSON around them.
#[derive(Default)]
struct FieldText {
    text: Vec<u8>,
    message_ends: Vec<usize>,
}

impl FieldText {
    fn read_messages(&mut self, json: &mut &[u8]) -> Option<()> {
        if !json.starts_with(b"[") {
            return self.read_value(json, 0);
        }
        read_list(json, |json| {
            // A list of token IDs is one message.
            let is_message = json.starts_with(b"{");
            self.read_value(json, 0)?;
            if is_message && self.message_ends.len() < MAX_BLOCKS {
                self.message_ends.push(self.text.len());
            }
            Some(())
        })
    }

    fn read_value(&mut self, json: &mut &[u8], depth: usize) -> Option<()> {
        if self.text.len() >= MAX_TEXT_BYTES || depth == MAX_DEPTH {
            return skip_value(json);
        }
        match json.first()? {
            b'"' => self.read_text(json),
            b'[' => read_list(json, |json| self.read_value(json, depth + 1)),
            b'{' => read_object(json, |name, json| match IGNORED_FIELDS.contains(&name) {
                true => skip_value(json),
                false => self.read_value(json, depth + 1),
            }),
            b'0'..=b'9' => {
                let number: f64 = read(json)?;
                self.text.extend((number as u32).to_le_bytes());
                Some(())
            }
            _ => skip_value(json),
        }
    }

    fn read_text(&mut self, json: &mut &[u8]) -> Option<()> {
        let Some(Name(text)) = read(json) else {
            // The body is cut off. Its escapes can stay, because later turns have the same ones.
            self.push(&json[1..]);
            return None;
        };
        if !text.starts_with(BILLING_LINE) {
            self.push(&text);
        } else if let Some(line_end) = memchr(b'\n', &text) {
            self.push(&text[line_end + 1..]);
        }
        Some(())
    }

    fn push(&mut self, text: &[u8]) {
        self.text
            .extend_from_slice(&text[..text.len().min(MAX_TEXT_BYTES)]);
    }
}

fn read_object(json: &mut &[u8], mut read_field: impl FnMut(&[u8], &mut &[u8]) -> Option<()>) -> Option<()> {
    read_items(json, *b"{}", |json| {
        let Name(name) = read(json)?;
        skip(json, b':')?;
        read_field(&name, json)
    })
}

fn read_list(json: &mut &[u8], read_item: impl FnMut(&mut &[u8]) -> Option<()>) -> Option<()> {
    read_items(json, *b"[]", read_item)
}

fn read_items(
    json: &mut &[u8],
    [opening, closing]: [u8; 2],
    mut read_item: impl FnMut(&mut &[u8]) -> Option<()>,
) -> Option<()> {
    skip(json, opening)?;
    while skip(json, closing).is_none() {
        read_item(json)?;
        if skip(json, b',').is_none() {
            return skip(json, closing);
        }
    }
    Some(())
}

fn skip_value(json: &mut &[u8]) -> Option<()> {
    read(json).map(|IgnoredAny| ())
}
