//! Simulated clients that read and change the state through random members, and record the results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_scheduler::state::model::revision_log::RevisionRecord;
use mosec_scheduler::state::{
    CertificateRecord, Command, Dedup, Model, Origin, Peer, Proposal, Refusal, Reply, ScopeChange,
    SecretChange, SecretProblem, Step,
};
use mosec_types::secret::Sealed;
use mosec_types::spec::SecretUse;
use mosec_types::topology::Phase;
use mosec_types::{Incarnation, NodeId, PipelineName, PipelineSpec, Revision, SecretName};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::checker::Call;
use crate::net::Net;
use crate::spec::{
    Action, CANARY_WEIGHT, Certificate, History, Identity, Op, Outcome, Rejection, SECRET_USER, View,
};

/// Timeout of one attempt at one member, as in the real client.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The owner of the certificates that clients renew and revoke.
const AGENT: &str = "agent/a";
const NODES: [&str; 2] = ["a", "b"];

/// The shared record of all clients in a run.
pub struct Recorder {
    start: Instant,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Number of starts and ends of calls so far.
    events: u64,
    /// Number of marks so far.
    marks: u64,
    history: History,
}

impl Recorder {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            inner: Mutex::default(),
        })
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a unique mark for a write.
    pub fn next_mark(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.marks += 1;
        inner.marks
    }

    /// Records the start of a call. Its outcome is unknown at first.
    pub fn begin(&self, client: u64, action: Action) -> usize {
        let at = self.now_ms();
        let mut inner = self.inner.lock();
        inner.events += 1;
        let began = inner.events;
        inner.history.push(Call {
            op: Op {
                client,
                action,
                outcome: Outcome::Unknown,
                at_ms: (at, 0),
            },
            began,
            ended: None,
        });
        inner.history.len() - 1
    }

    pub fn end(&self, call: usize, outcome: Outcome) {
        let at = self.now_ms();
        let mut inner = self.inner.lock();
        inner.events += 1;
        let position = inner.events;
        let call = &mut inner.history[call];
        call.op.at_ms.1 = at;
        call.ended = (outcome != Outcome::Unknown).then_some(position);
        call.op.outcome = outcome;
    }

    pub fn history(&self) -> History {
        self.inner.lock().history.clone()
    }
}

/// Deliberate client errors that the checker must detect.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientErrors {
    /// Reads do not check with a majority that the member is still the leader.
    pub no_barrier: bool,
    /// Each attempt has a new request number, so members do not recognize retries.
    pub no_dedup: bool,
}

pub struct Client {
    pub id: u64,
    pub net: Arc<Net>,
    pub recorder: Arc<Recorder>,
    pub client_errors: ClientErrors,
    rng: StdRng,
    template: Arc<PipelineSpec>,
    seq: u64,
    /// Revisions that the client has seen, for rollbacks.
    seen: BTreeMap<String, Vec<u64>>,
    /// Whether the current format supports rollbacks without a canary phase.
    pub skip_canary: bool,
    /// Whether the current format supports secrets, restarts and revocations.
    pub uses_secret: bool,
    /// The newest certificate that the client has seen, unless it was revoked.
    certificate: Option<Certificate>,
    incarnations: Arc<Mutex<u64>>,
}

impl Client {
    pub fn new(
        id: u64,
        seed: u64,
        net: Arc<Net>,
        recorder: Arc<Recorder>,
        client_errors: ClientErrors,
    ) -> Self {
        Self {
            id,
            net,
            recorder,
            client_errors,
            rng: StdRng::seed_from_u64(seed),
            template: Arc::new(crate::fixtures::canary_pipeline(CANARY_WEIGHT)),
            seq: 0,
            seen: BTreeMap::new(),
            skip_canary: false,
            uses_secret: false,
            certificate: None,
            incarnations: Arc::default(),
        }
    }

