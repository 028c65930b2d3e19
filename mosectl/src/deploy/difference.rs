//! Lists the keys in which two specifications differ. This is only for display: the leader decides what a change is.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_cli::terminal::sanitize;
use mosec_manifest::stage::{setting, table};
use mosec_manifest::values;
use mosec_scheduler::comparison::normalize;
use mosec_types::{PipelineSpec, StageIndex, StageSpec};
use serde_json::{Map, Value, json};

/// Maximum length of a value that is shown in full, except for commands and arguments.
const MAX_VALUE_CHARS: usize = 60;
/// Number of characters that are shown before the first difference of two long texts.
const CONTEXT_CHARS: usize = 20;

/// Returns a line for each key that differs, such as `~ stages.decode.replicas: 2 -> 4`. Stages and routes are
/// identified by name. `replicas`: the number that each stage of the `running` revision is scaled to.
pub(crate) fn compare(
    running: &PipelineSpec,
    replicas: &[u32],
    new: &PipelineSpec,
) -> serde_json::Result<Vec<String>> {
    let (mut before, after) = (normalize(running, replicas), normalize(new, &[]));
    let mut lines = Vec::new();
    let [old_names, new_names] =
        [&before, &after].map(|spec| Vec::from_iter(spec.stages.iter().map(|stage| stage.name.clone())));
    compare_values("stages", &json!(old_names), &json!(new_names), &mut lines);
    // A new stage is shown with the settings that differ from the defaults.
    let added = Vec::from_iter(new_names.iter().filter(|name| !old_names.contains(name)));
    before
        .stages
        .extend(added.iter().map(|name| StageSpec::new(name.as_str(), "", "")));
    let mut before = index_by_name(to_manifest_keys(&before)?);
    let after = index_by_name(to_manifest_keys(&after)?);
    for name in added {
        before["stages"][name] = without_changes(&before["stages"][name], &after["stages"][name]);
    }
    compare_values("", &before, &after, &mut lines);
    Ok(lines)
}

/// Returns the fields of `defaults` that `stage` has not changed. A comparison then shows the others as new.
fn without_changes(defaults: &Value, stage: &Value) -> Value {
    let fields = defaults.as_object().into_iter().flatten();
    let unchanged = fields.filter(|&(key, value)| stage[key] == *value);
    unchanged.map(|(key, value)| (key, value.clone())).collect()
}

/// Converts a specification to the keys and units of manifests.
fn to_manifest_keys(spec: &PipelineSpec) -> serde_json::Result<Value> {
    let mut value = serde_json::to_value(spec)?;
    let name = |index: &StageIndex| spec.stage(*index).map_or("?", |stage| stage.name.as_str());
    let names = |stages: &[StageIndex]| Value::from_iter(stages.iter().map(name));
    for (fields, stage) in objects_in(&mut value, "stages").zip(&spec.stages) {
        // The remaining fields without a setting, such as `mime`, are compared too.
        for field in ["needs", "module", "class", "engine"] {
            fields.remove(field);
        }
        for (key, shown) in setting::values(&table::ALL, stage) {
            fields.insert(key.into(), values::of_setting(shown, format_duration));
        }
        fields.insert("anti_affinity".into(), names(&stage.anti_affinity));
        let calls = stage.calls.iter().map(|(handle, callee)| (handle, name(callee)));
        fields.insert("calls".into(), calls.collect());
        fields.insert("args".into(), args_as_texts(stage));
        let secrets = stage.secret_variables();
        let secrets = secrets.map(|(variable, used)| (variable, used.to_string()));
        fields.insert("secrets".into(), secrets.collect());
        fields.insert("model_files".into(), model_files_by_name(stage));
        if stage.has_one_env() {
            fields.insert("env".into(), json!(stage.env.first().unwrap_or(&BTreeMap::new())));
        }
    }
    for (fields, route) in objects_in(&mut value, "routes").zip(&spec.routes) {
        fields.remove("host");
        fields.insert("path".into(), route.address().into());
        fields.insert("stages".into(), names(&route.stages));
        if let Some(timeout) = route.timeout {
            fields.insert("timeout".into(), format_duration(timeout));
        }
        if let Some(jobs) = route.jobs {
            // Separate keys keep their values visible if `true` becomes a map.
            fields.insert("jobs".into(), true.into());
            if let Value::Object(settings) = values::of_jobs(jobs, format_duration) {
                fields.extend(
                    settings
                        .into_iter()
                        .map(|(key, value)| (format!("jobs.{key}"), value)),
                );
            }
        }
    }
    if let Some(fields) = value.as_object_mut() {
        fields.remove("max_request_bytes");
        if let Value::Object(settings) = values::of_pipeline(spec, format_duration) {
            fields.extend(settings.into_iter().filter(|(_, value)| !value.is_null()));
        }
    }
    Ok(value)
}

