//! Conversions of recent rates. Invalid numbers become zero, so that they cannot spoil the sums of all processes.

use mosec_types::Revision;
use mosec_types::recent::{GpuUse, Recent, ResponseRates, RevisionRates, StageWork};

use crate::generated::proto;

impl From<&Recent> for proto::Recent {
    fn from(recent: &Recent) -> Self {
        let stages = recent.stages.iter().map(|&(stage, work)| proto::StageRates {
            stage: Some(stage.into()),
            work: Some(work.into()),
        });
        let revisions = recent.revisions.iter().map(|rates| proto::RevisionRates {
            revision: rates.revision.0,
            responses: Some(rates.responses.into()),
            latency_buckets: rates.latencies.iter().map(|it| it.0).collect(),
            latency_rates: rates.latencies.iter().map(|it| it.1).collect(),
        });
        Self {
            stages: stages.collect(),
            revisions: revisions.collect(),
            gpus: recent.gpus.iter().map(Into::into).collect(),
            idle_cpus: recent.idle_cpus.map(|cpus| cpus as f32),
        }
    }
}

impl From<&proto::Recent> for Recent {
    fn from(message: &proto::Recent) -> Self {
        let stage = |rates: &proto::StageRates| Some((rates.stage?.to_key()?, rates.work?.into()));
        let revision = |rates: &proto::RevisionRates| RevisionRates {
            revision: Revision(rates.revision),
            responses: rates.responses.unwrap_or_default().into(),
            latencies: std::iter::zip(&rates.latency_buckets, &rates.latency_rates)
                .map(|(&bucket, &rate)| (bucket, valid(rate)))
                .collect(),
        };
        let gpu = |gpu: &proto::GpuUse| GpuUse {
            number: gpu.number,
            busy: gpu.busy.map(|share| valid(share).into()),
            memory_used: gpu.memory_used,
            memory: gpu.memory,
        };
        Self {
            stages: message.stages.iter().filter_map(stage).collect(),
            revisions: message.revisions.iter().map(revision).collect(),
            gpus: message.gpus.iter().map(gpu).collect(),
            idle_cpus: message.idle_cpus.map(|cpus| valid(cpus).into()),
        }
    }
}

impl From<&GpuUse> for proto::GpuUse {
    fn from(gpu: &GpuUse) -> Self {
        Self {
            number: gpu.number,
            busy: gpu.busy.map(|share| share as f32),
            memory_used: gpu.memory_used,
            memory: gpu.memory,
        }
    }
}

impl From<StageWork> for proto::StageWork {
    fn from(rates: StageWork) -> Self {
        Self {
            requests: rates.requests as f32,
            batches: rates.batches as f32,
            busy: rates.busy as f32,
            work: rates.work as f32,
            wait: rates.wait as f32,
            window: rates.window as f32,
            queued: rates.queued as f32,
            watched: rates.watched as f32,
            blocked: rates.blocked as f32,
            late: rates.late as f32,
            expired: rates.expired as f32,
            sent: rates.sent as f32,
            sent_wait: rates.sent_wait as f32,
            jobs: rates.jobs as f32,
            standing: rates.standing as f32,
        }
    }
}

impl From<proto::StageWork> for StageWork {
    fn from(message: proto::StageWork) -> Self {
        Self {
            requests: valid(message.requests).into(),
            batches: valid(message.batches).into(),
            busy: valid(message.busy).into(),
            work: valid(message.work).into(),
            wait: valid(message.wait).into(),
            window: valid(message.window).into(),
            queued: valid(message.queued).into(),
            watched: valid(message.watched).into(),
            blocked: valid(message.blocked).into(),
            late: valid(message.late).into(),
            expired: valid(message.expired).into(),
            sent: valid(message.sent).into(),
            sent_wait: valid(message.sent_wait).into(),
            jobs: valid(message.jobs).into(),
            standing: valid(message.standing).into(),
        }
    }
}

impl From<ResponseRates> for proto::ResponseRates {
    fn from(rates: ResponseRates) -> Self {
        Self {
            requests: rates.requests as f32,
            errors: rates.errors as f32,
            client_errors: rates.client_errors as f32,
            rejections: rates.rejections as f32,
            over_key_rate: rates.over_key_rate as f32,
            over_key_parallel: rates.over_key_parallel as f32,
            input_tokens: rates.input_tokens as f32,
            output_tokens: rates.output_tokens as f32,
            cached_tokens: rates.cached_tokens as f32,
        }
    }
}

impl From<proto::ResponseRates> for ResponseRates {
    fn from(message: proto::ResponseRates) -> Self {
        Self {
            requests: valid(message.requests).into(),
            errors: valid(message.errors).into(),
            client_errors: valid(message.client_errors).into(),
            rejections: valid(message.rejections).into(),
            over_key_rate: valid(message.over_key_rate).into(),
            over_key_parallel: valid(message.over_key_parallel).into(),
            input_tokens: valid(message.input_tokens).into(),
            output_tokens: valid(message.output_tokens).into(),
            cached_tokens: valid(message.cached_tokens).into(),
        }
    }
}

fn valid(number: f32) -> f32 {
    if number.is_finite() { number.max(0.0) } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use mosec_types::{StageIndex, StageKey};

    use super::*;

    #[test]
    fn rates_arrive_unchanged_and_invalid_ones_become_zero() {
        let (revision, stage) = (Revision(7), StageIndex(1));
        let work = StageWork {
            requests: 0.0,
            batches: 1.0,
            busy: 2.0,
            work: 3.0,
            wait: 4.0,
            window: 5.0,
            queued: 6.0,
            watched: 8.0,
            blocked: 7.0,
            late: 9.0,
            expired: 10.0,
            sent: 11.0,
            sent_wait: 12.0,
            jobs: 13.0,
            standing: 14.0,
        };
        let responses = ResponseRates {
            requests: 0.5,
            errors: 1.5,
            client_errors: 5.5,
            rejections: 2.5,
            over_key_rate: 6.5,
            over_key_parallel: 7.5,
            input_tokens: 3.5,
            output_tokens: 4.5,
            cached_tokens: 3.25,
        };
        let recent = Recent {
            stages: vec![(StageKey { revision, stage }, work)],
            revisions: vec![RevisionRates {
                revision,
                responses,
                latencies: vec![(211, 0.5)],
            }],
            gpus: vec![GpuUse {
                number: 1,
                busy: Some(0.5),
                memory_used: None,
                memory: Some(8),
            }],
            idle_cpus: Some(1.5),
        };
        let mut message = proto::Recent::from(&recent);
        for invalid in [f32::NAN, f32::INFINITY, -1.0] {
            message.stages[0].work.as_mut().unwrap().requests = invalid;
            assert_eq!(Recent::from(&message), recent);
        }
    }
}
