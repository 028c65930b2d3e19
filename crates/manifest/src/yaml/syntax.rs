//! Explains syntax errors. Most of them come from a text that needs quotes.

use serde_saphyr::{Error, MessageFormatter as _, UserMessageFormatter};

use super::{Position, to_position};

const QUOTE_STAR: &str = "`*` starts a YAML alias, so a pattern needs quotes, as in \"*.json\"";
const QUOTE_START: &str = "if the value is a text, put it in quotes";
const INDENT_OR_QUOTE: &str =
    "check the indentation, and put quotes around a text that contains `: ` or starts with a bracket";
const QUOTE_IN_BRACKETS: &str =
    "add the missing comma or bracket, and put quotes around a text that contains brackets, commas or ` #`";
const BACKSLASH: &str = "a backslash in double quotes starts an escape, so use single quotes";

/// Parts of the parser's messages, and their fixes. The parser has no codes for most of them.
const FIXES: &[(&str, &str)] = &[
    ("reference to unknown value", QUOTE_STAR),
    (
        "an anchor or alias",
        "a text that starts with `*` or `&` needs quotes",
    ),
    (
        "unexpected character: ``",
        "remove the code fence of Markdown, or put the text in quotes",
    ),
    ("unexpected character", QUOTE_START),
    ("scanning a block scalar", QUOTE_START),
    ("are not allowed in this context", INDENT_OR_QUOTE),
    ("did not find expected key", INDENT_OR_QUOTE),
    ("expected ','", QUOTE_IN_BRACKETS),
    ("bracket", QUOTE_IN_BRACKETS),
    ("unknown escape character", BACKSLASH),
    ("expected hexadecimal number", BACKSLASH),
    (
        "invalid trailing content",
        "put quotes around the whole value, and use the other kind inside it",
    ),
    (
        "expected string scalar",
        "templates such as {{ name }} are not replaced, so write the value, or use quotes",
    ),
    ("null is not allowed", "put the key in quotes"),
    ("tagged scalar", "remove the tag that starts with `!`"),
    ("a tag", "a text that starts with `!` needs quotes"),
    (
        "handle wasn't declared",
        "a text that starts with `!` needs quotes",
    ),
    ("simple key", "write `key: value`, with a space after the colon"),
    (" tab", "indent with spaces"),
];

/// Syntax error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SyntaxError {
    pub(crate) position: Position,
    pub(crate) message: String,
}

impl From<Error> for SyntaxError {
    fn from(error: Error) -> Self {
        let text = UserMessageFormatter.format_message(error.without_snippet());
        let text = text.replace(char::is_control, " ");
        Self {
            position: error.location().and_then(|location| to_position(&location)),
            message: match FIXES.iter().find(|(part, _)| format!(" {text}").contains(part)) {
                Some((_, fix)) => format!("{text}: {fix}"),
                None => text,
            },
        }
    }
}

/// Returns the line and character of the first space outside ASCII that indents a line or follows a key. Text from web pages
/// often has no-break spaces there.
pub(crate) fn find_unusual_space(source: &str) -> Option<(usize, char)> {
    (1..).zip(source.lines()).find_map(|(number, line)| {
        let content = line.trim_start_matches([' ', '-']);
        let after_key = content.split_once(':').map_or("", |(_, rest)| rest);
        let starts = content.chars().take(1).chain(after_key.chars().take(1));
        let mut spaces = starts.filter(|c| c.is_whitespace() && !c.is_ascii());
        Some((number, spaces.next()?))
    })
}
