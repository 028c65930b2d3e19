//! All calls of the API, and their handlers.

use mosec_api::Call;
use mosec_api::proto::control_plane_server::ControlPlane;
use mosec_api::proto::*;
use tonic::{Request, Response, Status, Streaming};

use super::forward::set_user;
use super::{
    Api, ReplyStream, cluster, credentials, jobs, limited, logs, pipelines, reports, secrets, watch,
};

macro_rules! service {
    (
        on_leader { $($call:ident($message:ty) = $on_leader:path;)* }
        on_leader_in_scope { $($scoped:ident($scoped_message:ty) = $in_scope:path;)* }
        on_any_member { $($other:ident($request:ty) -> $response:ty = $on_any_member:path;)* }
    ) => {
        #[tonic::async_trait]
        impl ControlPlane for Api {
            type BackupStream = ReplyStream<BackupChunk>;
            type GetBundleStream = ReplyStream<BundleChunk>;
            type HeartbeatStream = ReplyStream<HeartbeatReply>;
            type LogsStream = ReplyStream<LogsReply>;
            type WatchTopologyStream = ReplyStream<TopologyUpdate>;

            $(async fn $call(
                &self,
                mut request: Request<$message>,
            ) -> Result<Response<<$message as Call>::Response>, Status> {
                set_user(&mut request);
                let result = $on_leader(self, request.get_ref()).await;
                self.respond_or_forward(result, request).await
            })*

            $(async fn $scoped(
                &self,
                mut request: Request<$scoped_message>,
            ) -> Result<Response<<$scoped_message as Call>::Response>, Status> {
                set_user(&mut request);
                let hide_other_pipelines = limited::admit(self, &mut request).await?;
                let result = $in_scope(self, request.get_ref()).await;
                let mut response = self.respond_or_forward(result, request).await?;
                hide_other_pipelines(response.get_mut());
                Ok(response)
            })*

            $(async fn $other(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                $on_any_member(self, request).await
            })*
        }
    };
}

service! {
    // These handlers are written for the leader. They get the message, with the caller's name in `by`. If one fails
    // because this member is not the leader, the call is forwarded.
    on_leader {
        drain_node(DrainNodeRequest) = cluster::nodes::drain;
        remove_node(RemoveNodeRequest) = cluster::nodes::remove;
        list_targets(ListTargetsRequest) = cluster::targets::list;
        add_member(AddMemberRequest) = cluster::members::add;
        remove_member(RemoveMemberRequest) = cluster::members::remove;

        create_token(CreateTokenRequest) = credentials::tokens::create;
        list_tokens(ListTokensRequest) = credentials::tokens::list;
        revoke_token(RevokeTokenRequest) = credentials::tokens::revoke;
        use_token(UseTokenRequest) = credentials::join::use_token;
        reserve_name(ReserveNameRequest) = credentials::renew::reserve_name;
        record_certificate(RecordCertificateRequest) = credentials::renew::record;
        revoke(RevokeRequest) = credentials::identities::revoke;
        list_identities(ListIdentitiesRequest) = credentials::identities::list;
        rotate_authority(RotateAuthorityRequest) = credentials::rotation::rotate;
        create_key(CreateKeyRequest) = credentials::keys::create;
        delete_key(DeleteKeyRequest) = credentials::keys::delete;

        set_secret(SetSecretRequest) = secrets::set;
        list_secrets(ListSecretsRequest) = secrets::list;
        delete_secret(DeleteSecretRequest) = secrets::delete;
        rekey_secrets(RekeySecretsRequest) = secrets::keys::rekey;

        next_job_task(NextJobTaskRequest) = jobs::next_task;
        next_waiting_keys(NextWaitingKeysRequest) = reports::waiting_keys::next;
    }
    // As above, but `limited.rs` first checks the request of a limited deployer, and then filters its response.
    on_leader_in_scope {
        deploy(DeployRequest) = pipelines::revisions::deploy;
        rollback(RollbackRequest) = pipelines::revisions::rollback;
        restart(RestartRequest) = pipelines::revisions::restart;
        delete(DeleteRequest) = pipelines::revisions::delete;
        history(HistoryRequest) = pipelines::revisions::list;
        plan(PlanRequest) = pipelines::plan::plan;
        promote(PromoteRequest) = pipelines::rollouts::promote;
        abort(AbortRequest) = pipelines::rollouts::abort;
        scale(ScaleRequest) = pipelines::rollouts::scale;
        set_traffic(SetTrafficRequest) = pipelines::rollouts::set_traffic;

        status(StatusRequest) = cluster::status;
        audit(AuditRequest) = cluster::audit::list;
        list_keys(ListKeysRequest) = credentials::keys::list;
    }
    // These handlers get the whole request, and decide themselves which member responds.
    on_any_member {
        put_bundle(Streaming<BundleChunk>) -> PutBundleResponse = pipelines::bundles::put;
        has_bundle(HasBundleRequest) -> HasBundleResponse = pipelines::bundles::has;
        get_bundle(GetBundleRequest) -> ReplyStream<BundleChunk> = pipelines::bundles::get;
        get_secrets(GetSecretsRequest) -> GetSecretsResponse = secrets::values::get;

        register_node(RegisterNodeRequest) -> RegisterNodeResponse = cluster::nodes::register;
        leave(LeaveRequest) -> LeaveResponse = cluster::nodes::leave;
        list_members(ListMembersRequest) -> ListMembersResponse = cluster::members::list;
        backup(BackupRequest) -> ReplyStream<BackupChunk> = cluster::backup::create;
        report_history(ReportHistoryRequest) -> ReportHistoryResponse = cluster::history::report;
        accept_history(AcceptHistoryRequest) -> AcceptHistoryResponse = cluster::history::accept;

        join(JoinRequest) -> Certified = credentials::join::join;
        renew(RenewRequest) -> Certified = credentials::renew::renew;
        who_am_i(WhoAmIRequest) -> WhoAmIResponse = credentials::identities::who_am_i;
        install_authority(AuthorityKey) -> InstallAuthorityResponse = credentials::rotation::install;
        report_authorities(AuthorityReport) -> AuthorityAck = credentials::rotation::report;

        heartbeat(Streaming<HeartbeatRequest>) -> ReplyStream<HeartbeatReply> = reports::heartbeat::respond;
        report_traffic(TrafficReport) -> TrafficAck = reports::traffic::report;
        watch_topology(WatchTopologyRequest) -> ReplyStream<TopologyUpdate> = watch::follow;
        logs(LogsRequest) -> ReplyStream<LogsReply> = logs::stream_to_client;
        send_logs(Streaming<LogsChunk>) -> SendLogsResponse = logs::receive_from_agent;
        read_jobs(ReadJobsRequest) -> JobsResponse = jobs::read;
        change_jobs(ChangeJobsRequest) -> JobsResponse = jobs::change;
    }
}
