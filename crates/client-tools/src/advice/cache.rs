//! Suggests `affinity: prefix` if the replicas of an engine seem to process the same prompts again (ADR 108).

use mosec_types::recent::ResponseRates;
use mosec_types::spec::{Affinity, RouteSpec};

use super::Advice;
use super::stage::Stage;

/// A smaller share of cached tokens is only the template of the model, so the prompts have nothing else in common.
const MIN_CACHED_SHARE: f64 = 0.1;
/// With a larger share, little is left to gain.
const MAX_CACHED_SHARE: f64 = 0.6;
/// An engine processes a shorter prompt in a few milliseconds.
const MIN_PROMPT_TOKENS: f64 = 500.0;
/// Requests per second. With fewer, single requests would decide the share.
const MIN_RATE: f64 = 2.0;

/// Returns `None` unless the setting is likely to help. `rates` belong to the revision with these routes and stages.
pub fn advise_on_cache(routes: &[RouteSpec], stages: &[Stage<'_>], rates: &ResponseRates) -> Option<Advice> {
    let stage = only_stage_with_models(routes, stages)?;
    let engine = stage.spec.engine.as_ref()?;
    let is_free_to_choose =
        matches!(engine.affinity, None | Some(Affinity::Prompt)) && engine.sessions.is_none();
    let has_long_prompts =
        rates.requests >= MIN_RATE && rates.input_tokens >= MIN_PROMPT_TOKENS * rates.requests;
    let share = rates.cached_tokens / rates.input_tokens;
    let misses_often = (MIN_CACHED_SHARE..=MAX_CACHED_SHARE).contains(&share);
    (stage.ready > 1 && is_free_to_choose && has_long_prompts && misses_often).then(|| {
        let problem = format!(
            "The {} replicas of stage {} find only {:.0}% of the input tokens in their caches.",
            stage.ready,
            stage.spec.name,
            100.0 * share
        );
        let remedy = "Set `affinity` to prefix, so that requests with the same system prompt, document or conversation reach the same replica.";
        Advice {
            setting: Some("affinity"),
            value: Some(Affinity::Prefix.into()),
            ..Advice::new(&stage.spec.name, problem, remedy.into())
        }
    })
}

/// Gateways count tokens for a whole revision, so the numbers of several stages cannot be told apart.
fn only_stage_with_models<'s, 'a>(routes: &[RouteSpec], stages: &'s [Stage<'a>]) -> Option<&'s Stage<'a>> {
    let with_models = routes.iter().filter(|route| !route.models.is_empty());
    let mut indexes = with_models.filter_map(RouteSpec::first);
    let index = indexes.next()?;
    stages
        .get(usize::from(index.0))
        .filter(|_| indexes.all(|other| other == index))
}
