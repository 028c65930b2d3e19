//! Finds the model of requests about a stored response, which do not name one.

use super::name::NameError;
use super::refusal::Refusal;
use crate::request::response_id;
use crate::routing::models::Candidates;

pub(super) fn find_model(candidates: &Candidates, path: &str) -> Result<String, Refusal> {
    let (_, owner) = response_id::split_path(path).ok_or(Refusal::Name(NameError::Missing))?;
    let mut routes = candidates.routes().into_iter();
    routes
        .find(|route| route.first_stage == owner.stage && route.has_sticky_responses())
        .and_then(|route| route.model.as_deref().map(str::to_owned))
        .ok_or(Refusal::ResponseLost)
}
