//! Limits the OpenAPI document to the routes that the requests for one host can reach. Pure functions.

use std::borrow::Cow;

use mosec_types::{PipelineSpec, RouteSpec};
use serde_json::Value;

use super::openapi_order;
use crate::routing::table::RouteTable;

/// Returns the pipelines that `host` has, each without the routes of other hosts.
pub(super) fn visible_pipelines<'t>(table: &'t RouteTable, host: Option<&str>) -> Vec<Cow<'t, PipelineSpec>> {
    let visible_part = |pipeline: &'t PipelineSpec| {
        let (visible, hidden): (Vec<_>, Vec<_>) = pipeline
            .routes
            .iter()
            .partition(|route| table.is_visible(host, route));
        if hidden.is_empty() {
            return Some(Cow::Borrowed(pipeline));
        }
        (!visible.is_empty()).then(|| {
            let openapi = pipeline.openapi.as_deref();
            Cow::Owned(PipelineSpec {
                openapi: openapi.and_then(|text| remove_paths(text, &visible, &hidden)),
                routes: visible.into_iter().cloned().collect(),
                ..pipeline.clone()
            })
        })
    };
    table.pipelines().filter_map(visible_part).collect()
}

fn remove_paths(text: &str, visible: &[&RouteSpec], hidden: &[&RouteSpec]) -> Option<String> {
    let mut document = openapi_order::read(text).ok()?;
    let paths = document.get_mut("paths").and_then(Value::as_object_mut)?;
    let has = |routes: &[&RouteSpec], path: &str| routes.iter().any(|route| route.request_path() == path);
    paths.retain(|path, _| has(visible, path) || !has(hidden, path));
    Some(openapi_order::write(document))
}
