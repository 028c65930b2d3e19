//! Conversions of pipeline specifications.
//!
//! The remarks keep 0.1.0 from running pipelines with settings of 0.2.0. Later settings need none: see [`guard`].

use std::time::Duration;

use mosec_types::feature::Feature;
use mosec_types::spec::{
    Affinity, Batching, Delivery, EngineRules, EngineSpec, IMAGE_SECRET, ImageSpec, JobSpec, ModelFiles,
    Protocol, PythonSource, SecretUse, Spread,
};
use mosec_types::units::to_millis;
use mosec_types::{KeyPolicy, PipelineSpec, RouteSpec, StageSpec};

use super::{ConvertError, convert_all, parse, to_stage_index};
use crate::generated::proto;

/// Follows the class of a stage with `args` in messages. A process of an earlier release ignores `args`, but keeps this
/// text. It then fails to load the class, instead of running it with other arguments.
const ARGS_REMARK: &str = " (has `args`, which a process of an earlier release has dropped)";

/// Follows the path of a route with `models`. A gateway of an earlier release then responds with 404, instead of sending the
/// requests for all models to one of them. Members reject a path that still has this text.
const MODELS_REMARK: &str = "#(has `models`, which a process of an earlier release has dropped)";

/// Like [`ARGS_REMARK`], for secrets and model files. It precedes the class, or the command of an engine, whose program
/// then does not exist.
fn remark_for(setting: &str) -> String {
    format!("'(has {setting}, which a process of an earlier release has dropped)' ")
}

const SETTINGS_WITH_REMARK: [&str; 2] = ["secrets", "model_files"];

/// Returns a setting without which a process of an earlier release has passed on this stage.
pub fn lost_setting(stage: &StageSpec) -> Option<&'static str> {
    let program = stage
        .engine
        .as_ref()
        .map_or(&stage.class, |engine| &engine.command);
    SETTINGS_WITH_REMARK
        .into_iter()
        .find(|setting| program.starts_with(&remark_for(setting)))
}

/// Returns the remarks for the settings of a stage, and the text that they precede.
fn remarks_and_program(stage: &mut proto::StageSpec) -> (String, &mut String) {
    let counts = SETTINGS_WITH_REMARK
        .into_iter()
        .zip([stage.secrets.len(), stage.model_files.len()]);
    let remarks = counts
        .filter(|(_, count)| *count > 0)
        .map(|(setting, _)| remark_for(setting));
    let command = stage.engine.as_mut().map(|engine| &mut engine.command);
    (remarks.collect(), command.unwrap_or(&mut stage.class))
}

/// Returns whether a process of an earlier release has passed on this stage without its `args`.
pub fn has_lost_args(stage: &StageSpec) -> bool {
    stage.class.ends_with(ARGS_REMARK)
}

/// Returns the fields `spec` and `guarded_spec` of a deployment. Releases that ignore `required_features` only read the
/// first one.
pub(super) fn guard(spec: &PipelineSpec) -> (Option<proto::PipelineSpec>, Option<proto::PipelineSpec>) {
    let whole = proto::PipelineSpec::from(spec);
    if whole.required_features.is_empty() {
        return (Some(whole), None);
    }
    // Without a name or a source, they would reject the whole topology.
    let empty = proto::PipelineSpec {
        name: whole.name.clone(),
        source: whole.source.clone(),
        requires_key: whole.requires_key,
        ..Default::default()
    };
    (Some(empty), Some(whole))
}

impl From<&PipelineSpec> for proto::PipelineSpec {
    fn from(spec: &PipelineSpec) -> Self {
        Self {
            name: spec.name.to_string(),
            source: Some((&spec.source).into()),
            stages: spec.stages.iter().map(Into::into).collect(),
            routes: spec.routes.iter().map(Into::into).collect(),
            timeout_ms: to_millis(spec.timeout),
            capacity: spec.capacity,
            max_request_bytes: spec.max_request_bytes,
            openapi: spec.openapi.clone(),
            rollout: Some((&spec.rollout).into()),
            drain_timeout_ms: spec.drain_timeout.map(to_millis),
            idle_timeout_ms: spec.idle_timeout.map(to_millis),
            max_start_wait_ms: spec.max_start_wait.map(to_millis),
            priority: spec.priority,
            required_features: Vec::from_iter(Feature::names_required_by(spec)),
            requires_key: spec.keys.is_required(),
        }
    }
}

