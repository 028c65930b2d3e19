//! The gateway receives HTTP requests, sends them to node agents in batches, and returns the responses.
//!
//! A request arrives through [`listen`], and takes the steps in [`request`] unless it asks for one of the [`pages`].
//! The steps use the parts of [`shared`]: [`routing`], [`keys`], [`limits`] and [`metrics`]. [`http`] reads and writes
//! the messages. If there is an [`access_log`], they add to the line of their request. [`grpc`] converts calls to such requests.
//!
//! [`server`] runs one task that accepts connections, one for each connection and HTTP/2 stream, and one that applies new
//! topologies. [`cluster`] connects it to the control plane. [`jobs`] keeps requests in the [`job_store`], and runs them later.

mod access_log;
pub mod cli;
mod cluster;
mod config;
mod failure_log;
mod grpc;
mod http;
mod job_store;
mod jobs;
mod keys;
mod limits;
mod listen;
mod metrics;
mod old_names;
mod on_demand;
mod options;
mod pages;
mod request;
mod routing;
mod server;
mod shared;

pub use cluster::Service;
pub use config::Config;
pub use keys::{KeyListError, parse_key_list};
pub use listen::port::Ports;
pub use listen::tls::tls_provider;
pub use metrics::describe_metrics;
pub use options::HttpOptions;
pub use server::Gateway;
