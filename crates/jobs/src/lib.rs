//! Stores jobs.
