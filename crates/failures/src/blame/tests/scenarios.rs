//! Runs the files in `scenarios/`. Each run of a job takes 100 ms. The output shows which repeats start, and which errors are final.
//!
//! - `succeed job=NAME` and `fail job=NAME [spreading | dead-engine]` end the repeat of a job, or make its first run.
//! - `fail-new jobs=N` lets further jobs fail their first run and its immediate repeat.
//! - `wait time=TIME [failing] [summary]` lets time pass. With `failing`, each repeat fails.
//! - `clients failures=N` lets requests of clients fail.
//! - `bad-jobs jobs=N` lets further jobs fail for good while others succeed.
//! - `deploy` replaces the revision, and `cluster` says that there may be several nodes.

use super::*;
use crate::scenario::{self, Arguments, Scenario};

struct RouteScenario {
    blame: JobBlame<String>,
    now: Instant,
    revision: Revision,
    clients: ClientResults,
    is_cluster: bool,
    /// The repeats that run, with their start.
    running: BTreeMap<String, (Suspect, Instant)>,
    /// The number of jobs that `fail-new` has created.
    created: u32,
    output: Vec<String>,
}

impl Default for RouteScenario {
    fn default() -> Self {
        Self {
            blame: JobBlame::default(),
            now: Instant::now(),
            revision: Revision(1),
            clients: ClientResults::default(),
            is_cluster: false,
            running: BTreeMap::new(),
            created: 0,
            output: Vec::new(),
        }
    }
}

impl Scenario for RouteScenario {
    fn run(&mut self, name: &str, arguments: &mut Arguments) -> Vec<String> {
        match name {
            "succeed" => self.end_run(arguments.required("job"), None),
            "fail" => {
                let scope = if arguments.flag("spreading") {
                    ErrorScope::Spreading
                } else if arguments.flag("dead-engine") {
                    ErrorScope::DeadEngine
                } else {
                    ErrorScope::Contained
                };
                self.end_run(arguments.required("job"), Some(scope));
            }
            "fail-new" => self.fail_new(arguments.required("jobs")),
            "wait" => {
                let time = arguments.duration("time").expect("`wait` needs `time=`");
                self.wait(time, arguments.flag("failing"));
                if arguments.flag("summary") {
                    let failed = self.output.iter().filter(|it| it.ends_with("for good")).count();
                    self.output = vec![format!("{failed} jobs fail for good")];
                }
            }
            "clients" => self.clients.failures += arguments.required::<u64>("failures"),
            "bad-jobs" => self.run_bad_jobs(arguments.required("jobs")),
            "cluster" => self.is_cluster = true,
            "deploy" => self.revision.0 += 1,
            _ => panic!("unknown command `{name}`"),
        }
        self.start_repeats();
        std::mem::take(&mut self.output)
    }
}

impl RouteScenario {
    /// `error`: `None` for a success.
    fn end_run(&mut self, job: String, error: Option<ErrorScope>) {
        let repeat = self.running.remove(&job);
        let earlier = repeat.map(|(suspect, _)| suspect);
        if let Some(suspect) = &earlier {
            self.blame.end_repeat(suspect);
        }
        let run = JobRun {
            started: repeat.map_or(self.now, |(_, started)| started),
            revision: self.revision,
            batch: Some("file"),
            waited: Duration::ZERO,
            has_batch_succeeded: false,
        };
        self.now += TICK;
        let Some(scope) = error else {
            return self.blame.record_success(run, earlier, self.now);
        };
        match self.blame.judge(run, scope, earlier, 0, self.now) {
            Some(suspect) => self.blame.keep(job, suspect),
            None => self.output.push(format!("{job} fails for good")),
        }
    }

    fn start_repeats(&mut self) {
        let load = JobLoad {
            running: self.running.len(),
            max_running: 100,
            has_backlog: false,
            is_cluster: self.is_cluster,
            clients: self.clients,
            revision: Some(self.revision),
        };
        for (job, suspect) in self.blame.next_repeats(load, self.now) {
            let mut line = match suspect.probe {
                Probe::Running => format!("{job} runs as a probe"),
                _ => format!("{job} runs again after failure {}", suspect.failures),
            };
            match GROUP_SIZES[suspect.isolation] {
                usize::MAX => {}
                1 => line += ", alone",
                size => line += &format!(", among at most {size} jobs"),
            }
            if self.blame.is_likely_bad(&suspect, self.now) {
                line += ", likely bad";
            }
            self.output.push(line);
            self.running.insert(job, (suspect, self.now));
        }
    }

    fn fail_new(&mut self, jobs: u32) {
        for _ in 0..jobs {
            self.created += 1;
            let job = format!("job-{}", self.created);
            self.end_run(job.clone(), Some(ErrorScope::Contained));
            self.start_repeats();
            self.output.retain(|line| !line.ends_with("after failure 1"));
            if self.running.contains_key(&job) {
                self.end_run(job, Some(ErrorScope::Contained));
            }
        }
    }

    fn run_bad_jobs(&mut self, jobs: u32) {
        for _ in 0..jobs * MAX_FAILURES {
            self.end_run("bad".into(), Some(ErrorScope::Contained));
            self.end_run("good".into(), None);
            self.start_repeats();
        }
        self.output.retain(|line| line.ends_with("for good"));
    }

    /// Lets time pass, and adds it to each line of the output.
    fn wait(&mut self, time: Duration, do_repeats_fail: bool) {
        let start = self.now;
        let mut lines = Vec::new();
        while self.now < start + time {
            match self.running.keys().next() {
                Some(job) if do_repeats_fail => self.end_run(job.clone(), Some(ErrorScope::Contained)),
                _ => self.now += TICK,
            }
            self.start_repeats();
            let seconds = (self.now - start).as_secs_f64();
            lines.extend(
                self.output
                    .drain(..)
                    .map(|line| format!("{seconds:.1} s: {line}")),
            );
        }
        self.output = lines;
    }
}

#[test]
fn scenarios_have_their_expected_output() {
    scenario::run_files::<RouteScenario>("src/blame/scenarios");
}
