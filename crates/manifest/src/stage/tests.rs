//! Names the places that a new setting still lacks.

use std::path::Path;
use std::time::Duration;

use super::setting::{Setting, Shown, values};
use super::*;
use crate::manifest::Manifest;

#[test]
fn each_field_of_a_stage_has_a_setting() {
    let from_other_keys = ["module", "class", "needs", "secrets"];
    let from_the_class = ["mime", "streaming", "request_headers"];
    let text = format!("{:#?}", StageSpec::new("a", "m", "A"));
    let fields = text
        .lines()
        .filter_map(|line| line.strip_prefix("    ")?.split_once(':'));
    let mut missing: Vec<_> = fields
        .map(|(name, _)| name)
        .filter(|name| !name.starts_with(' '))
        .collect();
    missing.retain(|name| !table::ALL.iter().any(|setting| setting.key.name == *name));
    missing.retain(|name| !from_other_keys.contains(name));
    assert_eq!(missing, from_the_class, "add a row to manifest/stage/table.rs");
}

#[test]
fn numbers_sizes_and_times_are_shown_as_they_were_read() {
    for Setting { key, requires, .. } in table::ALL.iter() {
        let (text, shown) = match key {
            _ if key.is_size() => ("7GiB", Shown::Size(7 << 30)),
            _ if key.is_time() => ("7s", Shown::Time(Duration::from_secs(7))),
            _ if key.name == "busy_status" => ("409", Shown::plain(409)),
            // A name may consist of digits.
            _ if key.name == "image_secret" => ("7", Shown::plain("7")),
            _ if key.schema.get("minimum").is_some() => ("7", Shown::plain(7)),
            _ => continue,
        };
        let program = match (key.name, requires) {
            (_, Some("engine")) => "engine: 'serve {port}'",
            (_, Some("image")) => "image: app",
            ("gpu_memory", _) => "worker: 'm:A', gpus: 1",
            _ => "worker: 'm:A'",
        };
        let text = format!(
            "{{pipeline: p, stages: [{{name: a, {program}, {}: {text}}}]}}",
            key.name
        );
        let spec = Manifest::parse(&text, "p.yaml", Path::new("/srv")).unwrap().spec;
        let found = values(&table::ALL, &spec.stages[0]);
        assert!(found.contains(&(key.name, shown)), "{}: {found:?}", key.name);
    }
}
