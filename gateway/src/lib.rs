//! The gateway receives HTTP requests, sends them to node agents in batches, and returns the responses.
//!
//! There is one task that accepts connections, one for each connection and HTTP/2 stream, and one that applies new
//! topologies.
//! [`request`] contains the steps of a request. [`http::response`] creates all HTTP responses, and [`http::errors`] adapts
//! errors to their clients.

pub mod cli;
mod cluster;
mod config;
mod failure_log;
mod http;
mod keys;
mod limits;
mod listen;
mod metrics;
mod old_names;
mod options;
mod pages;
mod request;
mod routing;
mod server;

pub use cluster::Service;
pub use config::Config;
pub use keys::{KeyListError, parse_key_list};
pub use listen::port::Ports;
pub use listen::tls::tls_provider;
pub use metrics::describe_metrics;
pub use options::HttpOptions;
pub use server::Gateway;