    /// Shares incarnation numbers between clients, so that registrations of a node can overtake each other.
    pub fn share_incarnations(&mut self, incarnations: &Arc<Mutex<u64>>) {
        self.incarnations = incarnations.clone();
    }

    /// Makes one call after another until `end`.
    pub async fn make_calls(mut self, end: Instant) {
        while Instant::now() < end {
            let pause = self.rng.random_range(0..600);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let action = self.choose_action();
            let Outcome::View(view) = self.call(action).await else {
                continue;
            };
            let mut step = self.next_step(&view);
            while let Some(action) = step.take() {
                let outcome = self.call(action.clone()).await;
                if let (Action::Canary { pipeline, .. }, Outcome::Done(_)) = (action, outcome) {
                    step = Some(self.set_traffic(pipeline));
                }
            }
        }
    }

    /// Returns the next step of a rollout. The simulation has no control loop, so the clients perform its
    /// steps.
    fn next_step(&mut self, view: &View) -> Option<Action> {
        let pipeline = self.choose_pipeline();
        let &(revision, mark) = view.pipelines.get(&pipeline)?.last()?;
        let shares = view.shares.get(&pipeline)?;
        let choice = self.rng.random_range(0..100);
        match (shares.contains_key(&mark), shares.len()) {
            (false, 0) if choice < 80 => Some(Action::Serve { pipeline, revision }),
            // A starting revision can serve directly, even if its pipeline has a canary phase.
            (false, _) if choice < 10 => Some(Action::Serve { pipeline, revision }),
            (false, _) if choice < 80 => Some(Action::Canary {
                pipeline,
                revision,
                based_on: view.version,
            }),
            // One revision serves and another is a canary.
            (true, 2) if choice < 80 => Some(self.set_traffic(pipeline)),
            (true, _) if choice > 90 => Some(Action::Serve { pipeline, revision }),
            _ => None,
        }
    }

    fn set_traffic(&mut self, pipeline: String) -> Action {
        // Sometimes this is the current weight.
        let weight = self.rng.random_range(0..=10) * 10;
        Action::SetTraffic { pipeline, weight }
    }

    fn choose_pipeline(&mut self) -> String {
        let pipelines = ["left", if self.uses_secret { SECRET_USER } else { "right" }];
        pipelines[self.rng.random_range(0..pipelines.len())].to_owned()
    }

    fn choose_action(&mut self) -> Action {
        let pipeline = self.choose_pipeline();
        match self.rng.random_range(0..100) {
            0..6 if self.uses_secret => {
                let key = self.recorder.next_mark();
                let issued = Certificate {
                    created: key,
                    renewals: 0,
                    key: self.recorder.next_mark(),
                };
                let from = self.certificate.unwrap_or(issued);
                Action::Renew { from, key }
            }
            6 if self.uses_secret => Action::Revoke {
                now: self.recorder.next_mark(),
            },
            7 if self.uses_secret => Action::SetAuthority {
                mark: self.recorder.next_mark(),
            },
            0..40 => Action::Read,
            40..44 if self.uses_secret => Action::Restart {
                pipeline,
                mark: self.recorder.next_mark(),
            },
            80..89 if self.uses_secret => Action::SetSecret {
                mark: self.recorder.next_mark(),
            },
            89..92 if self.uses_secret => Action::DeleteSecret,
            40..58 => Action::Deploy {
                pipeline,
                mark: self.recorder.next_mark(),
            },
            58..70 => {
                let seen = self.seen.get(&pipeline).map_or(&[][..], Vec::as_slice);
                let to = match seen.len() {
                    0 => 1,
                    // Sometimes choose the newest revision, which already serves.
                    count => seen[count.saturating_sub(self.rng.random_range(1..6))],
                };
                Action::Rollback {
                    pipeline,
                    to,
                    mark: self.recorder.next_mark(),
                    skip_canary: self.skip_canary && self.rng.random_bool(0.7),
                }
            }
            70..77 => self.set_traffic(pipeline),
            77..80 => Action::Delete { pipeline },
            _ => {
                let node = NODES[self.rng.random_range(0..NODES.len())].to_owned();
                let mut newest = self.incarnations.lock();
                *newest += 1;
                // Sometimes use an outdated incarnation.
                let incarnation = newest.saturating_sub(self.rng.random_range(0..4)).max(1);
                Action::Register { node, incarnation }
            }
        }
    }