/// Later entries also have their position, because it decides which variable names their directory.
fn model_files_by_name(stage: &StageSpec) -> Value {
    let entries = stage.model_files.iter().enumerate().map(|(index, model)| {
        let mut fields = json!(model);
        if index > 0 {
            fields["position"] = json!(index + 1);
        }
        // A query may contain a signature, so only its hash shows a change.
        if model.url.len() > model.name().len() {
            fields["url"] = json!(model.name());
            fields["query_hash"] = json!(mosec_bundle::id_of(model.url.as_bytes()).short());
        }
        (model.name(), fields)
    });
    entries.collect()
}

/// Returns each argument of a stage as JSON text, so that it is compared as a whole, and `null` counts as a value.
fn args_as_texts(stage: &StageSpec) -> Value {
    let text = stage.args.as_deref().unwrap_or("{}");
    match serde_json::from_str::<Map<_, _>>(text) {
        Ok(args) => args
            .into_iter()
            .map(|(name, value)| (name, value.to_string()))
            .collect(),
        // Python also has numbers and strings that Rust cannot represent.
        Err(_) => text.into(),
    }
}

/// Returns the objects in the list at `key`.
fn objects_in<'a>(value: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    let list = value.get_mut(key).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Formats a duration with its unit, such as `10s`.
fn format_duration(time: Duration) -> Value {
    match time.is_zero() {
        true => Value::from("0s"),
        false => Value::from(format!("{time:?}")),
    }
}

/// Converts the lists of stages and routes to maps by name and path.
fn index_by_name(mut spec: Value) -> Value {
    for (list, key) in [("stages", "name"), ("routes", "path")] {
        let mut map = Map::new();
        for item in objects_in(&mut spec, list) {
            let name = item.remove(key).unwrap_or_default();
            let mut name = name.as_str().unwrap_or_default().to_owned();
            // Routes with models may share a path.
            if map.contains_key(&name) {
                let models = item.get("models").unwrap_or(&Value::Null);
                name = sanitize(&format!("{name}{models}"));
            }
            map.insert(name, item.clone().into());
        }
        spec[list] = map.into();
    }
    spec
}

fn compare_values(path: &str, before: &Value, after: &Value, lines: &mut Vec<String>) {
    match (before, after) {
        _ if before == after => {}
        (Value::Object(old), Value::Object(new)) => {
            let added = new.keys().filter(|key| !old.contains_key(*key));
            for key in old.keys().chain(added) {
                let path = match path {
                    "" => key.clone(),
                    path => format!("{path}.{key}"),
                };
                let nothing = &Value::Null;
                let (old, new) = (old.get(key).unwrap_or(nothing), new.get(key).unwrap_or(nothing));
                compare_values(&path, old, new, lines);
            }
        }
        (Value::Null, Value::Object(new)) if !new.is_empty() => {
            compare_values(path, &json!({}), after, lines)
        }
        // Variables may contain secrets, and CI systems store these lines in their logs.
        (old, new) if is_variable(path) => {
            let sign = match (old, new) {
                (Value::Null, _) => '+',
                (_, Value::Null) => '-',
                _ => '~',
            };
            lines.push(format!("{sign} {path}: (hidden)"));
        }
        // The changed items of a long list would be cut off.
        (Value::Array(old), Value::Array(new)) if !is_order(path) && (is_long(before) || is_long(after)) => {
            let removed = old
                .iter()
                .filter(|item| !new.contains(item))
                .map(|item| ('-', item));
            let added = new
                .iter()
                .filter(|item| !old.contains(item))
                .map(|item| ('+', item));
            let count = lines.len();
            let line = |(sign, item)| format!("{sign} {path}: {}", format_value(path, item));
            lines.extend(removed.chain(added).map(line));
            if lines.len() == count {
                lines.push(format!("~ {path}: the same items in another order or number"));
            }
        }
        (Value::Null, new) => lines.push(format!("+ {path}: {}", format_value(path, new))),
        (old, Value::Null) => lines.push(format!("- {path}: {}", format_value(path, old))),
        (old, new) => lines.push(format!("~ {path}: {}", format_change(path, old, new))),
    }
}

