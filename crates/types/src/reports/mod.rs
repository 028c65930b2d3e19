//! Reports of gateways and node agents to the control plane.

pub mod load;
pub mod reach;
pub mod traffic;
pub mod worker;
