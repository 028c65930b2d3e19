//! Writes the specification of a script as a manifest, in the order of the tables and without most defaults.

mod yaml;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use mosec_types::spec::{EngineSpec, ModelFiles};
use mosec_types::{PipelineSpec, RouteSpec, StageSpec};
use serde_json::{Value, json};

use crate::schema::Key;
use crate::stage::{setting, table};
use crate::{keys, values};

/// Start of the variables that `mosec.inspect` adds to stages. It adds them again for the manifest.
const INTERNAL: &str = "MOSEC_INTERNAL_";

/// Parts of a manifest that its specification does not contain.
pub struct Extras<'a> {
    /// Directory of the code, unless the manifest is in it.
    pub source: Option<&'a str>,
    pub requirements_file: Option<&'a str>,
    /// Names of the stages with a `StepWorker`.
    pub step_stages: &'a [String],
}

pub fn to_yaml(spec: &PipelineSpec, extras: &Extras) -> anyhow::Result<String> {
    let defaults = PipelineSpec::new(spec.name.clone(), Default::default(), Vec::new());
    let [all, defaults] = [spec, &defaults].map(|spec| values::of_pipeline(spec, format_time));
    let mut top = changes(&all, &defaults);
    top["pipeline"] = json!(spec.name);
    top["source"] = json!(extras.source);
    top["script"] = json!(spec.source.main);
    top["script_args"] = json!(spec.source.argv);
    top["python"] = json!(spec.source.python);
    top["conda"] = spec
        .source
        .conda_file()
        .map_or(json!(spec.source.conda), Value::from);
    top["requirements"] = extras
        .requirements_file
        .map_or(json!(spec.source.requirements), Value::from);
    // The defaults of these two times depend on other keys.
    top["timeout"] = format_time(spec.timeout);
    let mut rollout = changes(&all["rollout"], &defaults["rollout"]);
    if spec.rollout.canary.is_some() {
        rollout["min_healthy_time"] = format_time(spec.rollout.min_healthy_time);
    }
    top["rollout"] = Value::Null;

    let mut text = lines(&keys::pipeline(), &top).join("\n") + "\nstages:\n";
    for stage in &spec.stages {
        text += &list_item(&stage_lines(
            spec,
            stage,
            extras.step_stages.contains(&stage.name),
        )?);
    }
    text += "routes:\n";
    for route in &spec.routes {
        let mut fields = changes(&json!(route), &json!(RouteSpec::default()));
        fields["stages"] = stage_names(spec, &fields["stages"]);
        fields["timeout"] = json!(route.timeout.map(format_time));
        fields["jobs"] = json!(route.jobs.map(|jobs| values::of_jobs(jobs, format_time)));
        text += &list_item(&lines(&keys::route(), &fields));
    }
    if is_set(&rollout) {
        text += &format!("rollout:\n  {}\n", lines(&keys::rollout(), &rollout).join("\n  "));
    }
    Ok(text)
}

fn stage_lines(spec: &PipelineSpec, stage: &StageSpec, has_steps: bool) -> anyhow::Result<Vec<String>> {
    let fields = stage_fields(spec, stage, has_steps);
    let args = stage.args.as_deref().map(yaml::from_json).transpose();
    let args =
        args.with_context(|| format!("`args` of stage {} has a text that is not Unicode", stage.name))?;
    let lines = table::ALL.iter().filter_map(|setting| match setting.name() {
        "args" => args.as_ref().map(|args| format!("args: {args}")),
        name => line(name, &fields),
    });
    Ok(lines.collect())
}

fn stage_fields(spec: &PipelineSpec, stage: &StageSpec, has_steps: bool) -> Value {
    let defaults = match stage.engine {
        Some(_) => StageSpec::with_engine("", EngineSpec::new(String::new())),
        None => StageSpec::new("", "", ""),
    };
    let [all, defaults] = [stage, &defaults].map(|stage| {
        let shown = setting::values(&table::ALL, stage).into_iter();
        Value::from_iter(shown.map(|(key, shown)| (key, values::of_setting(shown, format_time))))
    });
    let mut fields = changes(&all, &defaults);
    fields["env"] = env(stage);
    fields["model_files"] = stage.model_files.iter().map(model_fields).collect();
    for key in ["anti_affinity", "calls"] {
        fields[key] = stage_names(spec, &fields[key]);
    }
    // The remaining keys have defaults that depend on other keys, or on the class.
    if is_set(&fields["calls"]) || spec.has_jobs() {
        fields["timeout"] = format_time(stage.timeout);
    }
    if stage.max_replicas.is_some() || stage.fair_keys || stage.queue_timeout.is_some() {
        fields["max_concurrency"] = json!(stage.max_concurrency);
    }
    if has_steps {
        fields["max_batch_size"] = fields["max_concurrency"].take();
    }
    if let Some(engine) = stage.engine.as_ref().filter(|_| is_set(&fields["health"])) {
        fields["strict_health"] = json!(engine.rules.strict_health);
    }
    fields
}

fn env(stage: &StageSpec) -> Value {
    let of_replica = |plain: &BTreeMap<String, String>| -> Value {
        let plain = plain.iter().filter(|(name, _)| !name.starts_with(INTERNAL));
        let secrets = stage.secret_variables().map(|(name, used)| match used.as_file {
            true => (name, json!({"secret_file": used.name})),
            false => (name, json!({"secret": used.name})),
        });
        plain
            .map(|(name, text)| (name, json!(text)))
            .chain(secrets)
            .collect()
    };
    match stage.has_one_env() {
        true => of_replica(stage.env.first().unwrap_or(&BTreeMap::new())),
        false => stage.env.iter().map(of_replica).collect(),
    }
}

fn model_fields(model: &ModelFiles) -> Value {
    changes(&json!(model), &json!(ModelFiles::default()))
}

/// Replaces the indices of stages in a list or map by their names.
fn stage_names(spec: &PipelineSpec, value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| stage_names(spec, item)).collect(),
        Value::Object(map) => map
            .iter()
            .map(|(key, item)| (key, stage_names(spec, item)))
            .collect(),
        _ => {
            let stage = value
                .as_u64()
                .and_then(|index| spec.stages.get(usize::try_from(index).ok()?));
            stage.map_or_else(|| value.clone(), |stage| json!(stage.name))
        }
    }
}

/// Returns the entries of a map that differ from their defaults.
fn changes(map: &Value, defaults: &Value) -> Value {
    let entries = map.as_object().into_iter().flatten();
    let changed = entries.filter(|&(key, value)| defaults[key] != *value);
    changed.map(|(key, value)| (key, value.clone())).collect()
}

fn lines(keys: &[Key], fields: &Value) -> Vec<String> {
    keys.iter().filter_map(|key| line(key.name, fields)).collect()
}

fn line(key: &str, fields: &Value) -> Option<String> {
    is_set(&fields[key]).then(|| format!("{key}: {}", yaml::value(&fields[key])))
}

fn list_item(lines: &[String]) -> String {
    format!("  - {}\n", lines.join("\n    "))
}

fn is_set(value: &Value) -> bool {
    ![Value::Null, json!([]), json!({})].contains(value)
}

/// Formats a time in the largest unit that gives a whole number.
fn format_time(time: Duration) -> Value {
    let millis = time.as_millis();
    let mut units = [("h", 3_600_000), ("m", 60_000), ("s", 1000)].into_iter();
    let unit = units.find(|&(_, unit)| millis >= unit && millis.is_multiple_of(unit));
    let (name, unit) = unit.unwrap_or(("ms", 1));
    format!("{}{name}", millis / unit).into()
}
