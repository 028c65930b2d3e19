//! Heartbeat streams. Each heartbeat renews a lease in the leader's memory. Other members redirect the node
//! to the leader.

use futures_util::{StreamExt as _, stream};
use mosec_api::proto;
use mosec_api::proto::heartbeat_reply::Reply;
use mosec_scheduler::reconcile::Heartbeat;
use mosec_scheduler::reconcile::runs::finished_runs;
use mosec_scheduler::reports::lease::{AgentSettings, LeaseError};
use mosec_types::feature::Feature;
use mosec_types::host::HostReport;
use mosec_types::load::LoadReport;
use mosec_types::{Incarnation, NodeId, StageKey, WorkerStatus};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::traffic;
use crate::access;
use crate::api::address::valid_address;
use crate::api::{Api, ReplyStream, invalid};

/// Responds to heartbeats until one is rejected, the node disconnects, its certificate expires, or this process stops.
pub(crate) async fn respond(
    api: &Api,
    request: Request<Streaming<proto::HeartbeatRequest>>,
) -> Result<Response<ReplyStream<proto::HeartbeatReply>>, Status> {
    let expiry = access::until_certificate_expires(access::caller(&request));
    let responder = HeartbeatResponder {
        log_requests: api.relay.subscribe(),
        api: api.clone(),
        allowed_node: access::allowed_node(&request),
        heartbeats: request.into_inner(),
        accepted: None,
    };
    let replies = stream::unfold(Some(responder), |responder| async {
        let mut responder = responder?;
        let reply = responder.next().await?;
        let continues = matches!(reply, Ok(Reply::Ack(_)));
        let reply = reply.map(|reply| proto::HeartbeatReply { reply: Some(reply) });
        Some((reply, continues.then_some(responder)))
    });
    Ok(Response::new(Box::pin(replies.take_until(expiry))))
}

/// State of one heartbeat stream.
struct HeartbeatResponder {
    api: Api,
    allowed_node: Option<NodeId>,
    heartbeats: Streaming<proto::HeartbeatRequest>,
    log_requests: watch::Receiver<()>,
    /// The node and the number of the last accepted heartbeat.
    accepted: Option<(NodeId, u64)>,
}

impl HeartbeatResponder {
    /// Returns the next response, or `None` if the node has disconnected.
    async fn next(&mut self) -> Option<Result<Reply, Status>> {
        loop {
            tokio::select! {
                () = self.api.shutdown.cancelled() => return Some(Err(Status::unavailable("shutting down"))),
                heartbeat = self.heartbeats.message() => return Some(self.accept(heartbeat.ok().flatten()?)),
                // A client requests worker logs. Repeat the last response and add the request.
                Ok(()) = self.log_requests.changed() => {
                    if let Some((node, seq)) = &self.accepted {
                        let stages = self.api.leadership.read(|state| state.scaler.stages_to_prepare(node));
                        let ack = self.api.acknowledge(node, *seq, stages.unwrap_or_default());
                        if !ack.logs.is_empty() {
                            return Some(Ok(Reply::Ack(ack)));
                        }
                    }
                }
            }
        }
    }

    fn accept(&mut self, heartbeat: proto::HeartbeatRequest) -> Result<Reply, Status> {
        let node = NodeId::new(&heartbeat.node).map_err(|error| invalid("node", error))?;
        let reply = self.api.accept(self.allowed_node.as_ref(), &node, heartbeat)?;
        if let Reply::Ack(ack) = &reply {
            self.accepted = Some((node, ack.seq));
        }
        Ok(reply)
    }
}

impl Api {
    fn acknowledge(&self, node: &NodeId, seq: u64, prepare: Vec<StageKey>) -> proto::HeartbeatAck {
        let model = self.model.borrow().clone();
        let finished = self
            .leadership
            .read(|state| finished_runs(&model, &state.leases, node));
        proto::HeartbeatAck {
            seq,
            logs: self.relay.pending_requests(node),
            prepare: prepare.into_iter().map(Into::into).collect(),
            peers: Vec::new(),
            finished_runs: finished.into_iter().flatten().map(Into::into).collect(),
        }
    }

    fn exchange_peers(&self, node: &NodeId, reports: Vec<proto::StagePeers>) -> Vec<proto::StagePeers> {
        let now = tokio::time::Instant::now().into_std();
        let others = self.leadership.modify(|state| {
            state.peers.update_pressure(state.loads.all_recent(now), now);
            let exchange = |(stage, own)| Some((stage, state.peers.exchange(node, stage, own, now)?).into());
            reports
                .into_iter()
                .filter_map(proto::StagePeers::parse)
                .filter_map(exchange)
                .collect()
        });
        others.unwrap_or_default()
    }

    fn accept(
        &self,
        allowed_node: Option<&NodeId>,
        node: &NodeId,
        heartbeat: proto::HeartbeatRequest,
    ) -> Result<Reply, Status> {
        access::check_node(allowed_node, node)?;
        let workers = heartbeat
            .workers
            .into_iter()
            .map(WorkerStatus::try_from)
            .collect::<Result<_, _>>();
        let workers = workers.map_err(|error| invalid("workers", error))?;
        let unreachable = traffic::parse_unreachable(&heartbeat.unreachable);
        let result = |it: proto::PreparedStage| Some((it.stage?.to_key()?, it.error.map_or(Ok(()), Err)));
        let progress = |it: &proto::PreparedStage| Some((it.stage?.to_key()?, it.progress.clone()?));
        let downloads = heartbeat.prepared.iter().filter_map(progress).collect();
        let finished = heartbeat.prepared.into_iter().filter(|it| it.progress.is_none());
        let prepared = finished.filter_map(result).collect();
        // A leader without a majority may have been replaced, so nodes must look for the new one.
        let leads = self.handle.leading_term().is_some();
        let renewed = leads.then(|| {
            let model = self.model.borrow().clone();
            let templates = heartbeat.templates.into_iter();
            let load = LoadReport::from(&heartbeat.load.unwrap_or_default());
            let report = Heartbeat {
                incarnation: Incarnation(heartbeat.incarnation),
                workers,
                settings: AgentSettings {
                    missing_features: Feature::missing_in(&heartbeat.features),
                    metrics_address: valid_address(heartbeat.metrics_address),
                    leaves_on_stop: heartbeat.leaves_on_stop,
                    prepared: heartbeat.prepares.then_some(prepared),
                    downloads,
                    stopping_gpus: heartbeat.stopping_gpus,
                    has_full_disk: load.host.as_ref().is_some_and(HostReport::has_full_disk),
                    templates: templates.filter_map(proto::TemplateStatus::into_status).collect(),
                },
                unreachable,
                linked: heartbeat.linked.as_ref().map(Into::into),
                load,
            };
            self.leadership.record_heartbeat(&model, node, report)
        });
        Ok(match renewed.flatten() {
            Some(Ok(prepare)) => Reply::Ack(proto::HeartbeatAck {
                peers: self.exchange_peers(node, heartbeat.peers),
                ..self.acknowledge(node, heartbeat.seq, prepare)
            }),
            Some(Err(LeaseError::NotRegistered)) => {
                Reply::Refused(proto::HeartbeatRefusal::NotRegistered.into())
            }
            Some(Err(LeaseError::Stale)) => Reply::Refused(proto::HeartbeatRefusal::StaleIncarnation.into()),
            None => {
                let leader = self
                    .handle
                    .leader()
                    .filter(|leader| leader.id != self.handle.member);
                Reply::Redirect(proto::LeaderRedirect { leader })
            }
        })
    }
}
