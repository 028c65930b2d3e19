//! Finds out how scalars were written. The deserializer does not report quotes, tags and anchors.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Tag};

use super::Position;

pub(super) type Warning = (Position, &'static str);

/// How a key or value was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Spelling {
    /// Whether it has no quotes and no tag, so that YAML has guessed its type.
    pub(crate) is_plain: bool,
    /// Whether it is plain, and a comment such as ` #1` follows, which may have been meant as a part of it.
    pub(crate) ends_at_hash: bool,
    /// Whether the file has an invisible character in it. Escapes do not count.
    pub(crate) invisible: Option<char>,
}

/// The spellings of a file.
#[derive(Default)]
pub(super) struct Spellings {
    /// The text and spelling of each scalar, except empty ones.
    pub(super) scalars: BTreeMap<Position, (String, Spelling)>,
    /// Warnings about text that YAML drops or joins. They leave out the text, which may be secret.
    pub(super) warnings: Vec<Warning>,
}

const IGNORED_TAG: &str = "a word that starts with `!` is a YAML tag, and is ignored: remove it, or put the \
                           whole value in quotes. For a secret in `env`, write {secret: NAME}";
const UNUSED_ANCHOR: &str = "a word that starts with `&` is a YAML anchor, and no part of the value: remove \
                             it, or put the whole value in quotes";
const JOINED_ITEM: &str = "a later line that starts with `- ` continues this text, because it is indented \
                           further: align the items, or put the text in quotes";

impl Spellings {
    /// `source` must be valid YAML.
    pub(super) fn find(source: &str) -> Self {
        let mut found = Self::default();
        let mut unused_anchors = BTreeMap::new();
        for (event, span) in Parser::new_from_str(source).map_while(Result::ok) {
            let position = Some((span.start.line() as u64, span.start.col() as u64 + 1));
            if event.tag().is_some_and(is_ignored) {
                found.warnings.push((position, IGNORED_TAG));
            }
            if let Some(anchor) = event.alias_id() {
                unused_anchors.remove(&anchor);
            }
            let Event::Scalar(text, style, anchor, tag) = event else {
                continue;
            };
            if anchor != 0 {
                unused_anchors.insert(anchor, (position, UNUSED_ANCHOR));
            }
            let written = span.slice(source).unwrap_or_default();
            let is_plain = style == ScalarStyle::Plain && tag.is_none();
            // The parser makes up a scalar for a missing value.
            if is_plain && (text.is_empty() || (text == "~" && written != "~")) {
                continue;
            }
            if is_plain && written.lines().any(|line| line.trim_start().starts_with("- ")) {
                found.warnings.push((position, JOINED_ITEM));
            }
            let comment = span
                .end
                .byte_offset()
                .and_then(|end| source.get(end..)?.strip_prefix(" #"));
            let spelling = Spelling {
                is_plain,
                ends_at_hash: is_plain && comment.is_some_and(|rest| rest.starts_with(char::is_alphanumeric)),
                invisible: mosec_types::text::invisible::find(written),
            };
            found.scalars.insert(position, (text.into_owned(), spelling));
        }
        found.warnings.extend(unused_anchors.into_values());
        found
    }
}

fn is_ignored(tag: &Tag) -> bool {
    let name = tag.suffix_in_namespace("tag:yaml.org,2002:");
    tag.is_custom() && !matches!(name.as_deref(), Some("binary" | "merge"))
}
