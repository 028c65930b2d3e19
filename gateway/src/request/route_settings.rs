//! Tells `mosectl bench` the settings that it needs for advice, because it has no identity and a script has no control
//! plane.

use hyper::header::HeaderValue;
use hyper::{HeaderMap, Response};
use mosec_dispatch::timing::TRACE_HEADER;
use mosec_types::StageIndex;
use mosec_types::route_settings::{RouteSettings, StageSettings};
use mosec_types::units::to_millis;

use crate::config::Config;
use crate::routing::route::Route;

/// nginx accepts 4 KiB for all headers of a response. This is enough for about ten stages.
const MAX_HEADER_BYTES: usize = 2048;

/// Adds the header if the request has asked for it. A gateway that hides its metrics from clients also hides this.
#[cold]
pub(super) fn add<B>(
    response: &mut Response<B>,
    request_headers: &HeaderMap,
    route: &Route,
    config: &Config,
) {
    let is_wanted = request_headers
        .get(TRACE_HEADER)
        .is_some_and(|value| value == RouteSettings::TRACE_VALUE);
    if !is_wanted || config.http.admin.is_some() {
        return;
    }
    let settings = RouteSettings {
        pipeline: (!config.is_script).then(|| route.pipeline.name.clone()),
        has_rollout: route.has_rollout,
        stages: route
            .needed_stages
            .iter()
            .filter_map(|&index| stage_settings(route, index))
            .collect(),
    };
    if let Ok(json) = serde_json::to_vec(&settings)
        && json.len() <= MAX_HEADER_BYTES
        && let Ok(value) = HeaderValue::from_bytes(&json)
    {
        response.headers_mut().insert(RouteSettings::HEADER, value);
    }
}

fn stage_settings(route: &Route, index: StageIndex) -> Option<StageSettings> {
    let stage = route.pipeline.stage(index)?;
    Some(StageSettings {
        name: stage.name.clone(),
        replicas: *route.replicas.get(usize::from(index.0))?,
        max_replicas: stage.max_replicas,
        max_batch_size: stage.max_batch_size,
        max_concurrency: stage.max_concurrency,
        max_wait_ms: to_millis(stage.max_wait),
        batching: stage.batching,
        timeout_ms: to_millis(stage.timeout),
        is_engine: stage.engine.is_some(),
        has_calls: !stage.calls.is_empty(),
        has_one_env: stage.has_one_env(),
        has_async_mark: stage.has_async_mark(),
    })
}
