//! Tests of a complete gateway, with HTTP clients in front of it and a test target in place of the workers.
#![allow(clippy::unwrap_used)] // Clippy does not recognize helper functions of tests.

mod access_log;
mod admin;
mod client;
#[cfg(target_os = "linux")] // macOS has only one loopback address.
mod client_limits;
mod compression;
mod cors;
mod drain;
mod engines;
mod harness;
mod hints;
mod keys;
mod limits;
mod metrics;
mod openai_errors;
mod pages;
mod queue;
mod raw_client;
mod request_counts;
mod responses;
mod server_timing;
mod streams;
mod tls;
mod vendors;
mod waiting;
mod worker_responses;
