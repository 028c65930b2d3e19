//! `mosectl explain`: explains request errors and how to fix them.

mod gateway_errors;

use mosec_cli::failure::{Failure, Result};
use mosec_cli::format::new_table;
use mosec_cli::options::Output;
use mosec_manifest::nearest_word;
use mosec_types::ErrorCode;
use mosec_types::error::ClientRetry;
use serde::Serialize;

use self::gateway_errors::GATEWAY_ERRORS;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl explain no_replica               by name, as in metrics and logs
  mosectl explain 503                      by HTTP status")]
pub struct Args {
    /// Name of the error as in metrics and logs, such as no_replica, or an HTTP status, such as 503. Case and
    /// separators do not matter [default: all errors].
    code: Option<String>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// The explanation of one error. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, Copy, Serialize)]
struct Entry {
    name: &'static str,
    status: u16,
    /// The body of the response. Empty if there is none, or if it varies.
    text: &'static str,
    /// When the cluster retries the request. `None` if it does not.
    retried: Option<&'static str>,
    client_retry: ClientRetry,
    meaning: &'static str,
    fix: &'static str,
}

pub(crate) fn run(args: Args) -> Result {
    let Some(query) = args.code else {
        return args.output.print(&Vec::from_iter(all_errors()), &render_list());
    };
    let errors = find_errors(&query)?;
    let texts: Vec<_> = errors.iter().copied().map(explain).collect();
    args.output.print(&errors, &texts.join("\n"))
}

fn all_errors() -> impl Iterator<Item = Entry> {
    let of_gateway = GATEWAY_ERRORS.map(|(name, status, client_retry, meaning, fix)| Entry {
        name,
        status,
        text: "",
        retried: None,
        client_retry,
        meaning,
        fix,
    });
    ErrorCode::all().map(entry).chain(of_gateway)
}

/// Returns the errors with this name or status.
fn find_errors(query: &str) -> Result<Vec<Entry>> {
    let status: Option<u16> = query.trim().parse().ok();
    let name = normalize(query);
    let matches = |error: &Entry| normalize(error.name) == name || status == Some(error.status);
    let found: Vec<_> = all_errors().filter(matches).collect();
    if !found.is_empty() {
        return Ok(found);
    }
    let failure = match status {
        Some(status) => Failure::usage(format!("no error has the HTTP status {status}")),
        None => Failure::usage(format!("no error has the name {query:?}")),
    };
    let names = all_errors().map(|error| error.name);
    Err(match nearest_word(&query.replace(['-', ' '], "_"), names) {
        Some(name) => failure.hint(format!("did you mean {name}? `mosectl explain` lists all errors")),
        None => failure.hint("`mosectl explain` lists all errors"),
    })
}

/// Returns only the letters and digits of a name, in lower case.
fn normalize(name: &str) -> String {
    let letters = name.chars().filter(|c| c.is_ascii_alphanumeric());
    letters.map(|c| c.to_ascii_lowercase()).collect()
}

fn render_list() -> String {
    let mut table = new_table(&["ERROR", "HTTP", "RETRIED", "RESPONSE"]);
    for error in all_errors() {
        table.add_row([
            error.name,
            &error.status.to_string(),
            if error.retried.is_some() { "yes" } else { "no" },
            if error.text.is_empty() { "-" } else { error.text },
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

fn explain(error: Entry) -> String {
    let Entry {
        name,
        status,
        meaning,
        fix,
        ..
    } = error;
    let retried = error.retried.unwrap_or("not by the cluster");
    let client = match error.client_retry {
        ClientRetry::No => "should not send the same request again",
        ClientRetry::Maybe => "may retry if it is safe to run the request twice",
        ClientRetry::Yes => "may retry",
    };
    let response = match error.text {
        "" => String::new(),
        text => format!("  response: {text}\n"),
    };
    format!(
        "{name} (HTTP {status})\n{response}  retried:  {retried}\n  client:   {client}\n  meaning:  {meaning}\n  fix:      {fix}\n"
    )
}

fn entry(code: ErrorCode) -> Entry {
    let properties = code.properties();
    let retried = match code {
        ErrorCode::ReplicaLost => "by the cluster, up to the stage's `attempts`",
        _ => "by the cluster, if the stage's `delivery` allows it",
    };
    Entry {
        name: properties.name,
        status: properties.http_status,
        text: properties.text,
        // A request without a body in memory has never entered the cluster.
        retried: (properties.retryable && code != ErrorCode::BodyMemory).then_some(retried),
        client_retry: properties.client_retry,
        meaning: meaning(code),
        fix: fix(code),
    }
}

fn meaning(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::Ok => "the worker responded",
        ErrorCode::Response => "the worker chose the status, which may differ from 200 (Response, HTTPError)",
        ErrorCode::BadRequest => {
            "the worker could not read the request or rejected it (ClientError, DecodingError)"
        }
        ErrorCode::Validation => "the worker found the request invalid (ValidationError)",
        ErrorCode::Worker => "the worker reported an error (ServerError, EncodingError)",
        ErrorCode::Inference => "forward raised an unexpected exception; its traceback is in the worker logs",
        ErrorCode::ForwardTimeout => "a call of forward took longer than the stage's timeout",
        ErrorCode::DeadlineExceeded => {
            "the response was not ready within the pipeline's timeout, including time in queues"
        }
        ErrorCode::QueueFull => {
            "a queue has reached its `capacity`, or the request has waited for a `queue_timeout`"
        }
        ErrorCode::NoReplica => {
            "a stage has had no ready replica for several seconds, or its pipeline could not start"
        }
        ErrorCode::Draining => "the gateway is shutting down",
        ErrorCode::ReplicaLost => {
            "a node or engine failed each time (once with `at_most_once`), or the code raised an exception in a stream"
        }
        ErrorCode::WorkerCrashed => {
            "the request crashed its worker, or its workers crashed as many times as `attempts` allows"
        }
        ErrorCode::SessionLost => "the process that had the session has stopped or restarted",
        ErrorCode::UnknownRoute => "no serving pipeline has this path",
        ErrorCode::MethodNotAllowed => "the route accepts only POST, or the methods that it lists",
        ErrorCode::BodyTooLarge => "the body is larger than max_request_size",
        ErrorCode::BodyUnreadable => "the body was incomplete, stalled or could not be decompressed",
        ErrorCode::Cancelled => "the client disconnected before the response was ready",
        ErrorCode::Internal => "a bug in this system",
        ErrorCode::UnknownStage => "the node does not know the revision yet, or has already removed it",
        ErrorCode::ArenaFull => "the node's shared memory has no space for a payload",
        ErrorCode::DiskFull => "the gateway cannot write a large request or result to its disk",
        ErrorCode::BodyMemory => "the gateway has reached its limit for request bodies",
        ErrorCode::UploadLimit => {
            "the address of the client has too many requests whose body is still arriving"
        }
        ErrorCode::UnsupportedCoding => "the body has a content-encoding other than gzip and zstd",
        ErrorCode::InvalidKey => {
            "the pipeline requires an API key, and the key is missing, unknown or expired"
        }
        ErrorCode::KeyRateLimit => "the API key has used this gateway's share of its rate",
        ErrorCode::KeyParallelLimit => {
            "the API key has used this gateway's share of its parallel requests, which include open streams"
        }
    }
}

fn fix(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::Ok | ErrorCode::Response | ErrorCode::Cancelled => "nothing to fix",
        ErrorCode::BadRequest | ErrorCode::Validation | ErrorCode::BodyUnreadable => "correct the request",
        ErrorCode::Worker | ErrorCode::Inference | ErrorCode::WorkerCrashed => {
            "see restarts and errors in `mosectl status`, and tracebacks in `mosectl logs`"
        }
        ErrorCode::ForwardTimeout => {
            "increase the stage's timeout, reduce max_batch_size, or make forward faster"
        }
        ErrorCode::DeadlineExceeded | ErrorCode::QueueFull => {
            "add replicas (`mosectl scale`) or send fewer requests; the header mosec-trace times successful requests"
        }
        ErrorCode::NoReplica => "see in `mosectl status` why replicas are not ready",
        ErrorCode::Draining => "retry at another gateway",
        ErrorCode::UnknownStage => "retry the request",
        ErrorCode::ReplicaLost => {
            "read `mosectl logs` and `mosectl node list`; set `delivery: retry` if it is safe to run requests twice"
        }
        ErrorCode::SessionLost => {
            "start a new session, and raise `drain_timeout` if updates end sessions too early"
        }
        ErrorCode::UnknownRoute => "see the routes in `mosectl status`",
        ErrorCode::MethodNotAllowed => {
            "use a method from the header allow, or add it to `methods` of the route"
        }
        ErrorCode::BodyTooLarge => "increase max_request_size, up to 1 GiB on a cluster",
        ErrorCode::Internal => "report it with the logs of the gateway and the agent",
        ErrorCode::ArenaFull => "increase the agent's --arena-mib, or its memory for large files",
        ErrorCode::DiskFull => "give the gateway a --data-dir with more free space",
        ErrorCode::BodyMemory => "send fewer large requests at the same time, or add gateways",
        ErrorCode::UploadLimit => {
            "raise --max-client-uploads, or add the address to --trusted-proxies if it is a proxy"
        }
        ErrorCode::UnsupportedCoding => "send the body uncompressed, or use gzip or zstd with --compression",
        ErrorCode::InvalidKey => {
            "send `Authorization: Bearer KEY` with a key that is valid in `mosectl key list`"
        }
        ErrorCode::KeyRateLimit | ErrorCode::KeyParallelLimit => {
            "wait for the seconds in the header retry-after, or create a key with higher limits"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_is_explained_on_one_screen() {
        for error in all_errors() {
            let text = explain(error);
            assert!(
                text.lines().count() <= 6 && text.lines().all(|line| line.len() <= 120),
                "{text}"
            );
        }
        assert!(render_list().contains("no_replica") && render_list().contains("503"));
        assert!(
            explain(entry(ErrorCode::DeadlineExceeded)).contains("mosec-trace times successful requests")
        );
    }

    fn find_names(query: &str) -> Vec<&'static str> {
        find_errors(query).unwrap().iter().map(|it| it.name).collect()
    }

    #[test]
    fn every_error_of_the_manual_is_explained() {
        let rows = include_str!("../../../../docs/reference/errors.md").lines();
        let rows = rows.filter_map(|row| row.strip_prefix("| `")?.split_once("` | "));
        let errors = rows.filter_map(|(name, rest)| Some((name, rest.get(..3)?.parse::<u16>().ok()?)));
        let errors: Vec<_> = errors.collect();
        assert!(errors.len() > 20, "{errors:?}");
        for (name, status) in errors {
            assert_eq!(find_errors(name).unwrap()[0].status, status, "{name}");
        }
    }

    #[test]
    fn the_manual_has_the_status_retry_and_text_of_every_error() {
        for error in all_errors().filter(|error| error.status >= 400) {
            let retry = format!("{:?}", error.client_retry).to_lowercase();
            let start = format!("| `{}` | {} | {retry} | ", error.name, error.status);
            let mut rows = include_str!("../../../../docs/reference/errors.md").lines();
            assert!(
                rows.any(|row| row.starts_with(&start) && row.contains(error.text)),
                "{start}{}",
                error.text
            );
        }
    }

    #[test]
    fn names_match_regardless_of_case_and_separators() {
        for query in [
            "no_replica",
            "no-replica",
            "NO_REPLICA",
            "NoReplica",
            "no replica",
        ] {
            assert_eq!(find_names(query), ["no_replica"], "{query}");
        }
        let unavailable = find_names("503");
        assert!(unavailable.contains(&"draining") && unavailable.len() > 2);
    }

    #[test]
    fn a_mistyped_name_gets_a_suggestion() {
        let error = |query| find_errors(query).unwrap_err().to_string();
        for query in ["no_replca", "No-Replca"] {
            let text = error(query);
            assert!(
                text.ends_with("hint: did you mean no_replica? `mosectl explain` lists all errors"),
                "{text}"
            );
        }
        assert!(error("xyz").ends_with("hint: `mosectl explain` lists all errors"));
        assert!(error("302").starts_with("no error has the HTTP status 302"));
    }

    /// Whether the cluster retries the request depends on `delivery` and `attempts`.
    #[test]
    fn the_text_for_a_lost_replica_explains_when_requests_are_retried() {
        let text = explain(entry(ErrorCode::ReplicaLost));
        assert!(!text.contains("not by the cluster"), "{text}");
        assert!(
            text.contains("attempts") && text.contains("at_most_once"),
            "{text}"
        );
    }
}
