//! The tools of `mosectl` that are clients of a gateway or a script. They need no control plane.
//!
//! | Module | Job |
//! |---|---|
//! | [`batch`] | Runs a file or directory as batches or jobs for `mosectl batch` |
//! | [`bench`](mod@bench) | The load test of `mosectl bench`, and its check of batches |
//! | [`advice`] | Names the stage that limits a pipeline, and the setting that helps, without side effects |

pub mod advice;
pub mod batch;
pub mod bench;
