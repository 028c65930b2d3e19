//! API calls for identities and API keys: how they are created, renewed and taken away.

pub(super) mod identities;
pub(crate) mod join;
pub(crate) mod keeper;
pub(super) mod keys;
pub(super) mod readmit;
pub(super) mod renew;
pub(super) mod rotation;
mod signing;
pub(super) mod tokens;

use mosec_scheduler::state::Origin;

use crate::api::Api;
use crate::api::reports::hosts::cluster_time;

/// Returns the origin of a change to credentials. Other hosts and later leaders compare its time with their clocks.
fn origin(api: &Api, by: &str) -> Origin {
    Origin {
        by: by.to_owned(),
        at_unix_ms: cluster_time(api),
    }
}