impl TryFrom<proto::PipelineSpec> for PipelineSpec {
    type Error = ConvertError;

    fn try_from(message: proto::PipelineSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            name: parse("name", message.name)?,
            source: message
                .source
                .ok_or_else(|| ConvertError::missing("source"))?
                .try_into()
                .map_err(|error: ConvertError| error.with_parent("source"))?,
            stages: convert_all("stages", message.stages)?,
            routes: convert_all("routes", message.routes)?,
            timeout: Duration::from_millis(message.timeout_ms),
            capacity: message.capacity,
            max_request_bytes: message.max_request_bytes,
            openapi: message.openapi,
            rollout: message.rollout.map(Into::into).unwrap_or_default(),
            drain_timeout: message.drain_timeout_ms.map(Duration::from_millis),
            idle_timeout: message.idle_timeout_ms.map(Duration::from_millis),
            max_start_wait: message.max_start_wait_ms.map(Duration::from_millis),
            priority: message.priority,
            required_features: message.required_features.into_iter().collect(),
            keys: if message.requires_key {
                KeyPolicy::Required
            } else {
                KeyPolicy::None
            },
        })
    }
}

impl From<&PythonSource> for proto::PythonSource {
    fn from(source: &PythonSource) -> Self {
        let PythonSource {
            dir,
            main,
            argv,
            python,
            bundle,
            requirements,
            conda,
        } = source.clone();
        Self {
            dir,
            main,
            argv,
            python,
            bundle: bundle.map(String::from),
            requirements,
            conda,
        }
    }
}

impl TryFrom<proto::PythonSource> for PythonSource {
    type Error = ConvertError;

    fn try_from(message: proto::PythonSource) -> Result<Self, ConvertError> {
        let proto::PythonSource {
            dir,
            main,
            argv,
            python,
            bundle,
            requirements,
            conda,
        } = message;
        Ok(Self {
            dir,
            main,
            argv,
            python,
            bundle: bundle.map(|id| parse("bundle", id)).transpose()?,
            requirements,
            conda,
        })
    }
}

impl From<&StageSpec> for proto::StageSpec {
    fn from(stage: &StageSpec) -> Self {
        let StageSpec {
            name,
            module,
            class,
            args,
            engine,
            replicas,
            max_batch_size,
            max_concurrency,
            max_wait,
            batching,
            timeout,
            env,
            node_selector,
            delivery,
            attempts,
            mime,
            streaming,
            request_headers,
            needs,
            spread,
            anti_affinity,
            affinity,
            max_requests,
            max_memory,
            start_timeout,
            preload,
            private_directory,
            fair_keys,
            queue_timeout,
            max_replicas,
            target_load,
            secrets,
            model_files,
            calls,
        } = stage.clone();
        let delivery = match delivery {
            Delivery::Retry => proto::Delivery::Retry,
            Delivery::AtMostOnce => proto::Delivery::AtMostOnce,
        };
        let batching = match batching {
            Batching::Window => proto::Batching::Window,
            Batching::Adaptive => proto::Batching::Adaptive,
        };
        let to_env = |variables| proto::Environment { variables };
        let mut message = Self {
            name,
            module,
            class: class + args.as_ref().map_or("", |_| ARGS_REMARK),
            args,
            replicas,
            max_batch_size,
            max_wait_ms: to_millis(max_wait),
            timeout_ms: to_millis(timeout),
            env: env.into_iter().map(to_env).collect(),
            node_selector,
            delivery: delivery.into(),
            attempts,
            mime,
            streaming,
            request_headers,
            needs: Some((&needs).into()),
            batching: batching.into(),
            spread: spread.iter().map(Into::into).collect(),
            affinity: affinity.map(Into::into),
            anti_affinity: anti_affinity.iter().map(|stage| stage.0.into()).collect(),
            max_requests,
            max_memory,
            start_timeout_ms: start_timeout.map(to_millis),
            preload,
            private_directory,
            fair_keys,
            queue_timeout_ms: queue_timeout.map(to_millis),
            max_replicas,
            target_load,
            model_files: model_files.into_iter().map(Into::into).collect(),
            calls: calls
                .into_iter()
                .map(|(name, stage)| (name, stage.0.into()))
                .collect(),
            secrets: secrets.into_iter().map(secret_to_proto).collect(),
            engine: engine.as_ref().map(Into::into),
            max_concurrency,
        };
        let (remarks, program) = remarks_and_program(&mut message);
        program.insert_str(0, &remarks);
        message
    }
}

