use std::sync::Arc;

use proptest::prelude::*;

use super::parse::parse_sample;
use super::*;
use crate::metrics::registry::MetricsRegistry;
use crate::metrics::render::render;

fn include(registry: &MetricsRegistry, page: &str, replica: u32) -> Arc<ReplicaMetrics> {
    registry.include(
        ReplicaMetrics::parse(page, Source::Engine, &[("replica", replica.to_string())]),
        None,
    )
}

/// Returns the time series that remain of a page.
fn samples(page: &str) -> Vec<String> {
    let registry = MetricsRegistry::default();
    let _engine = include(&registry, page, 1);
    values(&render(&[&registry]))
}

fn values(text: &str) -> Vec<String> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn each_metric_is_declared_once_and_exists_as_long_as_its_engines() {
    let registry = MetricsRegistry::default();
    registry.gauge("own", "Own.").unwrap();
    let before = render(&[&registry]);
    let page =
        "# HELP v:t Time.\n# TYPE v:t histogram\nv:t_bucket{le=\"+Inf\"} 2\nv:t_count 2\nown 5\n# EOF\n";
    let engines = [1, 2].map(|replica| include(&registry, page, replica));
    let expected = r#"# HELP own Own.
# TYPE own gauge
own 0
# TYPE engine_own untyped
engine_own{replica="1"} 5.0
engine_own{replica="2"} 5.0
# HELP v:t Time.
# TYPE v:t histogram
v:t_bucket{le="+Inf",replica="1"} 2.0
v:t_count{replica="1"} 2.0
v:t_bucket{le="+Inf",replica="2"} 2.0
v:t_count{replica="2"} 2.0
# EOF
"#;
    assert_eq!(render(&[&registry]), expected);
    drop(engines);
    assert_eq!(render(&[&registry]), before);
}

#[test]
fn new_metrics_replace_those_that_a_scrape_still_reads() {
    let registry = MetricsRegistry::default();
    let old = include(&registry, "old 1", 1);
    let _new = registry.include(ReplicaMetrics::new(Source::Engine), Some(&old));
    assert_eq!(render(&[&registry]), "# EOF\n");
}

