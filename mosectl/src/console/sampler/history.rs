//! One hour of samples for the charts, which takes up to 60 kB for each pipeline. Pure. Times are Unix seconds.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;

use super::figures::FIGURES;
use crate::report::status::RevisionReport;

/// Minimum distance of samples. It is the time that the figures of the status cover.
pub(super) const STEP_SECONDS: u64 = 5;
const KEPT_SECONDS: u64 = 3600;

#[derive(Default)]
pub(super) struct History {
    cluster: Series,
    pipelines: BTreeMap<String, Series>,
}

#[derive(Serialize)]
pub(crate) struct Columns {
    at: Vec<u64>,
    #[serde(flatten)]
    figures: BTreeMap<&'static str, Vec<f32>>,
}

impl History {
    /// Adds a sample, and forgets deleted pipelines. `revisions` must be sorted by name.
    pub(super) fn record(&mut self, revisions: &[RevisionReport], now: u64) {
        self.cluster.push(revisions, now);
        let mut earlier = std::mem::take(&mut self.pipelines);
        for revisions in revisions.chunk_by(|a, b| a.name == b.name) {
            let name = &revisions[0].name;
            let mut series = earlier.remove(name).unwrap_or_default();
            series.push(revisions, now);
            self.pipelines.insert(name.clone(), series);
        }
    }

    /// Interrupts all lines.
    pub(super) fn record_gap(&mut self, now: u64) {
        for series in self.pipelines.values_mut().chain([&mut self.cluster]) {
            series.push(&[], now);
        }
    }

    /// Returns the samples of a pipeline, or of the cluster. An unknown pipeline has none.
    pub(super) fn columns(&self, pipeline: Option<&str>) -> Columns {
        let series = pipeline.map_or(Some(&self.cluster), |name| self.pipelines.get(name));
        let samples = || series.into_iter().flat_map(|series| &series.0);
        let column = |index: usize| (FIGURES[index].0, samples().map(|it| it.values[index]).collect());
        Columns {
            at: samples().map(|sample| sample.at).collect(),
            figures: (0..FIGURES.len()).map(column).collect(),
        }
    }
}

#[derive(Default)]
struct Series(VecDeque<Sample>);

struct Sample {
    at: u64,
    /// An unknown value is NaN, which has half the size of an `Option` and is also `null` in JSON.
    values: [f32; FIGURES.len()],
}

impl Series {
    fn push(&mut self, revisions: &[RevisionReport], now: u64) {
        // Charts need rising times, even if the clock is set back.
        self.0.truncate(self.0.partition_point(|sample| sample.at <= now));
        let expired = self.0.partition_point(|sample| sample.at + KEPT_SECONDS <= now);
        self.0.drain(..expired);
        if self.0.back().is_none_or(|last| last.at + STEP_SECONDS <= now) {
            let values = FIGURES.map(|(_, figure)| figure(revisions).unwrap_or(f64::NAN) as f32);
            self.0.push_back(Sample { at: now, values });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::report::status::Report;
    use crate::report::status::tests::response;

    #[test]
    fn unknown_figures_and_outages_are_null_and_deleted_pipelines_are_forgotten() {
        let revisions = Report::try_from(response()).unwrap().pipelines;
        let mut history = History::default();
        history.record(&revisions, 100);
        history.record_gap(105);
        history.record(&revisions, 110);
        let columns = json!(history.columns(Some("ocr")));
        assert_eq!(columns["at"], json!([100, 105, 110]));
        assert_eq!(columns["cpu_percent"], json!([152.0, null, 152.0]));
        assert_eq!(columns["rate"], json!([null, null, null]));
        history.record(&revisions[..1], 111);
        assert!(history.columns(Some("ocr")).at.is_empty());
        assert_eq!(history.columns(Some("asr")).at.len(), 3);
    }

    proptest! {
        #[test]
        fn samples_rise_and_cover_at_most_an_hour(
            steps in prop::collection::vec(prop_oneof![9 => 0..12_i64, 1 => -2000..4000_i64], 1..60),
        ) {
            let (mut history, mut now) = (History::default(), 1_000_000_u64);
            for step in steps {
                now = now.saturating_add_signed(step);
                history.record(&[], now);
                let at = history.columns(None).at;
                prop_assert!(at.windows(2).all(|pair| pair[0] + STEP_SECONDS <= pair[1]));
                prop_assert!(now - at[0] < KEPT_SECONDS && now - at[at.len() - 1] < STEP_SECONDS);
            }
        }
    }
}