fn secret_to_proto(
    (variable, SecretUse { name, as_file }): (String, SecretUse),
) -> (String, proto::SecretUse) {
    let name = name.into();
    (variable, proto::SecretUse { name, as_file })
}

fn secret_from_proto(
    (variable, proto::SecretUse { name, as_file }): (String, proto::SecretUse),
) -> Result<(String, SecretUse), ConvertError> {
    let name = parse("secrets", name)?;
    Ok((variable, SecretUse { name, as_file }))
}

impl TryFrom<proto::StageSpec> for StageSpec {
    type Error = ConvertError;

    fn try_from(mut message: proto::StageSpec) -> Result<Self, ConvertError> {
        let (remarks, program) = remarks_and_program(&mut message);
        if program.starts_with(&remarks) {
            program.drain(..remarks.len());
        }
        let delivery = match proto::Delivery::try_from(message.delivery) {
            Ok(proto::Delivery::Retry) => Delivery::Retry,
            Ok(proto::Delivery::AtMostOnce) => Delivery::AtMostOnce,
            Ok(proto::Delivery::Unspecified) => return Err(ConvertError::missing("delivery")),
            Err(_) => return Err(ConvertError::unknown("delivery", message.delivery)),
        };
        let batching = match proto::Batching::try_from(message.batching) {
            Ok(proto::Batching::Window | proto::Batching::Unspecified) => Batching::Window,
            Ok(proto::Batching::Adaptive) => Batching::Adaptive,
            Err(_) => return Err(ConvertError::unknown("batching", message.batching)),
        };
        let anti_affinity = message.anti_affinity.into_iter();
        let anti_affinity = anti_affinity.map(|number| to_stage_index("anti_affinity", number));
        let calls = message.calls.into_iter();
        let calls = calls.map(|(name, number)| to_stage_index("calls", number).map(|stage| (name, stage)));
        let class = message.class.strip_suffix(ARGS_REMARK);
        let class = class.filter(|_| message.args.is_some()).map(str::to_owned);
        Ok(Self {
            name: message.name,
            module: message.module,
            class: class.unwrap_or(message.class),
            args: message.args,
            replicas: message.replicas,
            max_batch_size: message.max_batch_size,
            max_wait: Duration::from_millis(message.max_wait_ms),
            timeout: Duration::from_millis(message.timeout_ms),
            env: message.env.into_iter().map(|env| env.variables).collect(),
            node_selector: message.node_selector,
            delivery,
            attempts: message.attempts,
            mime: message.mime,
            streaming: message.streaming,
            request_headers: message.request_headers,
            needs: message.needs.map(Into::into).unwrap_or_default(),
            batching,
            spread: message.spread.into_iter().map(Into::into).collect(),
            anti_affinity: anti_affinity.collect::<Result<_, _>>()?,
            calls: calls.collect::<Result<_, _>>()?,
            max_requests: message.max_requests,
            max_memory: message.max_memory,
            start_timeout: message.start_timeout_ms.map(Duration::from_millis),
            preload: message.preload,
            private_directory: message.private_directory,
            fair_keys: message.fair_keys,
            queue_timeout: message.queue_timeout_ms.map(Duration::from_millis),
            affinity: message.affinity.map(|text| parse("affinity", text)).transpose()?,
            max_replicas: message.max_replicas,
            target_load: message.target_load,
            model_files: message.model_files.into_iter().map(Into::into).collect(),
            secrets: Result::from_iter(message.secrets.into_iter().map(secret_from_proto))?,
            engine: message.engine.map(TryInto::try_into).transpose()?,
            max_concurrency: message.max_concurrency,
        })
    }
}

