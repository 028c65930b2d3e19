//! Tests of links. Those in `suite` run with each transport. The others need QUIC, QUIC and TCP, or only TCP.
#![allow(clippy::unwrap_used)] // clippy does not recognize helpers of tests

mod quic;
mod suite;
mod support;
mod tcp;
mod without_udp;
