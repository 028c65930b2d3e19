//! Combines the reports of gateways about their job stores. The control plane never opens a store itself.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::load::{Backlog, JobReport};
use mosec_types::text::list_some;
use mosec_types::{PipelineName, PipelineSpec, RouteSpec, StageIndex};

pub struct Stores<'a> {
    /// The newest report about each store. Gateways that share a store all report the same jobs.
    newest: BTreeMap<&'a str, (Instant, &'a JobReport)>,
    /// From all gateways, because each knows only its own repeats.
    with_repeats: Vec<&'a Backlog>,
}

impl<'a> Stores<'a> {
    /// Leaves out gateways that cannot use their store, because their numbers are outdated.
    pub(crate) fn new(reports: impl Iterator<Item = (Instant, &'a JobReport)>) -> Self {
        let mut newest = BTreeMap::new();
        let mut with_repeats = Vec::new();
        for (at, report) in reports.filter(|(_, it)| it.problem.is_none()) {
            with_repeats.extend(report.backlogs.iter().filter(|it| it.repeating > 0));
            if let Some(id) = report.store.as_deref()
                && newest.get(id).is_none_or(|&(known, _)| known < at)
            {
                newest.insert(id, (at, report));
            }
        }
        Self { newest, with_repeats }
    }

    /// Returns the backlog of each route with jobs, or none if no store can be read.
    pub fn backlogs(&self, spec: &PipelineSpec) -> Vec<Backlog> {
        if self.newest.is_empty() {
            return Vec::new();
        }
        spec.job_routes()
            .map(|route| self.backlog(&spec.name, route))
            .collect()
    }

    /// Returns how many unfinished jobs could use a stage at the same time.
    pub(crate) fn jobs_for(&self, spec: &PipelineSpec, stage: StageIndex) -> u64 {
        let of_route = |route: &RouteSpec| {
            let Backlog { queued, running, .. } = self.backlog(&spec.name, route);
            (queued + running).min(route.jobs.and_then(|it| it.parallel).map_or(u64::MAX, u64::from))
        };
        let routes = spec
            .job_routes()
            .filter(|route| spec.with_callees(&route.stages).contains(&stage));
        routes.map(of_route).sum()
    }

    fn backlog(&self, pipeline: &PipelineName, route: &RouteSpec) -> Backlog {
        let all = self.newest.values().flat_map(|(_, report)| &report.backlogs);
        let is_own = |it: &&Backlog| it.pipeline == *pipeline && it.is_for(route);
        let own = all.filter(is_own);
        let repeats = self.with_repeats.iter().copied().filter(is_own);
        let (queued, running) = own.fold((0, 0), |sum, it| (sum.0 + it.queued, sum.1 + it.running));
        Backlog {
            pipeline: pipeline.clone(),
            path: route.address().into(),
            model: route.models.first().cloned().unwrap_or_default(),
            queued,
            running,
            repeating: running.min(repeats.map(|it| it.repeating).sum()),
        }
    }
}

/// The reason why jobs are rejected, are not found or do not run. The lists contain names of gateways.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobProblem {
    #[error(
        "jobs are rejected, because there is no job store at gateway {}: give all gateways the same --job-store (MOSEC_JOB_STORE), which is a file on \
         one host or a PostgreSQL URL; with Helm, set jobs.storeSecret",
        list_some(.0)
    )]
    NoStore(Vec<String>),
    #[error(
        "the gateways {} have different job stores, so one would not find the jobs of another: give all gateways the same \
         --job-store (MOSEC_JOB_STORE), which must be a PostgreSQL URL on several hosts",
        list_some(.0)
    )]
    DifferentStores(Vec<String>),
    #[error("gateway {gateway} cannot use its job store: {cause}")]
    Unusable { gateway: String, cause: String },
    #[error("no gateway runs jobs: start one without --run-jobs=false")]
    NoRunner,
}