impl From<ModelFiles> for proto::ModelFiles {
    fn from(model: ModelFiles) -> Self {
        Self {
            repo: model.repo,
            path: model.path,
            url: model.url,
            sha256: model.sha256,
            digest: model.digest,
            revision: model.revision,
            commit: model.commit,
            include: model.include,
            exclude: model.exclude,
        }
    }
}

impl From<proto::ModelFiles> for ModelFiles {
    fn from(message: proto::ModelFiles) -> Self {
        Self {
            repo: message.repo,
            path: message.path,
            url: message.url,
            sha256: message.sha256,
            digest: message.digest,
            revision: message.revision,
            commit: message.commit,
            include: message.include,
            exclude: message.exclude,
        }
    }
}

impl From<ImageSpec> for proto::ImageSpec {
    fn from(image: ImageSpec) -> Self {
        Self {
            name: image.name,
            digest: image.digest,
            local_id: image.local_id,
            port: image.port,
        }
    }
}

impl From<proto::ImageSpec> for ImageSpec {
    fn from(message: proto::ImageSpec) -> Self {
        Self {
            name: message.name,
            digest: message.digest,
            local_id: message.local_id,
            port: message.port,
        }
    }
}

impl proto::StageImage {
    /// Describes the stages that have an image.
    pub fn list(spec: &PipelineSpec) -> Vec<Self> {
        let describe = |stage: &StageSpec| {
            Some(Self {
                stage: stage.name.clone(),
                image: stage.image()?.to_string(),
                secret: stage.secrets.get(IMAGE_SECRET).map(|used| used.name.to_string()),
            })
        };
        spec.stages.iter().filter_map(describe).collect()
    }
}

impl From<&EngineSpec> for proto::EngineSpec {
    fn from(engine: &EngineSpec) -> Self {
        Self {
            command: engine.command.clone(),
            health: engine.health.clone(),
            start_timeout_ms: to_millis(engine.start_timeout),
            affinity: engine
                .affinity
                .clone()
                .filter(|it| *it != Affinity::Prefix)
                .map(Into::into),
            prefix_affinity: engine.affinity == Some(Affinity::Prefix),
            strict_health: engine.rules.strict_health,
            safe_retries: engine.rules.safe_retries,
            check_forwarded: engine.rules.check_forwarded,
            redirect_root: engine.rules.redirect_root,
            include_usage: engine.include_usage,
            sticky_responses: engine.sticky_responses,
            host_header: engine.host_header.clone(),
            sessions: engine.sessions.clone().map(Into::into),
            health_contains: engine.health_contains.clone(),
            busy_status: engine.busy_status,
            image: engine.image.clone().map(Into::into),
            nodes: engine.nodes,
            other_nodes: engine.other_nodes.clone(),
        }
    }
}

impl TryFrom<proto::EngineSpec> for EngineSpec {
    type Error = ConvertError;

    fn try_from(message: proto::EngineSpec) -> Result<Self, ConvertError> {
        let affinity = match message.prefix_affinity {
            true => Some(Ok(Affinity::Prefix)),
            false => message.affinity.map(|text| parse("engine.affinity", text)),
        };
        Ok(Self {
            command: message.command,
            health: message.health,
            health_contains: message.health_contains,
            busy_status: message.busy_status,
            image: message.image.map(Into::into),
            nodes: message.nodes,
            other_nodes: message.other_nodes,
            start_timeout: Duration::from_millis(message.start_timeout_ms),
            affinity: affinity.transpose()?,
            include_usage: message.include_usage,
            sticky_responses: message.sticky_responses,
            host_header: message.host_header,
            sessions: message
                .sessions
                .map(|text| parse("engine.sessions", text))
                .transpose()?,
            rules: EngineRules {
                strict_health: message.strict_health,
                safe_retries: message.safe_retries,
                check_forwarded: message.check_forwarded,
                redirect_root: message.redirect_root,
            },
        })
    }
}

