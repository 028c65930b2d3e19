//! Routes that speak the Open Inference Protocol (ADR 92).

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{PipelineSpec, Problems};
use crate::units::parse_choice;

/// Precedes the name of a model in the path of its route.
pub const TENSOR_MODELS_PATH: &str = "/v2/models/";

/// Pages that gateways have while some route has a protocol. Its clients send their keys there, too.
pub const PROTOCOL_PAGES: [&str; 4] = ["/v2", "/v2/", "/v2/health/live", "/v2/health/ready"];

/// A standard that defines the paths and errors of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    OpenInference,
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(text, &[("open_inference", Self::OpenInference)])
    }
}

/// The kind of a request to a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InferenceCall {
    Metadata,
    Config,
    Infer,
    Ready,
}

/// The parts of `/v2/models/NAME[/versions/VERSION][/CALL]`.
#[derive(Debug, PartialEq, Eq)]
pub struct InferencePath<'a> {
    pub name: &'a str,
    /// Empty if the client accepts any version.
    pub version: &'a str,
    pub call: InferenceCall,
}

impl<'a> InferencePath<'a> {
    pub fn parse(path: &'a str) -> Option<Self> {
        let split = |text: &'a str| text.split_at(text.find('/').unwrap_or(text.len()));
        let (name, rest) = split(path.strip_prefix(TENSOR_MODELS_PATH)?);
        let (version, rest) = rest.strip_prefix("/versions/").map_or(("", rest), split);
        let call = match rest {
            "" => InferenceCall::Metadata,
            "/config" => InferenceCall::Config,
            "/infer" => InferenceCall::Infer,
            "/ready" => InferenceCall::Ready,
            _ => return None,
        };
        Some(Self { name, version, call })
    }
}

/// Returns the path of the model that would answer requests for `path`.
pub(super) fn model_path(path: &str) -> Option<&str> {
    let target = InferencePath::parse(path).filter(|it| matches!(it.version, "" | "1"))?;
    path.get(..TENSOR_MODELS_PATH.len() + target.name.len())
}

impl PipelineSpec {
    pub(super) fn validate_protocols(&self, problems: &mut Problems) {
        // The first route that would hide a call of each model.
        let mut hiding = BTreeMap::new();
        for path in self.routes.iter().map(|route| route.path.as_str()) {
            if let Some(model) = model_path(path).filter(|&model| model != path) {
                hiding.entry(model).or_insert(path);
            }
        }
        for (index, route) in self
            .routes
            .iter()
            .enumerate()
            .filter(|(_, it)| it.protocol.is_some())
        {
            let mut check = |is_valid, key, problem: &str| {
                problems.check(is_valid, &format!("routes[{index}].{key}"), || {
                    format!("the protocol open_inference {problem}")
                });
            };
            let (path, count) = (&route.path, route.stages.len());
            let name = path.strip_prefix(TENSOR_MODELS_PATH).unwrap_or_default();
            let is_name = name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            let problem = format!(
                "needs the path /v2/models/NAME, with letters, digits, '-', '_' and '.' in the name, found {path:?}"
            );
            check(is_name && !matches!(name, "" | "." | ".."), "path", &problem);
            if let Some(other) = hiding.get(path.as_str()) {
                let problem = format!("needs {other:?}, which another route uses: change one of the paths");
                check(false, "path", &problem);
            }
            check(
                count <= 1,
                "stages",
                &format!("needs one stage, found {count}: list only one"),
            );
            let stage = route.first().and_then(|index| self.stage(index));
            let is_plain = stage.is_none_or(|stage| {
                stage.engine.is_none() && !stage.streaming && !stage.is_websocket_worker()
            });
            check(
                is_plain,
                "protocol",
                "needs a worker with TensorMixin: remove it for an engine or a stream",
            );
            check(
                route.methods.is_empty(),
                "methods",
                "defines the methods: remove `methods`",
            );
            check(
                route.models.is_empty(),
                "models",
                "has the model in the path: remove `models`",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature::Feature;
    use crate::spec::PythonSource;
    use crate::{StageIndex, StageSpec};

    #[test]
    fn a_path_has_a_model_a_version_and_a_call() {
        for (end, expected) in [
            ("a", Some(("a", "", InferenceCall::Metadata))),
            ("infer", Some(("infer", "", InferenceCall::Metadata))),
            ("a/infer", Some(("a", "", InferenceCall::Infer))),
            ("a/versions/1", Some(("a", "1", InferenceCall::Metadata))),
            ("a/versions/2/ready", Some(("a", "2", InferenceCall::Ready))),
            ("versions/config", Some(("versions", "", InferenceCall::Config))),
            ("a/", None),
            ("a/stats", None),
            ("a/infer/x", None),
        ] {
            let path = format!("/v2/models/{end}");
            assert_eq!(
                InferencePath::parse(&path).map(|it| (it.name, it.version, it.call)),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn a_route_with_the_protocol_has_a_name_and_one_worker() {
        let source = PythonSource {
            dir: "/srv".into(),
            ..PythonSource::default()
        };
        let mut valid = PipelineSpec::new("p".parse().unwrap(), source, vec![StageSpec::new("a", "m", "A")]);
        valid.routes[0].path = "/v2/models/Res-net_1.5".into();
        valid.routes[0].protocol = Some(Protocol::OpenInference);
        assert_eq!(valid.validate(), Ok(()));
        assert_eq!(Feature::needed_by(&valid), [Feature::OpenInference].into());
        let key = |change: &dyn Fn(&mut PipelineSpec)| {
            let mut spec = valid.clone();
            change(&mut spec);
            spec.validate().unwrap_err().path
        };
        for path in [
            "/inference",
            "/v2/models/",
            "/v2/models/..",
            "/v2/models/a/infer",
            "/v2/models/a b",
        ] {
            assert_eq!(key(&|it| it.routes[0].path = path.into()), "routes[0].path");
        }
        assert_eq!(
            key(&|it| it.routes[0].methods.push("GET".into())),
            "routes[0].methods"
        );
        assert_eq!(
            key(&|it| it.routes[0].models.push("a".into())),
            "routes[0].models"
        );
        assert_eq!(key(&|it| it.stages[0].streaming = true), "routes[0].protocol");
        let add_stage = |it: &mut PipelineSpec| {
            it.stages.push(StageSpec::new("b", "m", "B"));
            it.routes[0].stages.push(StageIndex(1));
        };
        assert_eq!(key(&add_stage), "routes[0].stages");
        for (end, hides) in [
            ("/infer", true),
            ("/config", true),
            ("/versions/", true),
            ("/versions/1", true),
            ("/versions/1/ready", true),
            ("/versions/2/infer", false),
            ("/generate", false),
            ("0/infer", false),
        ] {
            let (mut spec, model) = (valid.clone(), &valid.routes[0]);
            let mut own = model.clone();
            (own.path, own.protocol) = (format!("{}{end}", model.path), None);
            assert_eq!(
                [own.conflicts_with(model), model.conflicts_with(&own)],
                [hides; 2],
                "{end}"
            );
            spec.routes.push(own);
            let problem = format!("needs {:?}", spec.routes[1].path);
            let is_named = spec.validate().err().map(|it| it.to_string().contains(&problem));
            assert_eq!(is_named, hides.then_some(true), "{end}");
            spec.routes[0].protocol = None;
            assert_eq!(spec.validate(), Ok(()), "{end}");
        }
    }
}