fn format_change(path: &str, before: &Value, after: &Value) -> String {
    let (mut old, mut new) = (format_value(path, before), format_value(path, after));
    // Long texts may differ only in the part that was cut off.
    if old == new
        && let (Value::String(before), Value::String(after)) = (before, after)
    {
        let pairs = before.chars().zip(after.chars());
        let common = pairs.take_while(|(old, new)| old == new).count();
        let start = common.saturating_sub(CONTEXT_CHARS);
        let rest = |text: &str| {
            let rest: String = text.chars().skip(start).collect();
            format!("...{}", format_value(path, &rest.into()))
        };
        (old, new) = (rest(before), rest(after));
    }
    format!("{old} -> {new}")
}

fn is_long(value: &Value) -> bool {
    value.to_string().chars().count() > MAX_VALUE_CHARS
}

/// Returns whether the key is the list of stages of the pipeline or of a route.
fn is_order(path: &str) -> bool {
    path == "stages" || (path.starts_with("routes.") && path.ends_with(".stages"))
}

/// Returns whether the key is the environment of a stage, or a variable in it.
fn is_variable(path: &str) -> bool {
    path.starts_with("stages.") && (path.contains(".env.") || path.ends_with(".env"))
}

fn format_value(path: &str, value: &Value) -> String {
    // A removed stage or route is shown only by its name, which the path contains.
    if value.is_object() {
        return "...".into();
    }
    let is_argument = path.starts_with("stages.") && path.contains(".args.");
    let text = sanitize(&match value {
        Value::String(text) if is_argument || needs_no_quotes(text) => text.clone(),
        other if path == "source.requirements" => {
            mosec_types::requirements::hide_passwords(&other.to_string())
        }
        other => other.to_string(),
    });
    // Commands and names of images and models are long, and often differ only at their end.
    let is_program = path.ends_with(".engine") || path.ends_with(".image");
    if is_program || is_argument || is_order(path) || text.chars().count() <= MAX_VALUE_CHARS {
        return text;
    }
    text.chars()
        .take(MAX_VALUE_CHARS - 3)
        .chain("...".chars())
        .collect()
}

