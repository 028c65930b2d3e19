//! Names the remedy for an error in a header, because MOSEC's clients may compare the body. Pure.

use hyper::header::{HeaderName, HeaderValue};
use mosec_types::ErrorCode;
use mosec_types::spec::MAX_CLUSTER_REQUEST_BYTES;
use mosec_types::text::list_some;
use percent_encoding::{CONTROLS, utf8_percent_encode};

use super::response::HttpResponse;
use crate::routing::route::{Route, RouteKind};

const MOSEC_HINT: HeaderName = HeaderName::from_static("mosec-hint");

/// For a path with `/v1/v1/`.
pub(crate) const DOUBLE_VERSION: &str =
    "the client adds the version to the path: remove /v1 from its base URL";
pub(crate) const OTHER_ORIGIN: &str =
    "to let a page of another origin call this path, add its origin to --cors-origins";
pub(crate) const COMPRESSED_TENSORS: &str =
    "the body is compressed: send it uncompressed, or use gzip and start the server with --compression";
/// For data that a stage has created.
pub(crate) const RESULT_SIZE: &str = "between nodes, a result may have 64 MiB, or 1 GiB if `max_request_size` is above \
    64MiB; a call may have 64 MiB: store larger data elsewhere, and pass its URL";

pub(crate) fn add(response: &mut HttpResponse, hint: &str) {
    if let Ok(value) = HeaderValue::try_from(utf8_percent_encode(hint, CONTROLS).to_string()) {
        response.headers_mut().insert(MOSEC_HINT, value);
    }
}

/// Returns whether a client of Anthropic or Cohere has got a base URL for clients of OpenAI.
pub(crate) fn has_double_version(path: &str) -> bool {
    path.contains("/v1/v1/") || path.contains("/v1/v2/")
}

/// For a path of another API that clients use for chats by default, returns that of chat completions and the remedy.
pub(crate) fn of_other_chat_api(path: &str) -> Option<(String, &'static str)> {
    let (base, api) = path.rsplit_once('/')?;
    let remedy = match api {
        "responses" => {
            "use chat completions instead of the Responses API: in the Agents SDK, call \
             set_default_openai_api('chat_completions')"
        }
        "completions" => "use chat completions: in LangChain, replace OpenAI with ChatOpenAI",
        "messages" => "use a client for OpenAI's chat completions instead of Anthropic's API",
        _ => return None,
    };
    Some((format!("{base}/chat/completions"), remedy))
}

/// Returns the limit that has caused an error, and its setting.
pub(crate) fn of_limit(code: ErrorCode, route: &Route) -> Option<String> {
    let pipeline = &route.pipeline;
    let timeout = route.timeout;
    Some(match code {
        ErrorCode::BodyTooLarge => of_size(pipeline.max_request_bytes),
        ErrorCode::DeadlineExceeded if route.kind == RouteKind::WebSockets => format!(
            "no worker accepted the WebSocket within {timeout:?}: raise `max_concurrency` of its stage, or add replicas"
        ),
        ErrorCode::DeadlineExceeded if route.own_timeout().is_some() => format!(
            "the limit is {timeout:?}, unless a stage has a lower one: raise `timeout` of the route or of `append_route`"
        ),
        // The error may be that of a call.
        ErrorCode::DeadlineExceeded | ErrorCode::ForwardTimeout
            if route.has_calls() && route.jobs.is_none() =>
        {
            let stages = route
                .needed_stages
                .iter()
                .filter_map(|&stage| pipeline.stage(stage));
            let limits =
                Vec::from_iter(stages.map(|stage| format!("{:?} for {}", stage.timeout, stage.name)));
            format!(
                "the limits are {}: raise `timeout` of the slow stage and its callers, or add replicas",
                list_some(&limits)
            )
        }
        ErrorCode::DeadlineExceeded if route.is_engine() => {
            format!("the limit is {timeout:?}: raise `timeout` of the engine's stage or of `append_engine`")
        }
        ErrorCode::DeadlineExceeded if route.jobs.is_some() => format!(
            "the limit is {timeout:?}, including the wait for running jobs: send `Prefer: respond-async` to run the request \
             as a job, raise --timeout of the script or `timeout` of the pipeline, or keep a replica free with `parallel` of `jobs`"
        ),
        ErrorCode::DeadlineExceeded => format!(
            "the limit is {timeout:?}, including the time in queues: raise --timeout of the script or `timeout` of \
             the pipeline if single requests need longer, and add replicas if a stage is overloaded"
        ),
        ErrorCode::ForwardTimeout => {
            let limits = Vec::from_iter(route.stages().map(|stage| format!("{:?}", stage.timeout)));
            format!(
                "the limit for `forward` is {}: raise `timeout` of the stage or of `append_worker`",
                limits.join(", then ")
            )
        }
        ErrorCode::DiskFull => "give the gateway a --data-dir with more free space".into(),
        ErrorCode::QueueFull if route.queue_timeout().is_some() => format!(
            "{}: add replicas, or raise `queue_timeout` of the stage or `capacity` of the pipeline",
            queue_limits(route)
        ),
        ErrorCode::QueueFull => format!(
            "{}: add replicas, or raise --capacity of the script or `capacity` of the pipeline",
            queue_limits(route)
        ),
        _ => return None,
    })
}

/// Names the limits at which the queues of a route reject requests.
pub(crate) fn queue_limits(route: &Route) -> String {
    let capacity = route.pipeline.capacity;
    match route.queue_timeout() {
        Some(time) => format!("the limits are a wait of {time:?} and {capacity} waiting requests"),
        None => format!("the limit is {capacity} waiting requests"),
    }
}

pub(crate) fn of_size(max_bytes: u64) -> String {
    if max_bytes >= MAX_CLUSTER_REQUEST_BYTES {
        return format!(
            "the limit is {max_bytes} bytes, and a cluster allows no higher `max_request_size`: split the data, send its URL, or raise --max-request-size of `python server.py`"
        );
    }
    format!(
        "the limit is {max_bytes} bytes: raise --max-request-size of the script or `max_request_size` of the pipeline"
    )
}
