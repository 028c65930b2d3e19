//! Writes values as YAML, each on one line.

use mosec_types::text::invisible;
use serde_json::Value;

/// Words that some version of YAML does not read as strings.
const KEYWORDS: [&str; 12] = [
    "true", "false", "null", "yes", "no", "on", "off", "y", "n", "nan", "inf", "infinity",
];
/// A number with one of these units is a string.
const UNITS: [&str; 8] = ["ms", "s", "m", "h", "KiB", "MiB", "GiB", "%"];

pub(super) fn value(json: &Value) -> String {
    match json {
        Value::String(text) => string(text),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(value)).join(", ")),
        Value::Object(map) => {
            let entries = map.iter().filter(|(_, item)| !item.is_null());
            let entries = entries.map(|(key, item)| format!("{}: {}", string(key), value(item)));
            format!("{{{}}}", Vec::from_iter(entries).join(", "))
        }
        other => other.to_string(),
    }
}

/// Converts JSON as Python writes it. Unlike [`value`], keeps the order of keys, `null`, and numbers of any size.
pub(super) fn from_json(mut json: &str) -> serde_json::Result<String> {
    let mut yaml = String::new();
    while let Some(start) = json.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&json[start..]).into_iter::<String>();
        yaml += &json[..start];
        yaml += &string(&strings.next().expect("the rest begins with a quote")?);
        json = &json[start + strings.byte_offset()..];
    }
    Ok(yaml + json)
}

fn string(text: &str) -> String {
    if needs_no_quotes(text) {
        return text.to_owned();
    }
    let is_letter = |c: char| c.is_alphanumeric() && invisible::find(&c.to_string()).is_none();
    let escape = |c| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".to_owned(),
        ' '..='~' => c.to_string(),
        _ if is_letter(c) => c.to_string(),
        ..='\u{ffff}' => format!("\\u{:04x}", u32::from(c)),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}

fn needs_no_quotes(text: &str) -> bool {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return UNITS.contains(&text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.'));
    }
    text.trim_start_matches(['_', '/'])
        .starts_with(|c: char| c.is_ascii_alphabetic())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_/.-:".contains(c))
        && !text.ends_with([':', '-'])
        && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::manifest::Manifest;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn any_text_is_read_as_it_was_written(text in "[^\u{fffd}]{0,8}|[-01.:_esx%<~# \n]{0,4}|(?i:null|true|nan)") {
            prop_assume!(!text.contains(mosec_files::text::UNREADABLE));
            let args = json!({"a": [text], "b": {&text: text}});
            let yaml = format!("pipeline: p\nstages:\n- name: a\n  worker: m:A\n  args: {}\n", value(&args));
            let manifest = Manifest::parse(&yaml, "p.yaml", "/srv".as_ref()).unwrap();
            prop_assert_eq!(&manifest.spec.stages[0].args, &Some(args.to_string()));
        }
    }
}