#[test]
fn time_series_get_labels_and_conflict_with_no_others() {
    for (page, expected) in [
        ("a 1 1700000000\r\n", r#"a{replica="1"} 1.0"#),
        ("a{} NaN", r#"a{replica="1"} NaN"#),
        ("a 1\na 2", r#"a{replica="1"} 1.0"#),
        (
            r#"a{ b = "} \"é\\", } 1e3"#,
            r#"a{b="} \"é\\",replica="1"} 1000.0"#,
        ),
        (
            r#"a{replica="x"} 1"#,
            r#"a{exported_replica="x",replica="1"} 1.0"#,
        ),
        (
            "process_open_fds 7",
            r#"engine_process_open_fds{replica="1"} 7.0"#,
        ),
        (
            r#"a{replica="x",exported_replica="y"} 1"#,
            r#"a{exported_exported_replica="y",exported_replica="x",replica="1"} 1.0"#,
        ),
        ("up 0", r#"engine_up{replica="1"} 0.0"#),
    ] {
        assert_eq!(samples(page), [expected]);
    }
}

#[test]
fn invalid_lines_are_ignored() {
    for line in [
        "<html>",
        "# TYPE a histogram\na 1\na_bucket 1\na_bucket{le=\"x\"} 1",
        "# TYPE a summary\na{quantile=\"\"} 1",
        "a",
        "a b",
        "1a 1",
        "a{b=c} 1",
        "a{b=\"\0\"} 1",
        r#"{"a": 1}"#,
        r#"a{b="c} 1"#,
        r#"a{b="\x"} 1"#,
        r#"a{b="1",b="2"} 1"#,
        r#"a{__name__="b"} 1"#,
    ] {
        assert_eq!(
            samples(&format!("{line}\nz 1")),
            [r#"z{replica="1"} 1.0"#],
            "{line}"
        );
    }
}

#[test]
fn the_number_of_time_series_is_limited() {
    let lines: Vec<_> = (0..=MAX_SERIES).map(|number| format!("a{number} 1")).collect();
    assert_eq!(samples(&lines.join("\n")).len(), MAX_SERIES);
}

proptest! {
    #[test]
    fn written_lines_are_valid(line in r#"a\{(b="[é\\"n,} ]{0,4}",?)?\}? [1e.é-]{1,3}"#) {
        prop_assert!(samples(&line).iter().all(|sample| parse_sample(sample).is_some()));
    }
}

fn worker_page(page: &str, replica: u32) -> ReplicaMetrics {
    ReplicaMetrics::parse(page, Source::Worker, &[("r", replica.to_string())])
}

fn write(replicas: &[ReplicaMetrics]) -> String {
    let mut text = String::new();
    write_replicas(&mut text, replicas.iter(), |name| name == "own").unwrap();
    text
}

#[test]
fn time_series_whose_types_conflict_keep_their_names_without_a_type() {
    let pages = [
        "# TYPE a summary\na_count 1",
        "# TYPE a gauge\na 2",
        "# TYPE a_count counter\na_count 3",
    ];
    let replicas: Vec<_> = (1..)
        .zip(pages)
        .map(|(replica, page)| worker_page(page, replica))
        .collect();
    let expected = "# TYPE a untyped\na{r=\"2\"} 2.0\n# TYPE a_count untyped\na_count{r=\"1\"} 1.0\na_count{r=\"3\"} 3.0\n";
    assert_eq!(write(&replicas), expected);
}

#[test]
fn only_names_of_this_process_and_of_prometheus_are_changed_for_workers() {
    for (name, expected) in [
        ("process_seconds", "process_seconds"),
        ("scrape_errors", "scrape_errors"),
        ("up", "worker_up"),
        ("mosec_a", "worker_mosec_a"),
        ("own", "worker_own"),
        ("own_count", "worker_own_count"),
    ] {
        let text = write(&[worker_page(&format!("{name} 1"), 1)]);
        assert_eq!(
            text,
            format!("# TYPE {expected} untyped\n{expected}{{r=\"1\"}} 1.0\n")
        );
    }
}

#[test]
fn help_keeps_valid_escape_sequences() {
    let text = write(&[worker_page("# HELP a 1\\n 2\\\\n 3\\x 4\\\na 1", 1)]);
    assert_eq!(text.lines().next(), Some(r"# HELP a 1\n 2\\n 3\\x 4\\"));
}

/// Returns the values after some pages of one replica. `None` stands for the end of a process.
fn totals_after(pages: &[Option<&str>]) -> Vec<String> {
    let mut totals = ReplicaTotals::default();
    for page in pages {
        match page {
            Some(page) => totals.update(worker_page(&format!("# CUMULATIVE c\n{page}"), 1)),
            None => totals.end_process(),
        }
    }
    values(&write(&[totals.sum()]).replace("r=\"1\"", "").replace("{}", ""))
}

#[test]
fn only_cumulative_metrics_continue_after_a_restart() {
    let first = Some("c 5\ng 5");
    assert_eq!(totals_after(&[first, None]), ["c 5.0"]);
    assert_eq!(
        totals_after(&[first, None, None, Some("g 1")]),
        ["c 5.0", "g 1.0"]
    );
    assert_eq!(
        totals_after(&[first, None, Some("c 1"), first, None, first]),
        ["c 15.0", "g 5.0"]
    );
}

#[test]
fn a_counter_that_its_process_resets_or_removes_starts_at_zero() {
    let (five, one) = (Some("c 5"), Some("c 1"));
    assert_eq!(totals_after(&[five, None, five, one]), ["c 1.0"]);
    assert_eq!(totals_after(&[five, None, five, Some(""), five]), ["c 5.0"]);
}

#[test]
fn time_series_of_earlier_processes_do_not_accumulate_without_a_limit() {
    let page = |process, count, width: usize| -> String {
        (0..count)
            .map(|number| format!("c{{a=\"{process}-{number:width$}\"}} 1\n"))
            .collect()
    };
    for (count, width) in [(MAX_SERIES / 2 + 1, 1), (50, 60_000)] {
        let (first, second) = (page(1, count, width), page(2, count, width));
        assert_eq!(totals_after(&[Some(&first), None, Some(&second)]).len(), count);
    }
}

proptest! {
    #[test]
    fn each_name_is_declared_once_and_each_time_series_is_unique(
        pages in prop::collection::vec(
            "((# TYPE (worker_)?(a|own)(_sum)? (gauge|summary|histogram)|(worker_)?(a|own)(_sum){0,2} 1)\n){0,8}",
            1..4,
        ),
    ) {
        let replicas: Vec<_> = (1..).zip(&pages).map(|(replica, page)| worker_page(page, replica)).collect();
        let text = write(&replicas);
        let (mut seen, mut declared) = (BTreeSet::new(), "");
        for line in text.lines() {
            let (key, _) = line.rsplit_once(' ').unwrap();
            prop_assert!(seen.insert(key), "{key} in {text}");
            match key.strip_prefix("# TYPE ") {
                Some(name) => declared = name,
                None => prop_assert!(key.starts_with(declared) && !["own", "own_sum"].contains(&declared), "{text}"),
            }
        }
    }
}
