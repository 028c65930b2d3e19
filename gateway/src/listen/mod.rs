//! Ports and connections: everything that happens before a request reaches [`crate::request::handle`].

pub(crate) mod admin;
pub(crate) mod connection;
pub(crate) mod port;
pub(crate) mod tls;
