//! Fails if a field of the specification has no [`Feature`], or if its feature disagrees with `stored_fields.txt`.
//!
//! For each field that was added after the second format, the tests create a specification that sets only this field.

use mosec_types::PipelineSpec;
use mosec_types::feature::Feature;
use serde_json::{Value, json};

use super::format::{Format, Formats, SECOND, feature_format, spec_format};

const LISTED: &str = include_str!("stored_fields.txt");
const PATH_OF_SPEC: &str = "entry.command.deploy.spec.";

/// Released fields that have no feature of their own. `format_without_features` gives them their format.
const WITHOUT_FEATURE: [&str; 7] = [
    "max_start_wait",
    "required_features.*",
    "stages.*.engine.rules.check_forwarded",
    "stages.*.engine.rules.redirect_root",
    "stages.*.engine.rules.safe_retries",
    "stages.*.engine.rules.strict_health",
    "stages.*.target_load",
];

#[test]
fn each_setting_has_a_feature_with_its_format() {
    for field in later_fields() {
        if WITHOUT_FEATURE.contains(&field.path) {
            continue;
        }
        let features = Feature::needed_by(&spec_with(&field));
        let format = features.iter().copied().map(feature_format).max();
        assert_eq!(
            format,
            Some(field.format),
            "a pipeline with `{}` needs the features {features:?}: declare a `Feature` for it with {} in \
             crates/types/src/feature.rs",
            field.path,
            field.format
        );
    }
}

#[test]
fn each_setting_is_stored_in_its_format() {
    for field in later_fields() {
        assert_eq!(
            spec_format(&spec_with(&field)),
            field.format,
            "stored_fields.txt has another format for `{}` than its `Feature` in crates/types/src/feature.rs",
            field.path
        );
    }
}

#[test]
fn a_pipeline_without_later_settings_needs_no_feature() {
    let spec = spec_of_second_format();
    assert_eq!(
        Feature::needed_by(&spec),
        [].into(),
        "`is_needed_by` in crates/types/src/feature.rs must be false for the default of a setting"
    );
    assert_eq!(spec_format(&spec), SECOND);
}

#[test]
fn defaults_of_later_settings_are_not_written() {
    let written = json!(spec_of_second_format());
    for field in later_fields() {
        let path = field.path.trim_end_matches(".*");
        let pointer = format!("/{}", path.replace('.', "/").replace('*', "0"));
        assert!(
            written.pointer(&pointer).is_none(),
            "earlier releases reject `{path}`: give it `#[serde(default, skip_serializing_if = ...)]`"
        );
    }
}

#[test]
fn this_build_supports_the_format_of_each_feature() {
    for feature in Feature::missing_in(&[]) {
        assert!(
            feature_format(feature) <= Formats::BUILD.max,
            "{feature} has a new format: raise `Formats::BUILD` in format.rs"
        );
    }
}

/// A line of `stored_fields.txt`.
struct Field {
    format: Format,
    /// Path within the specification, such as `stages.*.preload`.
    path: &'static str,
    kind: &'static str,
}

/// Returns the fields of a specification that were added after the second format.
fn later_fields() -> Vec<Field> {
    let mut fields = Vec::new();
    for line in LISTED.lines() {
        let words: Vec<_> = line.split(' ').collect();
        let format = Format(words[0].parse().unwrap());
        if format > SECOND
            && let Some(path) = words[1].strip_prefix(PATH_OF_SPEC)
        {
            let kind = words[2];
            fields.push(Field { format, path, kind });
        }
    }
    assert!(!fields.is_empty(), "no field begins with {PATH_OF_SPEC}");
    fields
}

/// Returns a specification with one route and one stage. The stage has an engine, so that its fields can be set, too.
fn spec_of_second_format() -> PipelineSpec {
    let stage = json!({
        "name": "a",
        "engine": {"command": "serve {port}", "health": "/", "start_timeout": 1},
        "replicas": 1,
        "max_batch_size": 1,
        "max_wait": 0,
        "timeout": 1,
        "attempts": 1,
        "mime": "text/plain",
    });
    let spec = json!({
        "name": "a",
        "source": {"dir": "/"},
        "stages": [stage],
        "routes": [{"path": "/a", "stages": [0]}],
        "timeout": 1,
        "capacity": 1,
        "max_request_bytes": 1,
    });
    serde_json::from_value(spec).expect("each new field needs `#[serde(default)]`")
}

/// Returns a specification in which only `field` has another value than its default.
fn spec_with(field: &Field) -> PipelineSpec {
    let (path, value) = example(field);
    let mut spec = json!(spec_of_second_format());
    let mut place = &mut spec;
    for name in path.split('.') {
        if name == "*" {
            if place.is_null() {
                *place = json!([null]);
            }
            place = &mut place[0];
        } else {
            place = &mut place[name];
        }
    }
    *place = value;
    serde_json::from_value(spec).unwrap_or_else(|error| {
        panic!(
            "add a valid value of `{}` to `example` in stored_settings.rs: {error}",
            field.path
        )
    })
}

/// Returns a path and a value for it that set `field`. Flags, numbers, variants and free texts need no entry.
fn example(field: &Field) -> (&'static str, Value) {
    match field.path {
        "stages.*.affinity" => (field.path, json!("model")),
        "stages.*.calls.*" => ("stages.*.calls", json!({"a": 0})),
        "stages.*.engine.sessions" => (field.path, json!("cookie")),
        "stages.*.model_files.*.digest" => ("stages.*.model_files.*", json!({"path": "a", "digest": "a"})),
        "stages.*.model_files.*.sha256" => ("stages.*.model_files.*", json!({"url": "a", "sha256": "a"})),
        "stages.*.secrets.*.as_file" | "stages.*.secrets.*.name" => {
            ("stages.*.secrets", json!({"A": {"name": "a", "as_file": true}}))
        }
        _ => example_of_kind(field),
    }
}

fn example_of_kind(field: &Field) -> (&'static str, Value) {
    match field.kind {
        "bool" => (field.path, json!(true)),
        "text" => (field.path, json!("a")),
        "variant" => {
            let (path, variant) = field.path.rsplit_once('.').unwrap();
            (path, json!(variant))
        }
        _ => (field.path, json!(1)),
    }
}
