//! The buttons of the page. Each makes the call of its command, and returns when the change is accepted.

use std::collections::BTreeMap;

use mosec_api::ControlClient;
use mosec_cli::failure::{Result, new_call_failure};
use mosec_types::{PipelineName, Revision};
use serde::Deserialize;

use super::input::{parse_body, parse_name};
use super::unknown_path;

/// The revision that the user has seen. It is required, because a page may be older than the current rollout.
#[derive(Deserialize)]
struct Target {
    revision: u64,
}

#[derive(Deserialize)]
struct Weight {
    weight: u32,
}

#[derive(Deserialize)]
struct Scale {
    replicas: BTreeMap<String, u32>,
}

/// Returns the revision that the action has created or changed, if it has one.
pub(super) async fn apply(client: &ControlClient, path: &[&str], body: &[u8]) -> Result<Option<Revision>> {
    match *path {
        ["pipelines", name, action] => change_pipeline(client, &parse_name(name)?, action, body).await,
        ["nodes", name, action @ ("drain" | "uncordon")] => {
            client.drain_node(&parse_name(name)?, action == "drain").await?;
            Ok(None)
        }
        _ => Err(unknown_path()),
    }
}

async fn change_pipeline(
    client: &ControlClient,
    name: &PipelineName,
    action: &str,
    body: &[u8],
) -> Result<Option<Revision>> {
    let target = || parse_body(body).map(|Target { revision }| Revision(revision));
    match action {
        "restart" => {
            return client
                .restart(name, None, false)
                .await
                .map(Some)
                .map_err(new_call_failure);
        }
        "rollback" => return Ok(Some(client.rollback(name, Some(target()?), None).await?)),
        "scale" => client.scale(name, &parse_body::<Scale>(body)?.replicas).await?,
        "promote" => client.promote(name, target()?).await?,
        "abort" => client.abort(name, target()?).await?,
        "weight" => {
            client
                .set_traffic(name, target()?, parse_body::<Weight>(body)?.weight)
                .await?
        }
        _ => return Err(unknown_path()),
    };
    Ok(target().ok())
}
