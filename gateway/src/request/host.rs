//! Reads the host name of a request, which selects among the routes with `host` (ADR 106).

use std::borrow::Cow;

use hyper::header::HOST;
use hyper::http::request::Parts;
use mosec_types::spec::normalize_host;

use super::inbound::Inbound;
use crate::routing::table::RouteTable;
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

/// Adds the [`RouteHost`] to a request, if its host has routes.
pub(crate) fn mark(shared: &Shared, table: &RouteTable, request: &mut Inbound) {
    if let Some(host) = find(shared, table, request) {
        request.head.extensions.insert(host);
    }
}

/// Returns the table that decides about a request, whether it has been marked or not.
pub(crate) fn table_of<'t>(shared: &Shared, table: &'t RouteTable, request: &Inbound) -> &'t RouteTable {
    let host = find(shared, table, request);
    table.for_path(host.as_ref().map(|host| &*host.0), request.head.uri.path())
}

fn find(shared: &Shared, table: &RouteTable, request: &Inbound) -> Option<RouteHost> {
    if !table.has_hosts() {
        return None;
    }
    let known = request.head.extensions.get::<RouteHost>();
    // A job stays with the route that has accepted it, even if its `Host` has got a route since then.
    if known.is_some() || request.sender.job.is_some() {
        return known.cloned();
    }
    let is_from_proxy = shared.clients.is_proxy(request.sender.peer);
    table.find_host(&name(&request.head, is_from_proxy)?)
}

/// Returns the normalized name, without the port. The target goes before `Host` (RFC 9112, section 3.2.2).
fn name(head: &Parts, is_from_proxy: bool) -> Option<Cow<'_, str>> {
    // Proxies append to this list, so only its last entry is certainly theirs.
    let forwarded = head.headers.get_all("x-forwarded-host").iter().next_back();
    let authority = match (forwarded.filter(|_| is_from_proxy), head.uri.host()) {
        (Some(list), _) => list.to_str().ok()?.rsplit(',').next()?.trim(),
        (None, Some(host)) => host,
        (None, None) => head.headers.get(HOST)?.to_str().ok()?,
    };
    let name = authority.split_once(':').map_or(authority, |(name, _)| name);
    Some(normalize_host(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proxy_can_replace_the_name_in_the_target_or_in_host() {
        let (host, forwarded) = ("host", "x-forwarded-host");
        for (target, headers, of_client, of_proxy) in [
            ("/", vec![], None, None),
            (
                "/",
                vec![(host, "A.Example.:80")],
                Some("a.example"),
                Some("a.example"),
            ),
            ("http://user:x@B:80/", vec![(host, "a")], Some("b"), Some("b")),
            ("http://b/", vec![(forwarded, "C:443")], Some("b"), Some("c")),
            (
                "/",
                vec![(host, "a"), (forwarded, "b"), (forwarded, "c, d")],
                Some("a"),
                Some("d"),
            ),
        ] {
            let mut request = hyper::Request::get(target);
            for (name, value) in headers {
                request = request.header(name, value);
            }
            let (head, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(name(&head, false).as_deref(), of_client, "{head:?}");
            assert_eq!(name(&head, true).as_deref(), of_proxy, "{head:?}");
        }
    }
}
