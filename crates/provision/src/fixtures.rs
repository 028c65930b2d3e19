//! Values shared by the tests of this crate.

use std::sync::Arc;

use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{PipelineName, PipelineSpec, Revision, StageSpec, Topology};

/// Returns a topology whose only revision has two stages and no replicas.
pub(crate) fn topology() -> Topology {
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let stages = ["A", "B"].map(|name| StageSpec::new(name, "workers", name));
    let spec = PipelineSpec::new(PipelineName::new("p").unwrap(), source, stages.into());
    let deployment = Deployment::new(Revision(1), Arc::new(spec), Phase::Serving, Vec::new());
    Topology {
        version: 1,
        deployments: vec![deployment],
        ..Topology::default()
    }
}
