//! Commands for gateways, members and the format of the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Effect, identities};
use crate::state::format::Format;
use crate::state::model::Model;

pub(super) fn count_gateways(model: &mut Model, count: u32) -> Effect {
    if count == model.keys.gateways {
        return Effect::AlreadyDone;
    }
    model.keys.gateways = count;
    Effect::Changed
}

pub(super) fn record_gateways(model: &mut Model, builds: BTreeMap<String, Option<String>>) -> Effect {
    let gateways = Arc::make_mut(&mut model.gateways);
    for (name, build) in builds {
        match build {
            Some(build) => gateways.insert(name, build),
            None => gateways.remove(&name),
        };
    }
    Effect::ChangedOutsideTopology
}

pub(super) fn remove_member(model: &mut Model, member: u64) -> Effect {
    model.retired_members.insert(member);
    identities::retire_member(model, member);
    Effect::ChangedOutsideTopology
}

pub(super) fn raise_format(model: &mut Model, to: Format) -> Effect {
    if to <= model.format {
        return Effect::ConditionFailed;
    }
    model.format = to;
    Effect::ChangedOutsideTopology
}
