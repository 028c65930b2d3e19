//! Counts the tokens of a response while it passes to the client.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Frame;

use super::include_usage::UsageRemover;
use super::usage::{Tokens, UsageScanner};
use crate::access_log;
use crate::http::edited_body;
use crate::http::response::{HttpResponse, has_events};
use crate::http::response_body::ResponseBody;
use crate::metrics::revision::RevisionMetrics;
use crate::metrics::tokens::TokenCounters;

/// Counts the tokens of one response.
pub(in crate::request) struct TokenMeter {
    pub(super) revision: Arc<RevisionMetrics>,
    pub(super) counters: TokenCounters,
    pub(super) expects_usage: bool,
    /// Set if the gateway has asked for the usage, and the client has not.
    pub(super) remover: Option<UsageRemover>,
}

impl TokenMeter {
    /// Returns the response for the client. If it is successful, its tokens are counted when its body ends.
    pub(in crate::request) fn watch(self, response: HttpResponse) -> HttpResponse {
        if !response.status().is_success() {
            return response;
        }
        let mut reading = Reading {
            revision: self.revision,
            counters: self.counters,
            expects_usage: self.expects_usage,
            scanner: UsageScanner::new(has_events(&response)),
        };
        reading.scan(response.body().full_bytes());
        let scan = move |frame: &Frame<Bytes>| reading.scan(frame.data_ref());
        let response = response.map(|body| match body {
            ResponseBody::Full(_) | ResponseBody::Logged(_) => body,
            ResponseBody::Events(stream) => ResponseBody::Events(Box::pin(stream.inspect_frame(scan))),
            ResponseBody::Engine(stream) => ResponseBody::Engine(Box::pin(stream.inspect_frame(scan))),
        });
        match self.remover {
            Some(remover) if has_events(&response) => edited_body::edit(response, remover),
            _ => response,
        }
    }
}

/// Returns `false` for the paths that only prepare or measure a prompt, because they use no tokens.
pub(super) fn expects_usage(path: &str) -> bool {
    !matches!(
        path.trim_end_matches('/').rsplit('/').next(),
        Some("count_tokens" | "input_tokens" | "tokenize" | "detokenize" | "apply-template")
    )
}

/// Adds its numbers to the counters when it is dropped, and so also after a disconnect.
struct Reading {
    revision: Arc<RevisionMetrics>,
    counters: TokenCounters,
    expects_usage: bool,
    scanner: UsageScanner,
}

impl Reading {
    fn scan(&mut self, data: Option<&Bytes>) {
        if let Some(data) = data {
            self.scanner.scan(data);
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let Tokens { input, output } = self.scanner.tokens();
        access_log::record(|line| (line.input_tokens, line.output_tokens) = (input, output));
        self.counters.input.inc_by(input.unwrap_or(0).into());
        self.counters.output.inc_by(output.unwrap_or(0).into());
        self.revision
            .recent
            .count_tokens(input.unwrap_or(0).into(), output.unwrap_or(0).into());
        if self.expects_usage && input.or(output).is_none() {
            self.counters.missing.inc();
        }
    }
}
