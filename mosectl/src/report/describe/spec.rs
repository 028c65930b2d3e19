//! Formats a pipeline's specification as text and JSON.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use mosec_cli::format::{dash, format_size, new_table};
use mosec_cli::terminal::sanitize;
use mosec_manifest::stage::setting::Shown;
use mosec_manifest::stage::{setting, table};
use mosec_types::spec::{Batching, DEFAULT_JOB_KEEP, Delivery, IMAGE_SECRET, JobSpec, Spread};
use mosec_types::{PipelineSpec, StageSpec};
use serde_json::Value;

use crate::report::images::ImageReport;
use crate::report::status::StageReport;

/// Returns false for the environment variables that `mosectl deploy` adds for its own purposes.
fn is_user_variable(name: &str) -> bool {
    !name.starts_with("MOSEC_INTERNAL_")
}

/// Converts a specification to JSON. Environment variables are replaced by their names, because values may be secret.
/// Requirements lose their passwords.
pub(super) fn without_secrets(spec: &PipelineSpec) -> Option<Value> {
    let mut spec = serde_json::to_value(spec).ok()?;
    for stage in spec.get_mut("stages")?.as_array_mut()? {
        if let Some(args) = stage.get_mut("args")
            && let Ok(object) = serde_json::from_str(args.as_str()?)
        {
            *args = object;
        }
        let secrets = stage.get_mut("secrets").and_then(Value::as_object_mut);
        if let Some(used) = secrets.and_then(|secrets| secrets.remove(IMAGE_SECRET)) {
            stage["image_secret"] = used["name"].clone();
        }
        for variables in stage.get_mut("env")?.as_array_mut()? {
            let names = variables
                .as_object()?
                .keys()
                .filter(|name| is_user_variable(name));
            *variables = Value::Array(names.cloned().map(Value::String).collect());
        }
    }
    let requirements = spec.pointer_mut("/source/requirements");
    for line in requirements.and_then(Value::as_array_mut).into_iter().flatten() {
        *line = mosec_types::requirements::hide_passwords(line.as_str()?).into();
    }
    // The OpenAPI document is large, and the gateway serves it separately.
    spec.as_object_mut()?.remove("openapi");
    Some(spec)
}

/// Formats the settings of the whole pipeline, with one line for each group.
pub(super) fn format_settings(spec: &PipelineSpec) -> String {
    let mut text = String::new();
    let source = &spec.source;
    let images = ImageReport::list(spec);
    let code = match &source.bundle {
        _ if images.len() == spec.stages.len() => "only images".to_owned(),
        Some(bundle) => format!("bundle {}", bundle.short()),
        None => format!("directory {}", source.dir),
    };
    let main = source.main.as_ref().map(|main| format!("  script {main}"));
    let python = source.python.as_ref().map(|python| format!("  python {python}"));
    let requirements = match source.requirements.len() {
        0 => None,
        count => Some(format!("  requirements {count}")),
    };
    let conda = source
        .conda_file()
        .map_or(source.conda.len().to_string(), str::to_owned);
    let conda = (!source.conda.is_empty()).then(|| format!("  conda {conda}"));
    let more = [main, python, conda, requirements]
        .into_iter()
        .flatten()
        .collect::<String>();
    let _ = writeln!(text, "code      {}", sanitize(&(code + &more)));
    for image in &images {
        let _ = writeln!(text, "image     {}", image.line());
    }
    for route in &spec.routes {
        let stages = route.stages.iter().map(|&index| {
            let stage = spec.stage(index);
            stage.map_or_else(|| index.to_string(), |stage| stage.name.clone())
        });
        let stages: Vec<_> = stages.collect();
        let strip = match route.strip.as_str() {
            "" => String::new(),
            strip => format!("  strip {strip}"),
        };
        let methods = match route.methods.as_slice() {
            [] => String::new(),
            methods => format!("  methods {}", methods.join(", ")),
        };
        let models = match route.models.as_slice() {
            [] => String::new(),
            models => format!("  models {}", models.join(", ")),
        };
        let jobs = route.jobs.map(format_jobs).unwrap_or_default();
        // The table of stages has the timeout of an engine, which never depends on other stages.
        let last = route.last().and_then(|index| spec.stage(index));
        let is_engine = last.is_some_and(|stage| stage.engine.is_some());
        let timeout = match spec.timeout_of(route) {
            limit if (is_engine || limit == spec.timeout) && route.timeout.is_none() => String::new(),
            limit => format!("  timeout {}", format_duration(limit)),
        };
        let protocol = route.protocol.map_or("", |_| "  protocol open_inference");
        let public = if route.public { "  public" } else { "" };
        let _ = writeln!(
            text,
            "route     {}: {}{}",
            sanitize(&route.address()),
            stages.join(" -> "),
            sanitize(&(strip + &methods + &models + protocol + public + &jobs + &timeout))
        );
    }
    for stage in &spec.stages {
        for model in &stage.model_files {
            let (key, pin) = model.pin_with_key();
            let line = format!("{}: {}  {key} {pin}", stage.name, model.name());
            let _ = writeln!(text, "files     {}", sanitize(&line));
        }
        for (handle, &callee) in &stage.calls {
            let callee = spec.stage(callee).map_or("?", |callee| &callee.name);
            let line = format!("{}: {callee} as {handle}", stage.name);
            let _ = writeln!(text, "calls     {}", sanitize(&line));
        }
        if let Some(args) = &stage.args {
            let _ = writeln!(text, "args      {}", sanitize(&format!("{}: {args}", stage.name)));
        }
    }
    let drain = spec.has_jobs().then(|| spec.drain_time()).or(spec.drain_timeout);
    let drain = drain.map_or_else(String::new, |time| {
        format!("  drain timeout {}", format_duration(time))
    });
    let (timeout, capacity, body) = (
        format_duration(spec.timeout),
        spec.capacity,
        format_size(spec.max_request_bytes),
    );
    let _ = writeln!(
        text,
        "requests  timeout {timeout}  capacity {capacity}  max size {body}{drain}"
    );
    if let Some(idle) = spec.idle_timeout.map(format_duration) {
        let wait = format_duration(spec.start_wait_limit());
        let _ = writeln!(text, "stops     idle timeout {idle}  max start wait {wait}");
    }
    if spec.priority > 0 {
        let _ = writeln!(text, "priority  {}", spec.priority);
    }
    if spec.keys.is_required() {
        text.push_str("keys      required\n");
    }
    let _ = writeln!(text, "rollout   {}", format_rollout(spec));
    text
}

