//! The health page, and the pages of `--health-paths`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hyper::StatusCode;
use mosec_types::spec::{normalize_host, split_address};
use mosec_types::topology::Activity;
use percent_encoding::percent_decode_str;

use crate::access_log;
use crate::http::response::{self, HttpResponse};
use crate::routing::route::Route;
use crate::routing::weighted::PathRoutes;
use crate::shared::Shared;

/// Maximum size of the list of broken routes. Some health checks read only the first few KiB.
const MAX_HEALTH_BYTES: usize = 4 << 10;

/// Creates the health page, in the same format as on the admin port of other processes. With `?route=PATH`,
/// it shows only the health of this route.
///
/// The gateway is healthy even if a route has no workers, because it can still serve other routes. Other
/// gateways could not serve this route either, because they use the same workers.
pub(super) fn health_page(shared: &Shared, query: Option<&str>) -> HttpResponse {
    let has_topology = shared.router.has_topology.load(Ordering::Relaxed);
    let (status, text) = match (shared.admission.is_draining(), has_topology) {
        (true, _) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the gateway is stopping: it finishes its requests and accepts no new ones\n".to_owned(),
        ),
        _ if shared.admission.is_leaving() => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the gateway is stopping: it serves until --stop-delay has passed\n".to_owned(),
        ),
        (false, false) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the gateway has not received the pipelines from the control plane yet\n".to_owned(),
        ),
        (false, true) => match route_parameter(query) {
            Some(path) => route_health(shared, &path),
            None => (StatusCode::OK, format!("ok\n{}", list_broken_routes(shared))),
        },
    };
    response::as_plain_text(response::text(status, text))
}

/// Creates the page of `--health-paths`, which succeeds only if all routes can serve.
///
/// It names no route, because `--admin` does not hide it. It accepts any method, because SageMaker documents GET and POST.
pub(crate) fn readiness_page(shared: &Shared) -> HttpResponse {
    access_log::record(|line| line.is_omitted = true);
    let table = shared.router.routes.load();
    let routes = table.main_routes();
    let (status, text) = if !can_serve(shared, routes.iter().copied()) {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "not ready: /healthz shows the reason\n",
        )
    } else if routes.is_empty() {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "not ready: no pipeline is serving\n",
        )
    } else {
        (StatusCode::OK, "ok\n")
    };
    response::as_plain_text(response::text(status, text))
}

/// Returns whether the gateway keeps running, and none of these routes has a problem.
pub(super) fn can_serve<'a>(shared: &Shared, mut routes: impl Iterator<Item = &'a Arc<Route>>) -> bool {
    let is_stopping = shared.admission.is_draining() || shared.admission.is_leaving();
    !is_stopping && routes.all(|route| describe_problem(shared, route).is_none())
}

/// Returns the decoded path in `?route=PATH`.
fn route_parameter(query: Option<&str>) -> Option<String> {
    let mut pairs = query?.split('&');
    let path = pairs.find_map(|pair| pair.strip_prefix("route="))?;
    Some(percent_decode_str(path).decode_utf8_lossy().into_owned())
}

/// `address`: a path, which may follow a host.
fn route_health(shared: &Shared, address: &str) -> (StatusCode, String) {
    let (host, path) = split_address(address);
    let table = shared.router.routes.load();
    let routes = table.for_path(host.map(normalize_host).as_deref(), path);
    let route = routes
        .find(path)
        .and_then(PathRoutes::main_route)
        .cloned()
        .or_else(|| {
            // One broken model must not take the others out of a load balancer.
            let rank = |route: &Route| (describe_problem(shared, route).is_some(), route.first_stage);
            routes
                .candidates(path)?
                .closest()
                .min_by_key(|route| rank(route))
                .cloned()
        });
    let Some(route) = &route else {
        let text = format!("no pipeline has the route {address:?}: `mosectl status` lists the routes\n");
        return (StatusCode::NOT_FOUND, text);
    };
    match describe_problem(shared, route) {
        Some(line) => (StatusCode::SERVICE_UNAVAILABLE, line),
        None => (StatusCode::OK, "ok\n".to_owned()),
    }
}

/// Returns a line for each route whose requests fail.
fn list_broken_routes(shared: &Shared) -> String {
    let routes = shared.router.routes.load();
    let mut text = String::new();
    let mut omitted = 0;
    for route in routes.main_routes() {
        let Some(line) = describe_problem(shared, route) else {
            continue;
        };
        if text.len() + line.len() <= MAX_HEALTH_BYTES {
            text += &line;
        } else {
            omitted += 1;
        }
    }
    if omitted > 0 {
        text += &format!("and {omitted} more routes\n");
    }
    text
}

fn describe_problem(shared: &Shared, route: &Route) -> Option<String> {
    let path = route.address();
    let pipeline = &route.pipeline.name;
    if let Some(feature) = &route.unmet_feature {
        return Some(format!("{path}: {feature}\n"));
    }
    let activity = shared.router.gates.get(pipeline).map(|gate| gate.activity());
    if activity == Some(Activity::Failed) {
        return Some(format!(
            "{path}: the last start of pipeline {pipeline} has failed: see `mosectl status`\n"
        ));
    }
    let dispatchers = &shared.router.dispatchers;
    // A new revision otherwise counts as ready while its links open.
    if let Some(node) = dispatchers.cut_off_from()
        && dispatchers
            .dispatcher(route.first_stage)
            .is_some_and(|it| it.lacks_first_replica())
    {
        return Some(format!(
            "{path}: this gateway cannot reach node {node}: see `mosectl node list`\n"
        ));
    }
    let stage = shared.router.unready_stage(route)?;
    Some(match activity {
        Some(Activity::Stopped) => {
            format!("{path}: pipeline {pipeline} cannot start: see `mosectl status`\n")
        }
        // The control plane reports all stages, because requests are held until each one is ready.
        Some(Activity::Starting) => {
            format!("{path}: pipeline {pipeline} is not ready yet: see `mosectl status`\n")
        }
        Some(Activity::Stopping) => {
            format!("{path}: pipeline {pipeline} is still stopping: see `mosectl status`\n")
        }
        _ => format!("{path}: stage {stage} of pipeline {pipeline} has no ready worker\n"),
    })
}
