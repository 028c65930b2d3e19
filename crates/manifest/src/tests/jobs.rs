use std::time::Duration;

use mosec_types::spec::JobSpec;

use super::{SMALLEST, parse, problems};
use crate::write::{Extras, to_yaml};

const HOUR: Duration = Duration::from_secs(3600);

fn with_jobs(value: &str) -> String {
    format!("{SMALLEST}    timeout: 3s\nroutes:\n  - path: /x\n    jobs: {value}\n")
}

#[test]
fn each_form_is_read_and_written() {
    let both = JobSpec {
        keep: Some(48 * HOUR),
        parallel: Some(8),
    };
    let extras = Extras {
        source: None,
        requirements_file: None,
        step_stages: &[],
    };
    for (value, expected) in [
        ("false", None),
        ("yes", Some(JobSpec::default())),
        ("{}", Some(JobSpec::default())),
        ("{keep: 2d, parallel: 8}", Some(both)),
    ] {
        let spec = parse(&with_jobs(value)).unwrap();
        assert_eq!(spec.routes[0].jobs, expected, "{value}");
        assert_eq!(parse(&to_yaml(&spec, &extras).unwrap()).unwrap(), spec);
    }
}

#[test]
fn errors_name_the_place_and_the_fix() {
    for (text, expected) in [
        (
            with_jobs("8"),
            "8:11: routes[0].jobs: expected true, false, or settings",
        ),
        (
            with_jobs("{keep: 7}"),
            "routes[0].jobs.keep: expected a time with a unit",
        ),
        (
            with_jobs("{parallel: 0}"),
            "8:22: routes[0].jobs.parallel: expected 1 to",
        ),
        (with_jobs("{paralel: 2}"), "did you mean"),
        (format!("{SMALLEST}jobs: true"), "into an item of `routes`"),
        (format!("{SMALLEST}    jobs: true"), "into an item of `routes`"),
    ] {
        let found = problems(&text).join("\n");
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn only_workers_of_jobs_get_a_long_default_timeout() {
    let text = "pipeline: p
routes: [{path: /x, stages: [a, b], jobs: true}, {path: /y, stages: [d]}]
stages:
  - {name: a, worker: 'm:A', timeout: 2s}
  - {name: b, worker: 'm:A', calls: {c: c}}
  - {name: c, worker: 'm:A'}
  - {name: d, worker: 'm:A'}
";
    let spec = parse(text).unwrap();
    assert_eq!(
        Vec::from_iter(spec.stages.iter().map(|it| it.timeout.as_secs())),
        [2, 7200, 3600, 3]
    );
    assert_eq!(spec.timeout.as_secs(), 3);
}