impl JobProblem {
    /// `gateways`: the name and the report of each running gateway.
    pub(crate) fn find(gateways: &[(&str, Option<&JobReport>)]) -> Option<Self> {
        let mut without = Vec::new();
        let mut by_store = BTreeMap::new();
        let mut unusable = None;
        for &(name, report) in gateways {
            let Some(report) = report else {
                without.push(name.to_owned());
                continue;
            };
            if let Some(cause) = report.problem.clone() {
                let gateway = name.to_owned();
                unusable.get_or_insert(Self::Unusable { gateway, cause });
            } else if let Some(id) = &report.store {
                by_store.entry(id).or_insert(name);
            }
        }
        if !without.is_empty() {
            return Some(Self::NoStore(without));
        }
        if by_store.len() > 1 {
            let mut names = Vec::from_iter(by_store.into_values().map(str::to_owned));
            names.sort();
            return Some(Self::DifferentStores(names));
        }
        let has_runner = gateways
            .iter()
            .any(|(_, report)| report.is_some_and(|it| it.runs_jobs));
        unusable.or((!has_runner && !gateways.is_empty()).then_some(Self::NoRunner))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mosec_types::spec::JobSpec;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::fixtures::{gpu_stage, job_report, pipeline};

    #[test]
    fn each_store_counts_once_with_its_newest_usable_report() {
        let mut spec = pipeline("p", vec![gpu_stage("s", 1)]);
        spec.routes[0].jobs = Some(JobSpec::default());
        for seed in 0..200 {
            let (mut rng, start) = (StdRng::seed_from_u64(seed), Instant::now());
            let (mut reports, mut newest) = (Vec::new(), BTreeMap::new());
            for millis in 0..rng.random_range(0..10) {
                let (store, queued) = (rng.random_range(0..3).to_string(), rng.random_range(0..100));
                let mut report = job_report(&store, &[(&spec, queued, 0)]);
                if rng.random_bool(0.3) {
                    report.problem = Some("down".into());
                } else {
                    newest.insert(store, queued);
                }
                reports.push((start + Duration::from_millis(millis), report));
            }
            reports.shuffle(&mut rng);
            let stores = Stores::new(reports.iter().map(|(at, report)| (*at, report)));
            let found = stores.backlogs(&spec).first().map(|it| it.queued);
            assert_eq!(found, newest.into_values().reduce(|a, b| a + b), "seed {seed}");
        }
    }

    #[test]
    fn the_repeats_of_all_gateways_add_up() {
        let mut spec = pipeline("p", vec![gpu_stage("s", 1)]);
        spec.routes[0].jobs = Some(JobSpec::default());
        let mut report = job_report("1", &[(&spec, 0, 9)]);
        report.backlogs[0].repeating = 4;
        let found = Stores::new([(Instant::now(), &report); 2].into_iter()).backlogs(&spec);
        assert_eq!((found[0].running, found[0].repeating), (9, 8));
    }

    #[test]
    fn jobs_need_the_stages_of_their_route_and_the_callees() {
        let mut spec = pipeline("p", ["a", "b", "c"].map(|name| gpu_stage(name, 1)).into());
        spec.stages[0].calls.insert("c".into(), StageIndex(2));
        (spec.routes[0].stages, spec.routes[0].jobs) = (vec![StageIndex(0)], Some(JobSpec::default()));
        let other = PipelineSpec {
            name: "q".parse().unwrap(),
            ..spec.clone()
        };
        let report = job_report("1", &[(&spec, 5, 2), (&other, 9, 9)]);
        let stores = Stores::new([(Instant::now(), &report)].into_iter());
        assert_eq!(
            [0, 1, 2].map(|stage| stores.jobs_for(&spec, StageIndex(stage))),
            [7, 0, 7]
        );
    }

    #[test]
    fn problems_of_job_stores_name_the_gateways() {
        let (good, other) = (job_report("2", &[]), job_report("1", &[]));
        let opening = JobReport {
            store: None,
            ..good.clone()
        };
        let passive = JobReport {
            runs_jobs: false,
            ..good.clone()
        };
        let full = JobReport {
            problem: Some("full".into()),
            ..good.clone()
        };
        let find = |second| JobProblem::find(&[("a", Some(&good)), ("b", second)]);
        assert_eq!(
            [&good, &opening, &passive].map(Some).map(find),
            [None, None, None]
        );
        assert_eq!(find(None), Some(JobProblem::NoStore(vec!["b".into()])));
        assert_eq!(
            find(Some(&other)),
            Some(JobProblem::DifferentStores(vec!["a".into(), "b".into()]))
        );
        assert_eq!(
            find(Some(&full)).unwrap().to_string(),
            "gateway b cannot use its job store: full"
        );
        assert_eq!(
            JobProblem::find(&[("a", Some(&passive))]),
            Some(JobProblem::NoRunner)
        );
        assert_eq!(JobProblem::find(&[]), None);
    }
}