/// Returns whether the text needs no quotes in a manifest. Texts such as `true` and `1` need them, because YAML would
/// read them as other types.
fn needs_no_quotes(text: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || "._/%:+-".contains(c);
    !text.is_empty() && text.chars().all(is_word) && serde_json::from_str::<Value>(text).is_err()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_manifest::Manifest;
    use mosec_scheduler::comparison::is_same;

    use super::*;

    fn compare_specs(before: &PipelineSpec, after: &PipelineSpec) -> serde_json::Result<Vec<String>> {
        let lines = compare(before, &[], after)?;
        assert_eq!(lines.is_empty(), is_same(before, &[], after), "{lines:?}");
        Ok(lines)
    }

    fn spec(text: &str) -> PipelineSpec {
        let text = format!("pipeline: p\nroutes: [{{path: /x, stages: [a]}}]\nstages:\n{text}");
        Manifest::parse(&text, "p.yaml", Path::new("/srv")).unwrap().spec
    }

    #[test]
    fn each_changed_key_has_its_own_line() {
        let before = spec("  - {name: a, worker: 'm:A', replicas: 2}\n  - {name: b, worker: 'm:B'}\n");
        let after =
            spec("  - {name: a, worker: 'm:A', replicas: 4, gpus: 1}\n  - {name: c, worker: 'm:C'}\n");
        assert_eq!(compare_specs(&before, &before).unwrap(), [""; 0]);
        let lines = compare_specs(&before, &after).unwrap();
        let expected = [
            r#"~ stages: ["a","b"] -> ["a","c"]"#,
            "~ stages.a.replicas: 2 -> 4",
            "+ stages.a.gpus: 1",
            "- stages.b: ...",
            "+ stages.c.worker: m:C",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn the_packages_of_the_deploying_machine_are_no_change() {
        let with_packages = spec("  - {name: a, worker: 'm:A'}\n");
        let mut without = with_packages.clone();
        without.stages[0].env = vec![[("MOSEC_INTERNAL_PROPERTIES".into(), "{}".into())].into()];
        assert_eq!(compare_specs(&with_packages, &without).unwrap(), [""; 0]);
    }

    #[test]
    fn long_lists_show_their_changed_items_and_variables_stay_hidden() {
        let with = |last: &str, secret: &str| {
            let env = format!("[{{name: x}}, {{name: {secret}}}]");
            let mut spec = spec(&format!(
                "  - {{name: a, worker: 'm:A', replicas: 2, env: {env}}}\n"
            ));
            spec.source.requirements = vec!["long-".repeat(20), last.into()];
            spec
        };
        let expected = [
            "- source.requirements: \"torch==2.7\"",
            "+ source.requirements: \"torch==2.8\"",
            "~ stages.a.env: (hidden)",
        ];
        assert_eq!(
            compare_specs(&with("torch==2.7", "y"), &with("torch==2.8", "z")).unwrap(),
            expected
        );
    }

    #[test]
    fn jobs_and_their_settings_are_compared() {
        let without = spec("  - {name: a, worker: 'm:A'}\n");
        let [plain, kept] = [None, Some(Duration::from_secs(60))].map(|keep| {
            let mut spec = without.clone();
            spec.routes[0].jobs = Some(mosec_types::spec::JobSpec { keep, parallel: None });
            spec
        });
        assert_eq!(
            compare_specs(&without, &plain).unwrap(),
            ["+ routes./x.jobs: true"]
        );
        assert_eq!(
            compare_specs(&plain, &kept).unwrap(),
            ["+ routes./x.jobs.keep: 60s"]
        );
    }

    #[test]
    fn each_route_of_a_shared_path_is_compared() {
        let with = |models: [&str; 3]| {
            let mut spec = spec("  - {name: a, worker: 'm:A'}\n");
            spec.routes = vec![spec.routes[0].clone(); 3];
            for (route, model) in spec.routes.iter_mut().zip(models) {
                route.models = vec![model.into()];
            }
            spec
        };
        let before = with(["a", "b", "c"]);
        assert_eq!(compare_specs(&before, &before).unwrap(), [""; 0]);
        for models in [["x", "b", "c"], ["a", "x", "c"], ["a", "b", "x"]] {
            assert_ne!(
                compare_specs(&before, &with(models)).unwrap(),
                [""; 0],
                "{models:?}"
            );
        }
    }

    #[test]
    fn the_order_of_model_files_is_a_change() {
        let with = |files: &str| {
            spec(&format!(
                "  - {{name: a, worker: 'm:A', model_files: [{files}]}}\n"
            ))
        };
        let lines = compare_specs(&with("r, {path: w}"), &with("{path: w}, r")).unwrap();
        assert_eq!(
            lines,
            [
                "+ stages.a.model_files.r.position: 2",
                "- stages.a.model_files.w.position: 2"
            ]
        );
    }

    #[test]
    fn secrets_are_shown_by_their_names() {
        let with = |env: &str| spec(&format!("  - {{name: a, worker: 'm:A', env: {env}}}\n"));
        let before = with("{A: plain, B: {secret: old}}");
        let after = with("{A: {secret: hf}, B: {secret_file: new}}");
        let expected = [
            "- stages.a.env.A: (hidden)",
            "~ stages.a.secrets.B: secret:old -> secret_file:new",
            "+ stages.a.secrets.A: secret:hf",
        ];
        assert_eq!(compare_specs(&before, &after).unwrap(), expected);
    }

    #[test]
    fn long_texts_are_shown_from_just_before_their_first_difference() {
        let document = |version: &str| Value::from(format!("{} has the version {version}", "ä".repeat(100)));
        let change = format_change("openapi", &document("0.4.0"), &document("0.5.0"));
        assert_eq!(
            change,
            r#"..."ä has the version 0.4.0" -> ..."ä has the version 0.5.0""#
        );
    }

    #[test]
    fn resources_are_shown_as_in_manifests() {
        let before = spec("  - {name: a, worker: 'm:A', cpus: 0.5, gpus: 0.25, gpu_memory: 8GiB}\n");
        let after = spec("  - {name: a, worker: 'm:A', gpus: 0.5, gpu_memory: 512MiB, memory: 1000}\n");
        let expected = [
            "- stages.a.cpus: 0.5",
            "~ stages.a.gpu_memory: 8GiB -> 512MiB",
            "~ stages.a.gpus: 0.25 -> 0.5",
            "+ stages.a.memory: 1000",
        ];
        assert_eq!(compare_specs(&before, &after).unwrap(), expected);
    }

    #[test]
    fn engines_are_compared_by_their_keys_and_whole_commands() {
        let command = format!("serve {} --uds {{socket}}", "x".repeat(80));
        let engine = |more: &str| format!("  - {{name: a, engine: '{command}{more}'}}\n");
        let before = spec("  - {name: a, worker: 'm:A', timeout: 10m, max_wait: 0}\n");
        let after = spec(&engine(""));
        let added = format!("+ stages.a.engine: \"{command}\"");
        let expected = [
            "~ stages.a.delivery: retry -> \"retry if harmless\"",
            added.as_str(),
            "+ stages.a.health: /health",
            "+ stages.a.max_concurrency: 256",
            "~ stages.a.mime: application/json -> application/octet-stream",
            "+ stages.a.start_timeout: 1800s",
            "- stages.a.worker: m:A",
        ];
        let mut lines = compare_specs(&before, &after).unwrap();
        lines.sort_by_key(|line| line[2..].to_owned());
        assert_eq!(lines, expected);
        let mut changed = spec(&engine(" --fast"));
        changed.routes[0].strip = "/x".into();
        changed.drain_timeout = Some(Duration::from_secs(60));
        let expected = [
            "+ drain_timeout: 60s".to_owned(),
            "+ routes./x.strip: /x".to_owned(),
            format!("~ stages.a.engine: \"{command}\" -> \"{command} --fast\""),
        ];
        let mut lines = compare_specs(&after, &changed).unwrap();
        lines.sort_by_key(|line| line[2..].to_owned());
        assert_eq!(lines, expected);
    }

    #[test]
    fn values_have_the_keys_and_units_of_manifests() {
        let before = "  - {name: a, worker: 'm:A', timeout: 1.5s, max_wait: 0, env: {N: '1', K: v}}
  - {name: b, worker: 'm:B'}
";
        let after = "  - name: a
    worker: m:C
    replicas: 2
    timeout: 10s
    max_wait: 20ms
    node_selector: {zone: x}
    env: {N: '2', K: w}
    anti_affinity: [b]
  - {name: b, worker: 'm:B'}
timeout: 2m
max_request_size: 1MiB
rollout:
  max_parallel: 1
  thresholds: {max_error_rate: 1%, max_p99: 250ms}
  canary: {weight: 5%, replicas: all}
";
        let (before, mut after) = (spec(before), spec(after));
        after.routes[0].stages.push(StageIndex(1));
        let expected = [
            "~ max_request_size: 10MiB -> 1MiB",
            "+ rollout.canary.auto_promote: false",
            "+ rollout.canary.replicas: all",
            "+ rollout.canary.weight: 5%",
            "~ rollout.max_parallel: all -> 1",
            "~ rollout.min_healthy_time: 0s -> 10s",
            "+ rollout.thresholds.max_error_rate: 1%",
            "+ rollout.thresholds.max_p99: 250ms",
            "~ routes./x.stages: [\"a\"] -> [\"a\",\"b\"]",
            "~ stages.a.anti_affinity: [] -> [\"b\"]",
            "~ stages.a.env.K: (hidden)",
            "~ stages.a.env.N: (hidden)",
            "~ stages.a.max_wait: 0s -> 20ms",
            "+ stages.a.node_selector.zone: x",
            "~ stages.a.replicas: 1 -> 2",
            "~ stages.a.timeout: 1.5s -> 10s",
            "~ stages.a.worker: m:A -> m:C",
            "~ timeout: 3s -> 120s",
        ];
        assert_eq!(compare_specs(&before, &after).unwrap(), expected);
    }

    #[test]
    fn the_order_of_stages_is_shown_in_full() {
        let long = "b".repeat(60);
        let [a, b] = ["a", &long].map(|name| format!("  - {{name: {name}, worker: 'm:A'}}\n"));
        let lines = compare_specs(&spec(&format!("{a}{b}")), &spec(&format!("{b}{a}"))).unwrap();
        assert_eq!(lines, [format!(r#"~ stages: ["a","{long}"] -> ["{long}","a"]"#)]);
    }

    #[test]
    fn new_stages_and_routes_show_their_settings() {
        let a = "  - {name: a, worker: 'm:A'}\n";
        let b = "  - {name: b, worker: 'm:B', replicas: 2, gpus: 1, env: {TOKEN: x}}\n";
        let mut after = spec(&format!("{a}{b}"));
        after.routes[0].path = "/y".into();
        let expected = [
            r#"~ stages: ["a"] -> ["a","b"]"#,
            "- routes./x: ...",
            r#"+ routes./y.stages: ["a"]"#,
            "+ stages.b.env.TOKEN: (hidden)",
            "+ stages.b.gpus: 1",
            "+ stages.b.replicas: 2",
            "+ stages.b.worker: m:B",
        ];
        assert_eq!(compare_specs(&spec(a), &after).unwrap(), expected);
    }
}