/// Describes how the revision replaces the previous one.
fn format_rollout(spec: &PipelineSpec) -> String {
    let rollout = &spec.rollout;
    let mut parts = vec![match rollout.max_parallel {
        0 => "all replicas at once".to_owned(),
        1 => "one replica of each stage at a time".to_owned(),
        count => format!("{count} replicas of each stage at a time"),
    }];
    if !rollout.min_healthy_time.is_zero() {
        parts.push(format!(
            "healthy for {}",
            format_duration(rollout.min_healthy_time)
        ));
    }
    if let Some(deadline) = rollout.progress_deadline {
        parts.push(format!("progress within {}", format_duration(deadline)));
    }
    if rollout.in_place {
        parts.push("in place if both revisions do not fit".into());
    }
    if let Some(canary) = &rollout.canary {
        let replicas = match canary.replicas {
            0 => "all replicas".to_owned(),
            count => format!("{count} of each stage"),
        };
        let promoted = if canary.auto_promote {
            "promoted automatically"
        } else {
            "promoted manually"
        };
        parts.push(format!(
            "canary of {replicas} with {}%, {promoted}",
            canary.weight
        ));
    }
    if let Some(errors) = rollout.thresholds.max_errors {
        parts.push(format!("errors up to {}%", f64::from(errors) / 100.0));
    }
    if let Some(p99) = rollout.thresholds.max_p99 {
        parts.push(format!("p99 up to {}", format_duration(p99)));
    }
    parts.join("; ")
}

/// Formats the stages as a table. `scaled`: the same stages with their current number of replicas.
pub(super) fn stage_table(spec: &PipelineSpec, scaled: &[StageReport]) -> comfy_table::Table {
    let mut table = new_table(&[
        "STAGE", "WORKER", "REPLICAS", "BATCH", "TIMEOUT", "ATTEMPTS", "NEEDS", "ENV",
    ]);
    for (index, stage) in spec.stages.iter().enumerate() {
        let deployed = stage.replicas;
        let goal = scaled.get(index).map_or(deployed, |scaled| scaled.goal);
        table.add_row([
            stage.name.clone(),
            sanitize(&match &stage.engine {
                Some(engine) => match &engine.image {
                    Some(image) => format!("{} {}", image.name, engine.command).trim_end().to_owned(),
                    None => engine.command.clone(),
                },
                None => format!("{}:{}", stage.module, stage.class),
            }),
            match goal == deployed {
                true => goal.to_string(),
                false => format!("{goal} (deployed with {deployed})"),
            },
            format_batch(stage),
            format_duration(stage.timeout),
            match stage.delivery {
                Delivery::AtMostOnce => "at most once".to_owned(),
                Delivery::Retry => stage.attempts.to_string(),
            },
            format_needs(spec, stage),
            variable_names(stage),
        ]);
    }
    table
}

