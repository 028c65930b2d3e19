//! The API of the page. Its paths are private and may change. The control plane decides what the identity may do.

mod actions;
mod input;
mod jobs;
mod logs;
mod overview;
pub(super) mod reply;

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Method, Request, StatusCode};
use mosec_cli::failure::{Failure, hint_if_no_pipeline};
use mosec_tls::Role;
use mosec_types::PipelineName;
use serde::Serialize;
use serde_json::json;

use self::input::{Query, parse_name, read_body};
use self::overview::{Overview, Pipeline, gpu_users};
use self::reply::{ApiError, Reply};
use super::Console;
use super::sampler::{Outage, Snapshot};
use crate::connect::{Cluster, fetch_report};
use crate::fetch::describe::{fetch_node, fetch_pipeline};
use crate::fetch::whoami::fetch_identity;
use crate::report::audit::AuditReport;
use crate::report::keys::KeyReport;
use crate::report::status::scaling::DecisionReport;

/// Responds to a request that has the token.
pub(super) async fn respond(console: &Arc<Console>, request: Request<Incoming>) -> Reply {
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix("/api/").ok_or_else(unknown_path)?;
    let path: Vec<_> = path.split('/').collect();
    let query = Query(head.uri.query().unwrap_or_default());
    match head.method {
        Method::GET => read(console, &path, query).await,
        Method::POST => {
            let body = read_body(body).await?;
            if let ["jobs", command] = path[..] {
                return jobs::change(console.clone(), command, query).await;
            }
            let revision = actions::apply(&console.cluster.client, &path, &body).await?;
            console.sampler.wake();
            reply::json(&json!({"revision": revision.map(|revision| revision.0)}))
        }
        method => Err(ApiError {
            status: StatusCode::METHOD_NOT_ALLOWED,
            message: format!("expected GET or POST, found {method}"),
        }),
    }
}

async fn read(console: &Arc<Console>, path: &[&str], query: Query<'_>) -> Reply {
    let cluster = &console.cluster;
    match path {
        ["session"] => session(cluster),
        ["overview"] => reply::json(&Overview::new(&snapshot(console).await?)),
        ["gpus"] => reply::json(&gpu_users(&snapshot(console).await?.report)),
        ["samples"] => samples(console, None).await,
        ["pipelines", name, "samples"] => samples(console, Some(parse_name(name)?)).await,
        ["status"] => reply::json(&fetch_report(cluster).await?),
        ["pipelines", name] => reply::json(&Pipeline::new(
            &fetch_pipeline(cluster, &parse_name(name)?).await?,
        )),
        ["pipelines", name, "scaling"] => {
            let decisions = cluster.client.scaling_history(&parse_name(name)?).await;
            list(decisions.map_err(hint_if_no_pipeline)?, DecisionReport::from)
        }
        ["nodes", name] => reply::json(&fetch_node(cluster, &parse_name(name)?).await?),
        ["whoami"] => reply::json(&fetch_identity(cluster).await?),
        ["keys"] => reply::json(&KeyReport::list(&cluster.client.keys().await?)),
        ["audit"] => list(
            cluster.client.audit(query.get("limit", str::parse)?).await?,
            AuditReport::from,
        ),
        ["jobs", command] => jobs::read(console, command, query).await,
        ["logs"] => logs::stream(console.clone(), query).await,
        _ => Err(unknown_path().into()),
    }
}

fn unknown_path() -> Failure {
    Failure::not_found("the console has no such path for this method".into()).hint("reload the page")
}

fn list<R, T: Serialize>(records: Vec<R>, report: fn(R) -> T) -> Reply {
    reply::json(&records.into_iter().map(report).collect::<Vec<_>>())
}

/// Describes the identity without a call, so that the page also opens during an outage.
fn session(cluster: &Cluster) -> Reply {
    let identity = cluster.identity.current();
    reply::json(&json!({
        "name": identity.name(),
        "role": identity.role().name(),
        "pipelines": identity.certificate().claims.scope.clone().map(String::from),
        "can_deploy": matches!(identity.role(), Role::Admin | Role::Deployer),
        "can_drain": identity.role() == Role::Admin,
        "gateway": cluster.gateway,
    }))
}

async fn snapshot(console: &Console) -> Reply<Snapshot> {
    console
        .sampler
        .snapshot()
        .await
        .map_err(|Outage { message, is_refusal }| {
            let status = if is_refusal {
                StatusCode::FORBIDDEN
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            ApiError { status, message }
        })
}

async fn samples(console: &Console, pipeline: Option<PipelineName>) -> Reply {
    snapshot(console).await?;
    reply::json(
        &console
            .sampler
            .columns(pipeline.as_ref().map(PipelineName::as_str)),
    )
}
