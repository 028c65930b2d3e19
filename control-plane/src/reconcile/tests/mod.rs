//! Runs all decisions of a leader in virtual time, with pipelines that scale.

mod autoscaling;
mod on_demand;
mod simulation;
