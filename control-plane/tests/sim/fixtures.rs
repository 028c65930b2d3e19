//! Shared test values.

use mosec_types::rollout::CanarySpec;
use mosec_types::spec::PythonSource;
use mosec_types::{PipelineName, PipelineSpec, StageSpec};

/// Returns a pipeline with one stage.
pub fn pipeline() -> PipelineSpec {
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let mut spec = PipelineSpec::new(
        PipelineName::new("p").unwrap(),
        source,
        vec![StageSpec::new("Echo_1", "__main__", "Echo")],
    );
    spec.routes[0].path = "/p".into();
    spec
}

/// Returns a pipeline whose new revisions start as a canary with this weight and wait for a promotion.
pub fn canary_pipeline(weight: u32) -> PipelineSpec {
    let mut spec = pipeline();
    spec.rollout.canary = Some(CanarySpec {
        replicas: 1,
        weight,
        header: None,
        auto_promote: false,
    });
    spec
}
