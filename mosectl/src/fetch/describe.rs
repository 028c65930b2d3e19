//! Fetches the details of a pipeline or node.

use anyhow::Context as _;
use mosec_api::ControlError;
use mosec_cli::failure::{Failure, Result, VERSION_MISMATCH};
use mosec_types::{NodeId, PipelineName};
use tonic::Code;

use crate::connect::Cluster;
use crate::report::describe::{NodeDescription, PipelineDescription};

pub(crate) async fn fetch_pipeline(cluster: &Cluster, name: &PipelineName) -> Result<PipelineDescription> {
    let not_found = || {
        let message = format!("there is no pipeline {name}");
        Failure::not_found(message).hint("`mosectl status` lists the pipelines")
    };
    let history = match cluster.client.history(name).await {
        Ok(history) => history,
        Err(ControlError::Rejected {
            code: Code::NotFound, ..
        }) => return Err(not_found()),
        Err(error) => return Err(error.into()),
    };
    let status = cluster.client.status().await.context("cannot get the status")?;
    let audit = cluster.client.audit(None).await?;
    let description = PipelineDescription::new(name, status, history, audit).context(VERSION_MISMATCH)?;
    description.ok_or_else(not_found)
}

pub(crate) async fn fetch_node(cluster: &Cluster, name: &NodeId) -> Result<NodeDescription> {
    let status = cluster.client.status().await.context("cannot get the status")?;
    let audit = cluster.client.audit(None).await?;
    let description = NodeDescription::new(name, status, audit).context(VERSION_MISMATCH)?;
    description.ok_or_else(|| {
        let message = format!("there is no node {name}");
        Failure::not_found(message).hint("`mosectl node list` lists the nodes")
    })
}