impl From<&Spread> for proto::Spread {
    fn from(spread: &Spread) -> Self {
        Self {
            by: spread.by.clone(),
            max: spread.max,
        }
    }
}

impl From<proto::Spread> for Spread {
    fn from(proto::Spread { by, max }: proto::Spread) -> Self {
        Self { by, max }
    }
}

impl From<&RouteSpec> for proto::RouteSpec {
    fn from(route: &RouteSpec) -> Self {
        let remark = if route.models.is_empty() {
            ""
        } else {
            MODELS_REMARK
        };
        Self {
            host: route.host.clone(),
            path: route.path.clone() + remark,
            stages: route.stages.iter().map(|stage| stage.0.into()).collect(),
            strip: route.strip.clone(),
            methods: route.methods.clone(),
            public: route.public,
            open_inference: route.protocol == Some(Protocol::OpenInference),
            timeout_ms: route.timeout.map(to_millis),
            models: route.models.clone(),
            jobs: route.jobs.map(|jobs| proto::JobSpec {
                keep_ms: jobs.keep.map(to_millis),
                parallel: jobs.parallel,
            }),
        }
    }
}

impl TryFrom<proto::RouteSpec> for RouteSpec {
    type Error = ConvertError;

    fn try_from(message: proto::RouteSpec) -> Result<Self, ConvertError> {
        let stages = message
            .stages
            .into_iter()
            .map(|number| to_stage_index("stages", number))
            .collect::<Result<_, _>>()?;
        let path = match message.path.strip_suffix(MODELS_REMARK) {
            Some(path) if !message.models.is_empty() => path.to_owned(),
            _ => message.path,
        };
        Ok(Self {
            host: message.host,
            path,
            stages,
            strip: message.strip,
            methods: message.methods,
            public: message.public,
            protocol: message.open_inference.then_some(Protocol::OpenInference),
            timeout: message.timeout_ms.map(Duration::from_millis),
            models: message.models,
            jobs: message.jobs.map(|jobs| JobSpec {
                keep: jobs.keep_ms.map(Duration::from_millis),
                parallel: jobs.parallel,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pipeline_with_required_features_is_hidden_from_earlier_releases() {
        let stages = vec![StageSpec::new("a", "m", "A")];
        let mut spec = PipelineSpec::new(
            mosec_types::PipelineName::new("p").unwrap(),
            PythonSource::default(),
            stages,
        );
        spec.priority = 1;
        assert_eq!(guard(&spec), (Some((&spec).into()), None));
        spec.required_features.insert("priority".into());
        assert_eq!(spec.check_features(), Ok(()));
        let visible = PipelineSpec::try_from(guard(&spec).0.unwrap()).unwrap();
        assert!(visible.stages.is_empty() && visible.routes.is_empty());
    }

    #[test]
    fn a_stage_that_has_lost_its_model_files_cannot_run() {
        let mut stage = StageSpec::new("a", "m", "A");
        stage.model_files.push(ModelFiles::default());
        let mut message = proto::StageSpec::from(&stage);
        message.model_files.clear();
        assert_eq!(lost_setting(&message.try_into().unwrap()), Some("model_files"));
    }

    #[test]
    fn a_stage_that_has_lost_its_secrets_cannot_run() {
        let engine = StageSpec::with_engine("a", EngineSpec::new("serve {port}"));
        for mut stage in [StageSpec::new("a", "m", "A"), engine] {
            let (name, as_file) = ("hf".parse().unwrap(), false);
            stage.secrets.insert("TOKEN".into(), SecretUse { name, as_file });
            let mut message = proto::StageSpec::from(&stage);
            assert_eq!(StageSpec::try_from(message.clone()).unwrap(), stage);
            message.secrets.clear();
            let passed_on = StageSpec::try_from(message).unwrap();
            assert_eq!([&passed_on, &stage].map(lost_setting), [Some("secrets"), None]);
            assert_ne!((passed_on.class, passed_on.engine), (stage.class, stage.engine));
        }
    }
}
