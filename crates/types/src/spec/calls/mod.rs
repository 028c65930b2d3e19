//! Calls between the stages of a pipeline, and the graph that they form together with its routes (ADR 61).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Delivery, MAX_CONCURRENCY, MAX_STAGES, PipelineSpec, Problems, RouteIndex, StageSpec};
use crate::id::StageIndex;

/// Default of [`StageSpec::max_concurrency`] for a stage with calls.
pub const DEFAULT_CALLER_CONCURRENCY: u32 = 64;

impl StageSpec {
    /// Returns the stages that this stage calls itself.
    pub fn callees(&self) -> BTreeSet<StageIndex> {
        self.calls.values().copied().collect()
    }
}

impl PipelineSpec {
    /// Returns the route of calls to `callee`. These indexes follow those of [`Self::routes`], and have no path.
    pub fn call_route(&self, callee: StageIndex) -> RouteIndex {
        let first = u16::try_from(self.routes.len()).unwrap_or(u16::MAX);
        RouteIndex(first.saturating_add(callee.0))
    }

    /// Returns the callee of a [call route](Self::call_route). `None` for other routes, and if no stage calls it.
    pub fn callee_of(&self, route: RouteIndex) -> Option<StageIndex> {
        let first = u16::try_from(self.routes.len()).ok()?;
        Some(StageIndex(route.0.checked_sub(first)?)).filter(|&stage| self.is_called(stage))
    }

    /// Returns whether any stage calls `stage`.
    pub fn is_called(&self, stage: StageIndex) -> bool {
        self.calls().any(|(_, callee)| callee == stage)
    }

    /// Returns whether any route lists `stage`.
    pub fn has_route(&self, stage: StageIndex) -> bool {
        self.routes.iter().any(|route| route.stages.contains(&stage))
    }

    /// Returns the caller and the callee of each handle.
    pub fn calls(&self) -> impl Iterator<Item = (StageIndex, StageIndex)> {
        let stages = (0..=u16::MAX).map(StageIndex).zip(&self.stages);
        stages.flat_map(|(caller, stage)| stage.calls.values().map(move |&callee| (caller, callee)))
    }

    /// Returns the sender and the receiver of each step of a route, and of each handle. Pairs may repeat.
    pub fn edges(&self) -> impl Iterator<Item = (StageIndex, StageIndex)> {
        let steps = self.routes.iter().flat_map(|route| route.stages.windows(2));
        steps.map(|step| (step[0], step[1])).chain(self.calls())
    }

    /// Returns `stages`, and all stages that they call directly or indirectly.
    pub fn with_callees(&self, stages: &[StageIndex]) -> BTreeSet<StageIndex> {
        let mut found = BTreeSet::new();
        let mut unvisited = stages.to_vec();
        while let Some(stage) = unvisited.pop() {
            if found.insert(stage) {
                unvisited.extend(self.stage(stage).iter().flat_map(|stage| stage.calls.values()));
            }
        }
        found
    }

    /// Returns the stages whose requests may still need `stage`: its direct and indirect callers, and the stages that
    /// precede it or one of these callers on a route.
    pub fn upstream_stages(&self, stage: StageIndex) -> BTreeSet<StageIndex> {
        let mut callers = BTreeSet::new();
        let mut unvisited = vec![stage];
        while let Some(next) = unvisited.pop() {
            let direct = self.calls().filter(|&(_, callee)| callee == next);
            unvisited.extend(direct.map(|call| call.0).filter(|&caller| callers.insert(caller)));
        }
        let needs_stage = |other: &StageIndex| *other == stage || callers.contains(other);
        let earlier = self.routes.iter().filter_map(|route| {
            let position = route.stages.iter().rposition(needs_stage)?;
            Some(&route.stages[..position])
        });
        earlier.flatten().chain(&callers).copied().collect()
    }

    /// Describes each caller whose default concurrency is too low to fill a direct or indirect callee.
    pub fn describe_narrow_callers(&self) -> impl Iterator<Item = String> {
        let replicas = |stage: &StageSpec| u64::from(stage.max_replicas.unwrap_or(stage.replicas).max(1));
        let slots = move |stage: &StageSpec| u64::from(stage.slots()) * replicas(stage);
        let has_default = |stage: &&StageSpec| stage.max_concurrency == Some(DEFAULT_CALLER_CONCURRENCY);
        self.stages.iter().filter(has_default).filter_map(move |caller| {
            let callees = self.with_callees(&Vec::from_iter(caller.callees()));
            let callees = callees.into_iter().filter_map(|index| self.stage(index));
            let widest = callees.max_by_key(|callee| slots(callee))?;
            let (own, wanted) = (slots(caller), slots(widest));
            (own < wanted).then(|| {
                format!(
                    "stage {:?} handles {own} requests at a time, too few to fill or scale its callee {:?}, which takes \
                     {wanted}: set the caller's `max_concurrency` to {}, unless each request makes several calls at once",
                    caller.name,
                    widest.name,
                    wanted.div_ceil(replicas(caller)).min(MAX_CONCURRENCY.into())
                )
            })
        })
    }

