//! Translates the patterns of Git into those of the `ignore` crate. Does no I/O.
//!
//! The two differ in these rules of Git:
//! - Braces are ordinary characters.
//! - A malformed pattern matches nothing, and is no error.
//! - In brackets, a backslash escapes the next character, and a reversed range contains only its first character.
//! - Brackets never match a slash.
//! - Three or more asterisks between slashes mean the same as two.

use std::collections::BTreeSet;
use std::str::Chars;

/// Returns a line for the `ignore` crate that matches the same paths. `None` if `line` matches nothing.
pub(crate) fn translate(line: &str) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let line = without_trailing_spaces(line);
    let (negation, line) = line.strip_prefix('!').map_or(("", line), |rest| ("!", rest));
    let (line, only_dirs) = line.strip_suffix('/').map_or((line, ""), |rest| (rest, "/"));
    let start = if line.contains('/') { "/" } else { "/**/" };
    let line = line.strip_prefix('/').unwrap_or(line);
    let mut glob = String::new();
    let mut chars = line.chars();
    while let Some(next) = chars.next() {
        match next {
            '*' if glob.ends_with("**") => {}
            '*' | '?' => glob.push(next),
            '[' => glob += &translate_brackets(&mut chars)?,
            '\\' => push_literal(&mut glob, chars.next()?),
            _ => push_literal(&mut glob, next),
        }
    }
    // No path is empty, or has an empty component.
    let can_match = glob.split('/').all(|component| !component.is_empty());
    can_match.then(|| format!("{negation}{start}{glob}{only_dirs}"))
}

fn without_trailing_spaces(line: &str) -> &str {
    let trimmed = line.trim_end_matches(' ');
    let backslashes = trimmed.len() - trimmed.trim_end_matches('\\').len();
    // An odd number of backslashes escapes the first space.
    &line[..line.len().min(trimmed.len() + backslashes % 2)]
}

fn push_literal(glob: &mut String, literal: char) {
    if "*?[]{}\\ ".contains(literal) {
        glob.extend(['[', literal, ']']);
    } else {
        glob.push(literal);
    }
}

/// Translates the text after `[`, up to its `]`. `None` if it is malformed.
fn translate_brackets(chars: &mut Chars<'_>) -> Option<String> {
    let is_negated = chars.as_str().starts_with(['!', '^']);
    if is_negated {
        chars.next();
    }
    let mut ranges: Vec<(char, char)> = Vec::new();
    // The previous character, if a range may begin with it.
    let mut range_start = None;
    loop {
        let (next, rest) = (chars.next()?, chars.as_str());
        match (next, range_start.take()) {
            (']', _) if !ranges.is_empty() => return Some(format_brackets(is_negated, &ranges)),
            ('-', Some(start)) if !rest.starts_with(']') => {
                let end = chars.next()?;
                ranges.push((start, if end == '\\' { chars.next()? } else { end }));
            }
            ('[', _) if class_name(rest).is_some() => {
                let name = class_name(rest)?;
                let members = (0..128).filter(posix_class(name)?).map(char::from);
                ranges.extend(members.map(|member| (member, member)));
                *chars = rest[name.len() + "::]".len()..].chars();
            }
            _ => {
                let member = if next == '\\' { chars.next()? } else { next };
                ranges.push((member, member));
                range_start = Some(member);
            }
        }
    }
}

/// Returns `digit` for a text that begins with `:digit:]`.
fn class_name(text: &str) -> Option<&str> {
    text.strip_prefix(':')?.split_once(']')?.0.strip_suffix(':')
}

fn posix_class(name: &str) -> Option<fn(&u8) -> bool> {
    Some(match name {
        "alnum" => u8::is_ascii_alphanumeric,
        "alpha" => u8::is_ascii_alphabetic,
        "blank" => |byte| b" \t".contains(byte),
        "cntrl" => u8::is_ascii_control,
        "digit" => u8::is_ascii_digit,
        "graph" => u8::is_ascii_graphic,
        "lower" => u8::is_ascii_lowercase,
        "print" => |byte| (b' '..=b'~').contains(byte),
        "punct" => u8::is_ascii_punctuation,
        "space" => |byte| b" \t\n\r".contains(byte),
        "upper" => u8::is_ascii_uppercase,
        "xdigit" => u8::is_ascii_hexdigit,
        _ => return None,
    })
}

/// Writes brackets without escapes, which the `ignore` crate lacks: `]` must come first, and `-` last.
fn format_brackets(is_negated: bool, ranges: &[(char, char)]) -> String {
    const LAST_ASCII: char = '\x7f';
    let ascii = ranges
        .iter()
        .flat_map(|&(start, end)| start..=end.min(LAST_ASCII));
    let mut ascii: BTreeSet<_> = ascii.filter(|&member| member != '/').collect();
    let mut text = String::from(if is_negated { "[!" } else { "[" });
    // No name contains a null character. It keeps `!` and `^` from the first place.
    text.push(if ascii.remove(&']') { ']' } else { '\0' });
    let has_dash = ascii.remove(&'-');
    text.extend(ascii);
    for &(start, end) in ranges.iter().filter(|(_, end)| !end.is_ascii()) {
        match start < end {
            true => text.extend([start.max(LAST_ASCII), '-', end]),
            false => text.push(end),
        }
    }
    text.extend(is_negated.then_some('/'));
    text.extend(has_dash.then_some('-'));
    text + "]"
}