    /// Makes one call, with retries.
    pub async fn call(&mut self, action: Action) -> Outcome {
        let call = self.recorder.begin(self.id, action.clone());
        self.seq += 1;
        // Registrations and canary steps have no request number. If an attempt succeeded, its retry would be
        // rejected as outdated.
        let attempts = match action {
            Action::Register { .. } | Action::Canary { .. } => 1,
            _ => self.rng.random_range(1..=6),
        };
        let mut outcome = Outcome::Unknown;
        for _ in 0..attempts {
            let contacts = self.net.contacts();
            let member = contacts[self.rng.random_range(0..contacts.len())];
            outcome = self.attempt(member, &action).await;
            if outcome != Outcome::Unknown {
                break;
            }
            self.seq += u64::from(self.client_errors.no_dedup);
            let pause = self.rng.random_range(20..320);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.record_revisions(&action, &outcome);
        self.recorder.end(call, outcome.clone());
        outcome
    }

    async fn attempt(&mut self, member: u64, action: &Action) -> Outcome {
        let random_delay = |rng: &mut StdRng| Duration::from_millis(rng.random_range(0..3));
        let (request_delay, response_delay) = (random_delay(&mut self.rng), random_delay(&mut self.rng));
        let (net, action) = (self.net.clone(), action.clone());
        let with_barrier = !self.client_errors.no_barrier;
        let proposal = self.proposal(&action);
        let call = async move {
            tokio::time::sleep(request_delay).await;
            let process = net.process(member)?;
            process.gate.wait_until_resumed().await;
            let killed = process.killed.clone();
            let gate = process.gate.clone();
            let work = async {
                match proposal {
                    Some(proposal) => process
                        .propose(net, proposal)
                        .await
                        .map(|reply| outcome_of(&reply)),
                    None => process
                        .read(net, with_barrier)
                        .await
                        .map(|model| Outcome::View(view_of(&model))),
                }
            };
            let outcome = tokio::select! {
                biased;
                () = killed.cancelled() => None,
                outcome = work => outcome,
            };
            gate.wait_until_resumed().await;
            if killed.is_cancelled() {
                return None;
            }
            tokio::time::sleep(response_delay).await;
            outcome
        };
        // Uses a task, because the member continues the call after the client's timeout.
        let task = tokio::spawn(call);
        match tokio::time::timeout(ATTEMPT_TIMEOUT, task).await {
            Ok(Ok(Some(outcome))) => outcome,
            _ => Outcome::Unknown,
        }
    }

    fn proposal(&self, action: &Action) -> Option<Proposal> {
        let name = |pipeline: &String| PipelineName::new(pipeline).expect("the names should be valid");
        let origin = |mark: u64| Origin {
            by: mark.to_string(),
            at_unix_ms: 0,
        };
        const HOUR_MS: u64 = 3_600_000;
        let command = match action {
            Action::Read => return None,
            Action::Deploy { pipeline, mark } => {
                let mut spec = PipelineSpec::clone(&self.template);
                spec.name = name(pipeline);
                spec.routes[0].path = format!("/{pipeline}");
                if pipeline == SECRET_USER {
                    let used = SecretUse {
                        name: secret_name(),
                        as_file: false,
                    };
                    spec.stages[0].secrets.insert("TOKEN".into(), used);
                }
                Command::Deploy {
                    spec: Arc::new(spec),
                    healthy_deadline_ms: HOUR_MS,
                    origin: origin(*mark),
                    is_limited: false,
                }
            }
            Action::Rollback {
                pipeline,
                to,
                mark,
                skip_canary,
            } => Command::Rollback {
                pipeline: name(pipeline),
                to: Some(Revision(*to)),
                healthy_deadline_ms: HOUR_MS,
                origin: origin(*mark),
                skip_canary: *skip_canary,
                is_limited: false,
            },
            Action::Restart { pipeline, mark } => Command::Restart {
                pipeline: name(pipeline),
                healthy_deadline_ms: HOUR_MS,
                origin: origin(*mark),
                is_limited: false,
                in_place: false,
            },
            Action::SetSecret { mark } => {
                let value = Some(Sealed {
                    key: "key".into(),
                    data: mark.to_string(),
                });
                let change = Box::new(SecretChange {
                    name: secret_name(),
                    value,
                    scope: ScopeChange::Keep,
                    limit: None,
                });
                Command::SetSecret {
                    change,
                    origin: origin(0),
                }
            }
            Action::DeleteSecret => Command::DeleteSecret {
                name: secret_name(),
                limit: None,
                origin: origin(0),
            },
            Action::Renew { from, key } => Command::RecordCertificate {
                certificate: record_of(from.renewed(*key)),
                renews: Some(record_of(*from)),
                member: None,
                at_unix_ms: 0,
            },
            Action::Revoke { now } => Command::Revoke {
                account: AGENT.into(),
                until_unix_ms: None,
                origin: Origin {
                    at_unix_ms: *now,
                    ..origin(0)
                },
            },
            Action::SetAuthority { mark } => Command::SetAuthorities {
                authorities: vec![mark.to_string()],
                step: Default::default(),
                origin: origin(0),
            },
            Action::Delete { pipeline } => Command::Delete {
                pipeline: name(pipeline),
                origin: origin(0),
            },
            Action::Canary {
                revision, based_on, ..
            } => {
                return Some(Proposal::from(Command::Advance {
                    revision: Revision(*revision),
                    step: Step {
                        phase: Phase::Canary,
                        weight: CANARY_WEIGHT,
                        replicas: vec![1],
                        predecessor: vec![1],
                    },
                    based_on: *based_on,
                }));
            }
            Action::Serve { revision, .. } => Command::SetPhase {
                revision: Revision(*revision),
                phase: Phase::Serving,
            },
            Action::SetTraffic { pipeline, weight } => Command::SetTraffic {
                pipeline: name(pipeline),
                revision: None,
                weight: *weight,
                origin: origin(0),
            },
            Action::Register { node, incarnation } => {
                return Some(Proposal::from(Command::RegisterNode {
                    id: NodeId::new(node).expect("the names should be valid"),
                    incarnation: Incarnation(*incarnation),
                    address: "host:7443".into(),
                    labels: BTreeMap::new(),
                    capacity: Default::default(),
                    build: None,
                }));
            }
        };
        Some(Proposal {
            command,
            dedup: Some(Dedup {
                client: self.id.to_string(),
                seq: self.seq,
            }),
        })
    }

    fn record_revisions(&mut self, action: &Action, outcome: &Outcome) {
        match (action, outcome) {
            (
                Action::Deploy { pipeline, .. } | Action::Rollback { pipeline, .. },
                Outcome::Deployed(revision),
            ) => {
                self.seen.entry(pipeline.clone()).or_default().push(*revision);
            }
            (_, Outcome::View(view)) => {
                let Identity {
                    newest,
                    revoked_until,
                    ..
                } = view.identity;
                self.certificate = newest.filter(|newest| revoked_until < Some(newest.created));
                for (pipeline, revisions) in &view.pipelines {
                    let revisions = revisions.iter().map(|&(revision, _)| revision).collect();
                    self.seen.insert(pipeline.clone(), revisions);
                }
            }
            _ => {}
        }
    }
}

fn secret_name() -> SecretName {
    "token".parse().expect("the name should be valid")
}

fn record_of(certificate: Certificate) -> Box<CertificateRecord> {
    Box::new(CertificateRecord {
        peer: Peer(AGENT.parse().expect("the name should be valid")),
        created_unix_ms: certificate.created,
        renewals: certificate.renewals,
        key: certificate.key.to_string(),
        expires_at_unix_ms: 1,
        issuer: String::new(),
        pipelines: None,
    })
}

fn outcome_of(reply: &Reply) -> Outcome {
    match reply {
        Reply::Deployed { revision } => Outcome::Deployed(revision.0),
        Reply::Done { version } => Outcome::Done(Some(*version)),
        Reply::Unchanged => Outcome::Unchanged,
        // The simulation has no joining processes.
        Reply::Joined { .. } => Outcome::Rejected(Rejection::Other),
        Reply::Refused(refusal) => Outcome::Rejected(match refusal {
            Refusal::UnknownPipeline(_) => Rejection::UnknownPipeline,
            Refusal::NotInRevisionLog { .. } => Rejection::NotInHistory,
            Refusal::AlreadyActive { .. } => Rejection::AlreadyActive,
            Refusal::UnknownRevision(_) | Refusal::RevisionNotRollingOut { .. } => {
                Rejection::RevisionNotRollingOut
            }
            Refusal::NoRollout(_) => Rejection::NoRollout,
            Refusal::NoCanary { .. } => Rejection::NotCanary,
            Refusal::StaleIncarnation { .. } => Rejection::StaleIncarnation,
            Refusal::RolloutInProgress { .. } => Rejection::RolloutInProgress,
            Refusal::Revoked(_) => Rejection::Revoked,
            Refusal::KeyReplaced(_) => Rejection::KeyReplaced,
            Refusal::Secret { problem, .. } => match problem {
                SecretProblem::Missing | SecretProblem::Unknown => Rejection::NoSecret,
                SecretProblem::InUse { .. } => Rejection::SecretInUse,
                _ => Rejection::Other,
            },
            _ => Rejection::Other,
        }),
    }
}

/// Converts the state of a member to the result of a read.
pub fn view_of(model: &Model) -> View {
    let mark = |record: &RevisionRecord| record.origin.by.parse().unwrap_or(0);
    let mut view = View {
        version: model.version,
        ..View::default()
    };
    for (name, log) in &model.revision_logs {
        let marks = log
            .records()
            .iter()
            .map(|record| (record.revision.0, mark(record)));
        view.pipelines.insert(name.to_string(), marks.collect());
        let shares = model.rollouts_of(name).filter_map(|rollout| {
            let deployment = &rollout.deployment;
            let accepts_requests = matches!(deployment.phase, Phase::Canary | Phase::Serving);
            let record = accepts_requests.then(|| log.find(deployment.revision))??;
            Some((mark(record), deployment.weight))
        });
        view.shares.insert(name.to_string(), shares.collect());
    }
    if let Some(secret) = model.secrets.get(&secret_name()) {
        let value_mark = |found: Option<(_, &Sealed)>| found?.1.data.parse().ok();
        view.secret.newest = value_mark(secret.newest());
        let name = secret_name();
        let users = model.users_of_secret(&name).filter_map(|user| {
            let record = model.revision_logs.get(&user.spec.name)?.find(user.revision)?;
            Some((mark(record), value_mark(secret.value_for(user.revision))?))
        });
        view.secret.in_use = users.collect();
    }
    view.identity = Identity {
        newest: model.identities.records().next().map(|record| Certificate {
            created: record.certificate.created_unix_ms,
            renewals: record.certificate.renewals,
            key: record.certificate.key.parse().unwrap_or(0),
        }),
        revoked_until: model.trust.revoked.get(AGENT).copied(),
        authority: model.trust.authorities.last().and_then(|mark| mark.parse().ok()),
    };
    let nodes = model.nodes.iter();
    view.nodes = nodes
        .map(|(id, node)| (id.to_string(), node.incarnation.0))
        .collect();
    view
}
