//! Links between gateways and node agents: their values, the [`frame`]s that encode them, and their [`transport`].

pub mod frame;
mod status;
pub mod transport;
mod values;

pub use mosec_types::AffinityKey;
pub use status::{LinkError, LinkStats};
pub use values::{
    Batch, Demand, Disposition, Item, ItemResponse, Offer, PartialBatch, Payload, PayloadFile, Room, Window,
};
