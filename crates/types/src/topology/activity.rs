//! The states between which a serving revision with `idle_timeout` changes (ADR 51).

use serde::{Deserialize, Serialize};

/// Whether a serving revision runs. Gateways pass on new requests only if it is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    #[default]
    Active,
    /// The replicas finish the requests that gateways have passed on.
    Stopping,
    Stopped,
    /// A stage has no ready replica yet.
    Starting,
    /// Stopped after a failed start. Gateways reject requests until another attempt is allowed.
    Failed,
}

impl Activity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Failed => "failed",
        }
    }

    pub fn is_active(&self) -> bool {
        *self == Self::Active
    }

    pub fn has_replicas(self) -> bool {
        !matches!(self, Self::Stopped | Self::Failed)
    }

    /// Returns whether it is normal that stages have no ready replica.
    pub fn awaits_start(self) -> bool {
        matches!(self, Self::Stopped | Self::Starting | Self::Failed)
    }
}
