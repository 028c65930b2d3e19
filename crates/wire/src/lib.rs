//! Communication between processes: frames and links of the data plane, the control plane's protobuf API, TLS, and
//! an HTTP client.

pub mod control;
pub mod http;
pub mod link;
pub mod port;
pub mod tls;

pub use link::{
    AffinityKey, Batch, Demand, Disposition, Item, ItemResponse, LinkError, LinkStats, Offer, Part, Payload,
    Room, Window,
};
pub use mosec_shm_ring::system;
