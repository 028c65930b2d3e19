//! Chooses between the routes of a request's host and those without a host (ADR 106).

use std::iter::once;
use std::sync::Arc;

use hyper::http::request::Parts;
use mosec_types::spec::protocol::PROTOCOL_PAGES;
use mosec_types::spec::{MODELS_PATH, RouteSpec, contains_path};

use super::RouteTable;

/// An extension of the requests whose host has routes. Unlike a header, a client cannot forge it.
#[derive(Clone)]
pub(crate) struct RouteHost(pub(crate) Arc<str>);

impl RouteHost {
    pub(crate) fn of(head: &Parts) -> Option<&str> {
        head.extensions.get::<Self>().map(|host| &*host.0)
    }
}

impl RouteTable {
    pub(crate) fn has_hosts(&self) -> bool {
        !self.hosts.is_empty()
    }

    /// Returns the host with this normalized name, if it has routes.
    pub(crate) fn find_host(&self, name: &str) -> Option<RouteHost> {
        let (name, _) = self.hosts.get_key_value(name)?;
        Some(RouteHost(name.clone()))
    }

    /// Returns the table of the routes whose `host` has exactly this value.
    pub(crate) fn of_host(&self, host: Option<&str>) -> Option<&Self> {
        host.map_or(Some(self), |name| self.hosts.get(name))
    }

    /// Returns the table that decides about a path: that of the host if it has the path, or else the one without a host.
    pub(crate) fn for_path(&self, host: Option<&str>, path: &str) -> &Self {
        let own = host.and_then(|name| self.hosts.get(name));
        own.filter(|table| table.keeps(path)).unwrap_or(self)
    }

    pub(crate) fn for_request(&self, head: &Parts) -> &Self {
        self.for_path(RouteHost::of(head), head.uri.path())
    }

    /// Returns the table with the models of the Open Inference Protocol that a request can list and probe.
    pub(crate) fn for_tensors(&self, head: &Parts) -> &Self {
        self.for_path(RouteHost::of(head), "/v2")
    }

    /// Returns whether the requests for `host` can reach a route.
    pub(crate) fn is_visible(&self, host: Option<&str>, route: &RouteSpec) -> bool {
        match &route.host {
            Some(own) => host == Some(own.as_str()),
            None => std::ptr::eq(self.for_path(host, &route.path), self),
        }
    }

    /// Returns this table and those of all hosts.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Self> {
        once(self).chain(self.hosts.values())
    }

    /// Returns whether a route of this table may get a path.
    pub(crate) fn has_route(&self, path: &str) -> bool {
        self.find(path).is_some() || self.candidates(path).is_some()
    }

    /// Includes the pages that describe the routes, because clients send their keys there, too.
    fn keeps(&self, path: &str) -> bool {
        self.has_route(path)
            || self.tensors.owned(path).is_some()
            || (!self.tensors.by_name.is_empty() && PROTOCOL_PAGES.contains(&path))
            || self.lists_models_at(path)
    }

    fn lists_models_at(&self, path: &str) -> bool {
        let Some((prefix, list)) = path.find(MODELS_PATH).map(|start| path.split_at(start)) else {
            return false;
        };
        let base = format!("{prefix}/v1");
        let mut routes = self.models.by_name.values().flatten();
        contains_path(MODELS_PATH, list)
            && routes.any(|route| prefix.is_empty() || contains_path(&base, &route.path))
    }
}
