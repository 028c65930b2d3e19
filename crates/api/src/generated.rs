//! The code that `build.rs` generates.

/// Generated from `proto/control.proto`.
#[allow(clippy::all, unreachable_pub)]
pub mod proto {
    tonic::include_proto!("mosec.control.v1");
}

/// Generated from `proto/raft.proto`.
#[allow(clippy::all, unreachable_pub)]
pub mod raft {
    tonic::include_proto!("mosec.raft.v1");
}

/// Paths of all methods of the services in [`proto`] and [`raft`], such as `/mosec.control.v1.ControlPlane/Deploy`.
pub const METHOD_PATHS: &[&str] = include!(concat!(env!("OUT_DIR"), "/method_paths.rs"));
