//! Characters that take no space or change the direction of text. With them, different names look the same.

use std::fmt::Write as _;
use std::iter;

/// Returns the first invisible character, or a space outside ASCII at either end.
pub fn find(text: &str) -> Option<char> {
    let mut ends = text.chars().take(1).chain(text.chars().next_back());
    let inside = classify(text).find_map(|(c, is_invisible)| is_invisible.then_some(c));
    inside.or_else(|| ends.find(|c| c.is_whitespace() && !c.is_ascii()))
}

/// Replaces invisible characters with escapes such as `\u200b`. JSON keeps its meaning.
pub fn escape(text: &str) -> String {
    if text.is_ascii() {
        return text.to_owned();
    }
    let mut escaped = String::with_capacity(text.len());
    for (c, is_invisible) in classify(text) {
        if is_invisible {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Returns each character, and whether it is invisible. The ranges follow Unicode's `Default_Ignorable_Code_Point`.
fn classify(text: &str) -> impl Iterator<Item = (char, bool)> {
    text.chars()
        .zip(iter::once(' ').chain(text.chars()))
        .map(|(c, previous)| {
            let is_invisible = match u32::from(c) {
                // Joiners, selectors and tags are a normal part of emoji, Persian and other scripts.
                0x34F | 0x17B4..=0x17B5 | 0x180B..=0x180F | 0x200C..=0x200D => previous.is_ascii(),
                0xFE00..=0xFE0F | 0xE_0000..=0xE_0FFF => previous.is_ascii(),
                0xAD | 0x61C | 0x115F..=0x1160 | 0x200B | 0x200E..=0x200F | 0x2028..=0x202E => true,
                0x2060..=0x206F | 0x3164 | 0xFEFF | 0xFFA0 | 0xFFF0..=0xFFFB => true,
                0x1_BCA0..=0x1_BCA3 | 0x1_D173..=0x1_D17A => true,
                _ => false,
            };
            (c, is_invisible)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_visible_and_keep_the_meaning_of_json() {
        let name = "a\u{202e}b\u{200d}c\u{e0041}";
        let json = escape(&serde_json::to_string(name).unwrap());
        assert_eq!(json, r#""a\u202eb\u200dc\udb40\udc41""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), name);
    }

    #[test]
    fn words_of_other_languages_and_emoji_stay() {
        for text in ["می\u{200c}رود", "👩\u{200d}💻", "e\u{301}", "模型", "oui\u{a0}!"] {
            assert_eq!((find(text), escape(text).as_str()), (None, text));
        }
    }
}
