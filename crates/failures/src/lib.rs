//! Decides what is at fault when requests fail: a replica, or their inputs. All functions are pure, and receive the time.
//!
//! Node agents use [`outliers`] for their replicas, and gateways use [`blame`] for their jobs. Both compare failures with the
//! usual share of bad inputs, which `input_failures` estimates.

pub mod blame;
mod input_failures;
pub mod outliers;
#[cfg(test)]
#[path = "../../../tests/support/scenario.rs"]
mod scenario;