    pub(super) fn validate_calls(&self, problems: &mut Problems) {
        // Too many stages are already an error, and the search for cycles would take long.
        if self.stages.len() > MAX_STAGES || self.calls().next().is_none() {
            return;
        }
        for (index, stage) in self.stages.iter().enumerate() {
            if !stage.calls.is_empty() {
                self.validate_caller(&format!("stages[{index}]"), stage, problems);
            }
        }
        if let Some(cycle) = self.find_cycle() {
            let at = format!("stages[{}].calls", cycle[0]);
            problems.check(false, &at, || self.describe_cycle(&cycle));
        }
    }

    fn validate_caller(&self, at: &str, caller: &StageSpec, problems: &mut Problems) {
        let (calls_at, count) = (format!("{at}.calls"), caller.calls.len());
        problems.check(caller.engine.is_none(), &calls_at, || {
            "only applies to workers: let a worker call the engine and the other stages".into()
        });
        problems.check(
            caller.max_concurrency.is_some(),
            &format!("{at}.max_concurrency"),
            || "expected a number for a stage with `calls`, found none".into(),
        );
        problems.check(count <= MAX_STAGES, &calls_at, || {
            format!("expected at most {MAX_STAGES} handles, found {count}")
        });
        let args = caller.arg_names().unwrap_or_default();
        for (name, &index) in caller.calls.iter().take(MAX_STAGES) {
            problems.check(is_argument_name(name), &calls_at, || {
                format!("expected names of arguments of `__init__`, such as `embed`, found {name:?}")
            });
            problems.check(args.binary_search(name).is_err(), &calls_at, || {
                format!("{name:?} is also in `args`, and `__init__` gets both: rename one")
            });
            let Some(callee) = self.stage(index) else {
                let stages = self.stages.len();
                problems.check(false, &calls_at, || {
                    format!("stage {index} does not exist: the pipeline has {stages} stages, counted from 0")
                });
                continue;
            };
            problems.check(
                !callee.streaming || callee.max_concurrency.is_some(),
                &calls_at,
                || {
                    format!(
                        "cannot call {:?}, because it is an SSEWorker: use a Worker whose `forward` yields",
                        callee.name
                    )
                },
            );
            let may_repeat = (caller.delivery, callee.delivery) == (Delivery::Retry, Delivery::AtMostOnce);
            problems.check(!may_repeat, &format!("{at}.delivery"), || {
                format!(
                    "a retry of {:?} would repeat its calls to {:?}, which has `at_most_once`: set it for both",
                    caller.name, callee.name
                )
            });
        }
    }

    /// Returns the stages of a cycle that begins with a call. The caller is the first and the last entry.
    fn find_cycle(&self) -> Option<Vec<StageIndex>> {
        let mut senders = BTreeMap::<_, BTreeSet<_>>::new();
        for (sender, receiver) in self.edges().filter(|edge| self.stage(edge.0).is_some()) {
            senders.entry(receiver).or_default().insert(sender);
        }
        let callers: BTreeSet<_> = self.calls().map(|(caller, _)| caller).collect();
        callers.into_iter().find_map(|caller| {
            // For each stage that leads to the caller, the next stage on the shortest way.
            let mut next = BTreeMap::from([(caller, caller)]);
            let mut unvisited = VecDeque::from([caller]);
            while let Some(receiver) = unvisited.pop_front() {
                for &sender in senders.get(&receiver).into_iter().flatten() {
                    if let Entry::Vacant(entry) = next.entry(sender) {
                        entry.insert(receiver);
                        unvisited.push_back(sender);
                    }
                }
            }
            let callee = *self
                .stage(caller)?
                .calls
                .values()
                .find(|callee| next.contains_key(callee))?;
            let way_back =
                std::iter::successors(Some(callee), |stage| (*stage != caller).then(|| next[stage]));
            Some([caller].into_iter().chain(way_back).collect())
        })
    }

    fn describe_cycle(&self, cycle: &[StageIndex]) -> String {
        let name = |index| self.stage(index).map_or("", |stage| &stage.name);
        let mut fix = "remove one of these calls, and use a loop in `forward`".to_owned();
        let mut steps = Vec::new();
        for pair in cycle.windows(2) {
            let (sender, receiver) = (name(pair[0]), name(pair[1]));
            match self
                .routes
                .iter()
                .find(|route| route.next(pair[0]) == Some(pair[1]))
            {
                Some(route) if !steps.is_empty() => {
                    steps.push(format!(
                        "{sender:?} precedes {receiver:?} on the route {:?}",
                        route.path
                    ));
                    fix = format!("take {sender:?} out of this route, and call it instead");
                }
                _ => steps.push(format!("{sender:?} calls {receiver:?}")),
            }
        }
        format!(
            "requests could wait for each other in a cycle, because {}: {fix}",
            steps.join(", and ")
        )
    }
}

/// Returns whether `name` can be an identifier in Python. Python checks characters outside ASCII.
fn is_argument_name(name: &str) -> bool {
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == '_' || !c.is_ascii();
    name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || c.is_ascii_digit())
}

#[cfg(test)]
mod tests;
