//! Writes the lines of a manifest. Names and values come from the project, so they may contain anything. Pure.

/// Keys with their values as YAML.
#[derive(Debug, Default)]
pub(super) struct Section(Vec<(&'static str, String)>);

impl Section {
    pub(super) fn set(&mut self, key: &'static str, text: &str) {
        self.0.push((key, scalar(text, " {}:'")));
    }

    pub(super) fn set_number(&mut self, key: &'static str, number: u16) {
        self.0.push((key, number.to_string()));
    }

    pub(super) fn set_list(&mut self, key: &'static str, items: &[String]) {
        let items = Vec::from_iter(items.iter().map(|item| scalar(item, "")));
        self.0.push((key, format!("[{}]", items.join(", "))));
    }

    pub(super) fn to_yaml(&self, indent: &str) -> String {
        let lines = self
            .0
            .iter()
            .map(|(key, value)| format!("{indent}{key}: {value}\n"));
        lines.collect()
    }
}

/// Puts a text in quotes if YAML may read it otherwise. `also_plain`: characters that are safe in this place.
fn scalar(text: &str, also_plain: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-/=".contains(c) || also_plain.contains(c);
    let is_keyword = ["true", "false", "null"].contains(&text.to_lowercase().as_str());
    let has_plain_ends =
        text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') && !text.ends_with([':', ' ']);
    match has_plain_ends && text.chars().all(is_plain) && !text.contains(": ") && !is_keyword {
        true => text.to_owned(),
        false => serde_json::Value::from(text).to_string(),
    }
}

pub(super) fn comment(text: &str) -> String {
    format!("# {}", text.replace(char::is_control, " "))
        .trim_end()
        .to_owned()
        + "\n"
}

/// Returns a text as one argument of an engine's command.
pub(super) fn argument(text: &str) -> String {
    match text.chars().all(|c| c.is_alphanumeric() || "._-/:".contains(c)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r#"'"'"'"#)),
    }
}
