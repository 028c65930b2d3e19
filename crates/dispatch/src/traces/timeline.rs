//! Places the durations in a response on the clock of its receiver. Pure.

use std::ops::Range;
use std::time::Duration;

use mosec_types::{ErrorCode, Span, SpanKind, StageIndex};
use tokio::time::Instant;

/// The times that the sender of a request has seen itself.
pub(super) struct Timeline {
    first: StageIndex,
    last: StageIndex,
    queued: Instant,
    /// The beginning of each attempt, if the last stage has connections.
    tunnels: Vec<Instant>,
}

/// A wait or the work of one stage.
pub(super) struct Step {
    pub(super) stage: StageIndex,
    pub(super) kind: SpanKind,
    pub(super) time: Range<Instant>,
    pub(super) error: Option<ErrorCode>,
    /// Whether another attempt has followed.
    pub(super) is_repeated: bool,
}

impl Step {
    fn new(stage: StageIndex, kind: SpanKind, time: Range<Instant>) -> Self {
        Self {
            stage,
            kind,
            time,
            error: None,
            is_repeated: false,
        }
    }
}

impl Timeline {
    pub(super) fn new(first: StageIndex, last: StageIndex, queued: Instant) -> Self {
        Self {
            first,
            last,
            queued,
            tunnels: Vec::new(),
        }
    }

    pub(super) fn add_tunnel(&mut self, now: Instant) {
        self.tunnels.push(now);
    }

    /// Returns the steps of a request that has ended with `code`, in order and without overlaps.
    pub(super) fn steps(&self, spans: &[Span], code: ErrorCode, now: Instant) -> Vec<Step> {
        let Some(&connected) = self.tunnels.first() else {
            let mut steps = place(spans, self.queued..now);
            match steps.last_mut() {
                // A request gets its first span when it leaves the queue.
                None => steps.push(Step::new(self.first, SpanKind::Queue, self.queued..now)),
                Some(step) if step.kind == SpanKind::Worker && is_from_worker(code) => {
                    step.error = Some(code)
                }
                Some(_) => {}
            }
            return steps;
        };
        // Only the earlier stages report the time of their workers.
        let earlier = spans.iter().rposition(|span| span.kind == SpanKind::Worker);
        let mut steps = place(
            &spans[..earlier.map_or(0, |index| index + 1)],
            self.queued..connected,
        );
        let queued = steps.last().map_or(self.queued, |step| step.time.end);
        steps.push(Step::new(self.last, SpanKind::Queue, queued..connected));
        steps.extend(self.attempts(code, now));
        steps
    }

    fn attempts(&self, code: ErrorCode, now: Instant) -> impl Iterator<Item = Step> {
        self.tunnels.iter().enumerate().map(move |(index, &start)| {
            let next = self.tunnels.get(index + 1).copied();
            let code = next.map_or(code, |_| ErrorCode::ReplicaLost);
            Step {
                error: (code.http_status() >= 500).then_some(code),
                is_repeated: next.is_some(),
                ..Step::new(self.last, SpanKind::Worker, start..next.unwrap_or(now))
            }
        })
    }
}

/// Returns whether user code has failed. Other errors, such as a full queue, may come from a stage that has no span.
fn is_from_worker(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Worker | ErrorCode::Inference | ErrorCode::ForwardTimeout
    )
}

/// Lets the spans follow each other within `time`. Transport becomes a gap, and waits in successive queues become one step.
fn place(spans: &[Span], time: Range<Instant>) -> Vec<Step> {
    let mut steps = Vec::<Step>::new();
    let mut start = time.start;
    for span in spans {
        // The other half of a link's time belongs to the response.
        let parts = if span.kind == SpanKind::Link { 2 } else { 1 };
        let end = time
            .end
            .min(start + Duration::from_micros(span.micros.into()) / parts);
        match (span.kind, steps.last_mut()) {
            (SpanKind::Gateway | SpanKind::Link | SpanKind::Agent | SpanKind::Shm, _) => {}
            (kind, Some(last)) if (last.stage, last.kind) == (span.stage, kind) => last.time.end = end,
            (kind, _) => steps.push(Step::new(span.stage, kind, start..end)),
        }
        start = end;
    }
    steps
}

#[cfg(test)]
mod tests {
    use mosec_types::SpanKind::{Agent, Link, Queue, Worker};
    use proptest::prelude::*;

    use super::*;

    /// Returns the stage, kind, time and failure of each step. The request ends after 100 ms.
    fn steps(spans: &[(u16, SpanKind, u64)], tunnels: &[u64]) -> Vec<(u16, SpanKind, Range<u128>, bool)> {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut timeline = Timeline::new(StageIndex(0), StageIndex(1), start);
        tunnels
            .iter()
            .for_each(|&time| timeline.add_tunnel(start + ms(time)));
        let spans: Vec<_> = spans
            .iter()
            .map(|&(stage, kind, time)| Span::new(kind, StageIndex(stage), ms(time)))
            .collect();
        let offset = |time: Instant| (time - start).as_millis();
        let describe = |step: Step| {
            (
                step.stage.0,
                step.kind,
                offset(step.time.start)..offset(step.time.end),
                step.error.is_some(),
            )
        };
        timeline
            .steps(&spans, ErrorCode::Ok, start + ms(100))
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn attempts_follow_the_earlier_stages() {
        let spans = [
            (0, Queue, 1),
            (0, Link, 4),
            (0, Queue, 2),
            (0, Agent, 1),
            (0, Worker, 10),
            (1, Queue, 60),
        ];
        let expected = [
            (0, Queue, 0..5, false),
            (0, Worker, 6..16, false),
            (1, Queue, 16..20, false),
            (1, Worker, 20..70, true),
            (1, Worker, 70..100, false),
        ];
        assert_eq!(steps(&spans, &[20, 70]), expected);
        assert_eq!(steps(&[], &[]), [(0, Queue, 0..100, false)]);
    }

    proptest! {
        #[test]
        fn steps_never_overlap_or_outlast_their_request(
            spans in prop::collection::vec((0..2u16, prop::sample::select(SpanKind::ALL.to_vec()), 0..40u64), 0..12),
            tunnels in prop::collection::btree_set(0..100u64, 0..3),
        ) {
            let steps = steps(&spans, &Vec::from_iter(tunnels));
            prop_assert!(steps.iter().flat_map(|step| [step.2.start, step.2.end]).chain([100]).is_sorted());
        }
    }
}
