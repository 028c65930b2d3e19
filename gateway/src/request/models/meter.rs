//! Counts the tokens of a response while it passes to the client.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Frame;
use mosec_types::ErrorCode;

use super::charge::{RunningCharge, expects_usage};
use super::include_usage::{self, UsageRemover};
use super::usage::{Tokens, UsageScanner};
use crate::access_log;
use crate::http::edited_body;
use crate::http::response::{HttpResponse, has_events};
use crate::http::response_body::ResponseBody;
use crate::metrics::revision::RevisionMetrics;
use crate::metrics::tokens::TokenCounters;
use crate::request::body_work;
use crate::request::inbound::Inbound;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Counts the tokens of one response.
pub(in crate::request) struct TokenMeter {
    revision: Arc<RevisionMetrics>,
    counters: TokenCounters,
    expects_usage: bool,
    /// Set if the gateway has asked for the usage, and the client has not.
    remover: Option<UsageRemover>,
    /// Set if the key has a limit in tokens.
    charge: Option<RunningCharge>,
}

impl TokenMeter {
    /// Creates the meter of a request. Changes the body to ask an engine for the usage, if it has `include_usage` or the key has a
    /// limit in tokens.
    pub(in crate::request) async fn start(
        shared: &Shared,
        route: &Route,
        model: &str,
        request: &mut Inbound,
    ) -> Result<Self, ErrorCode> {
        let path = request.head.uri.path().trim_end_matches('/');
        let is_charged = request.permits.tokens.is_some();
        let asks_for_usage = route
            .engine()
            .is_some_and(|engine| engine.include_usage || is_charged)
            && path.ends_with("/completions");
        Ok(Self {
            expects_usage: expects_usage(path),
            remover: if asks_for_usage {
                Box::pin(body_work::edit(shared, request, include_usage::ask)).await?
            } else {
                None
            },
            charge: request.permits.tokens.take().map(RunningCharge::new),
            revision: route.metrics.clone(),
            counters: shared.metrics.tokens.of(request.sender.key.as_deref(), model),
        })
    }

    /// Returns the response for the client. If it is successful, its tokens are counted when its body ends.
    pub(in crate::request) fn watch(self, response: HttpResponse) -> HttpResponse {
        if !response.status().is_success() {
            if let Some(charge) = self.charge {
                charge.cancel();
            }
            return response;
        }
        let mut reading = Reading {
            revision: self.revision,
            counters: self.counters,
            expects_usage: self.expects_usage,
            scanner: UsageScanner::new(has_events(&response)),
            charge: self.charge,
        };
        reading.scan(response.body().full_bytes());
        let scan = move |frame: &Frame<Bytes>| reading.scan(frame.data_ref());
        let response = response.map(|body| match body {
            ResponseBody::Full(_) | ResponseBody::Logged(_) => body,
            ResponseBody::Events(stream) => ResponseBody::Events(Box::pin(stream.inspect_frame(scan))),
            ResponseBody::File(stream) => ResponseBody::File(Box::pin(stream.inspect_frame(scan))),
            ResponseBody::Tunnel(stream) => ResponseBody::Tunnel(Box::pin(stream.inspect_frame(scan))),
        });
        match self.remover {
            Some(remover) if has_events(&response) => edited_body::edit(response, remover),
            _ => response,
        }
    }
}

/// Adds its numbers to the counters when it is dropped, and so also after a disconnect.
struct Reading {
    revision: Arc<RevisionMetrics>,
    counters: TokenCounters,
    expects_usage: bool,
    scanner: UsageScanner,
    charge: Option<RunningCharge>,
}

impl Reading {
    fn scan(&mut self, data: Option<&Bytes>) {
        if let Some(data) = data {
            let events = self.scanner.scan(data);
            if let Some(charge) = &mut self.charge {
                charge.update(events, self.scanner.tokens());
            }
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
        if let Some(cached) = self.scanner.cached_tokens() {
            self.counters.cached.inc_by(cached.into());
            self.revision.recent.count_cached_tokens(cached.into());
        }
    }
}
