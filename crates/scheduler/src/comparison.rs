//! Decides whether a deployment would change a pipeline. Pure.
//!
//! No command depends on this module, so its rules can change without a new format (ADR 60).

use mosec_types::{PipelineSpec, Revision, StageSpec};

use crate::state::Model;

/// Variable that `class_check.py` adds to a stage if the deploying machine lacks a package. It does not change the service.
const CLASS_CHECK: &str = "MOSEC_INTERNAL_PROPERTIES";

/// Returns the newest running revision of the pipeline, if it has the code, settings and scale of `spec`.
pub fn identical_revision(model: &Model, spec: &PipelineSpec) -> Option<Revision> {
    let newest = model.rolling_out(&spec.name).or(model.serving(&spec.name))?;
    is_same(&newest.deployment.spec, &newest.minimum(), spec).then_some(newest.deployment.revision)
}

/// Returns whether `new` equals a `running` revision, whose stages are scaled to `replicas`.
pub fn is_same(running: &PipelineSpec, replicas: &[u32], new: &PipelineSpec) -> bool {
    normalize(running, replicas) == normalize(new, &[])
}

/// Returns a form of `spec` for comparisons, without the differences that have no effect. It cannot be deployed.
///
/// `replicas`: the number that each stage is scaled to. If empty, the specification decides.
pub fn normalize(spec: &PipelineSpec, replicas: &[u32]) -> PipelineSpec {
    let mut spec = spec.clone();
    // They follow from the settings, and a new specification does not have them yet.
    spec.required_features.clear();
    // Without a script, the document follows from the code and the routes. Releases up to 0.2 store none.
    if spec.source.main.is_none() {
        spec.openapi = None;
    }
    // `--route` writes the document again, with other blanks and another order of its keys.
    if let Some(Ok(document)) = spec
        .openapi
        .as_deref()
        .map(serde_json::from_str::<serde_json::Value>)
    {
        spec.openapi = Some(document.to_string());
    }
    spec.routes
        .sort_by_key(|route| (route.address().into_owned(), route.models.clone()));
    for (stage, &scaled) in spec.stages.iter_mut().zip(replicas) {
        stage.replicas = scaled;
    }
    for stage in &mut spec.stages {
        for env in &mut stage.env {
            env.remove(CLASS_CHECK);
            env.remove(StageSpec::ASYNC_MARK);
        }
        if stage.has_one_env() {
            stage.env.resize_with(1, Default::default);
        }
        // Python also has numbers and strings that Rust cannot represent. Such arguments are compared as text.
        if let Ok(args) = serde_json::from_str::<serde_json::Value>(stage.args.as_deref().unwrap_or("{}")) {
            stage.args = Some(args.to_string());
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{pipeline, stage};

    #[test]
    fn only_differences_with_an_effect_are_changes() {
        let mut running = pipeline("p", vec![stage("A", 1), stage("B", 1)]);
        running.stages[0].args = Some(r#"{"a":1,"b":2}"#.into());
        let is_same_after = |replicas: u32, edit: fn(&mut PipelineSpec)| {
            let mut new = running.clone();
            edit(&mut new);
            is_same(&running, &[replicas, 1], &new)
        };
        assert!(is_same_after(1, |it| it.stages[0].args = Some(r#"{"b": 2, "a": 1}"#.into())));
        assert!(is_same_after(1, |it| it.stages[0].env =
            vec![[(CLASS_CHECK.into(), "{}".into())].into()]));
        assert!(is_same_after(1, |it| it.stages[0].env =
            vec![[(StageSpec::ASYNC_MARK.into(), "1".into())].into()]));
        assert!(is_same_after(2, |it| it.stages[0].replicas = 2));
        assert!(is_same_after(1, |it| it.openapi = Some("{}".into())));
        assert!(!is_same_after(2, |_| {}));
        assert!(!is_same_after(1, |it| it.stages[0].args = None));
        assert!(!is_same_after(1, |it| it.stages.reverse()));
    }
}