fn format_batch(stage: &StageSpec) -> String {
    if stage.engine.is_some() {
        return dash();
    }
    if stage.max_batch_size == 1 {
        return "1".into();
    }
    let how = match stage.batching {
        Batching::Window => String::new(),
        Batching::Adaptive => ", adaptive".to_owned(),
    };
    format!(
        "{} in {}{how}",
        stage.max_batch_size,
        format_duration(stage.max_wait)
    )
}

/// Lists the resources that replicas need, the rules for their placement, and the limits of their processes.
fn format_needs(spec: &PipelineSpec, stage: &StageSpec) -> String {
    let format = |(key, shown)| match shown {
        Shown::Size(bytes) => format!("{key}={}", format_size(bytes)),
        Shown::Time(time) => format!("{key}={}", format_duration(time)),
        Shown::Plain(serde_json::Value::String(text)) => format!("{key}={}", sanitize(&text)),
        Shown::Plain(value) => format!("{key}={value}"),
    };
    // Every engine has a `start_timeout`, which is usually the default.
    let is_listed = |(key, _): &(&str, Shown)| stage.engine.is_none() || *key != "start_timeout";
    let list = |settings: Vec<_>| {
        let values = setting::values(&settings, stage);
        values.into_iter().filter(is_listed).map(format)
    };
    let mut parts: Vec<_> = list(table::resources()).collect();
    let labels = stage.node_selector.iter();
    parts.extend(labels.map(|(key, value)| format!("{key}={value}")));
    parts.extend(stage.spread.iter().map(|Spread { by, max }| match max {
        Some(max) => format!("spread={by}(max={max})"),
        None => format!("spread={by}"),
    }));
    let others = stage.anti_affinity.iter().filter_map(|&other| spec.stage(other));
    let others: Vec<_> = others.map(|other| other.name.as_str()).collect();
    if !others.is_empty() {
        parts.push(format!("anti_affinity={}", others.join(",")));
    }
    parts.extend(list(table::limits()));
    parts.extend(
        stage
            .image()
            .and_then(|image| image.port)
            .map(|port| format!("port={port}")),
    );
    if parts.is_empty() {
        dash()
    } else {
        sanitize(&parts.join(" "))
    }
}

/// Lists the names of the environment variables of all replicas, and of their secrets.
fn variable_names(stage: &StageSpec) -> String {
    let names: BTreeSet<_> = stage.env.iter().flat_map(|env| env.keys()).collect();
    let names: Vec<_> = names
        .into_iter()
        .filter(|name| is_user_variable(name))
        .cloned()
        .chain(
            stage
                .secret_variables()
                .map(|(name, used)| format!("{name}={used}")),
        )
        .collect();
    if names.is_empty() {
        dash()
    } else {
        sanitize(&names.join(" "))
    }
}

fn format_duration(duration: Duration) -> String {
    format!("{duration:?}")
}

fn format_jobs(jobs: JobSpec) -> String {
    let keep = format_duration(jobs.keep.unwrap_or(DEFAULT_JOB_KEEP));
    match jobs.parallel {
        Some(count) => format!("  jobs (keep {keep}, parallel {count})"),
        None => format!("  jobs (keep {keep})"),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_manifest::Manifest;

    use super::*;

    #[test]
    fn an_engine_is_shown_with_its_command() {
        let text = "
pipeline: p
drain_timeout: 1m
stages: [{name: a, engine: 'serve --uds {socket}', max_concurrency: 8}]
routes: [{path: /a/v1, strip: /a}]
";
        let spec = Manifest::parse(text, "p.yaml", Path::new("/srv")).unwrap().spec;
        let settings = format_settings(&spec);
        let table = stage_table(&spec, &[]).trim_fmt();
        for words in ["/a/v1: a  strip /a\n", "  drain timeout 60s\n"] {
            assert!(settings.contains(words), "{settings}");
        }
        for words in ["serve --uds {socket}", "max_concurrency=8"] {
            assert!(table.contains(words), "{table}");
        }
    }

    #[test]
    fn internal_variables_are_hidden() {
        let text = "
pipeline: p
stages: [{name: a, worker: 'm:A', env: {MOSEC_INTERNAL_PROPERTIES: x, OWN: y}}]
routes: [{path: /a}]
";
        let spec = Manifest::parse(text, "p.yaml", Path::new("/srv")).unwrap().spec;
        assert_eq!(variable_names(&spec.stages[0]), "OWN");
        let json = without_secrets(&spec).unwrap();
        assert_eq!(json["stages"][0]["env"], serde_json::json!([["OWN"]]));
    }
}
