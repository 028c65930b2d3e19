//! Lists the commands of this crate, and runs one.

use clap::Subcommand;
use mosec_cli::failure::Result;

use crate::commands::{
    audit, batch, bench, ca, cluster, console, delete, deploy, describe, explain, health, history, identity,
    jobs, key, login, logs, manifest, node, plan, rollback, rollout, scale, schema, secret, status, token,
};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Deploy a MOSEC script or a manifest and wait until it serves.
    Deploy(deploy::Args),
    /// Show what a deployment would change, without deploying.
    Plan(plan::Args),
    /// Show, promote or abort the rollout of a pipeline, or restart its workers.
    Rollout(rollout::Args),
    /// Change the number of replicas of a pipeline's stages.
    Scale(scale::Args),
    /// List nodes and take them out of service.
    Node(node::Args),
    /// Return to an earlier revision and wait until it serves.
    Rollback(rollback::Args),
    /// List the deployments of a pipeline, who made them, and their results.
    #[command(after_long_help = "\
Examples:
  mosectl history ocr")]
    History(history::Args),
    /// Show pipelines, replicas, nodes and the control plane.
    Status(status::Args),
    /// Show the cluster in a browser, with charts, logs and rollouts.
    Console(console::Args),
    /// Show details of a pipeline or node.
    Describe(describe::Args),
    /// Show the worker logs of a pipeline, and why workers exited.
    Logs(logs::Args),
    /// Send sample requests at rising concurrency, and show the rate, the latency and where the time goes.
    Bench(bench::Args),
    /// Send each line of a file, or each file of a directory, to a route with `jobs`, and write the results in the same order.
    Batch(batch::Args),
    /// List, cancel, retry and delete the jobs and batches of a cluster or a script.
    Jobs(jobs::Args),
    /// Delete a pipeline.
    Delete(delete::Args),
    /// List changes to the cluster, who made them, and when.
    Audit(audit::Args),
    /// Create, list and revoke join tokens.
    Token(token::Args),
    /// Create, list and delete API keys for clients.
    Key(key::Args),
    /// Set, list and delete secrets for pipelines.
    Secret(secret::Args),
    /// Log in to a cluster with a token.
    Login(login::Args),
    /// Show your identity, and check that the cluster accepts it.
    Whoami(identity::whoami::Args),
    /// List the identities of users and processes.
    Identity(identity::Args),
    /// Lock out a user, agent or gateway, with all copies of its identity.
    Revoke(identity::revoke::Args),
    /// Bootstrap a cluster and manage its control-plane members.
    Cluster(cluster::Args),
    /// Create or replace a certificate authority, and issue certificates.
    Ca(ca::Args),
    /// Explain a request error and how to fix it.
    Explain(explain::Args),
    /// Check whether one process is healthy, for health checks of containers and services.
    Health(health::Args),
    /// Print the manifest of a script, without a cluster.
    Manifest(manifest::Args),
    /// Print the JSON Schema of manifests, for editors.
    Schema,
}

impl Command {
    /// Returns whether the command may write private keys to files.
    pub fn writes_keys(&self) -> bool {
        matches!(self, Self::Login(_) | Self::Cluster(_) | Self::Ca(_))
    }

    /// This function is not async, so that the code of the commands is compiled in this crate (ADR 30).
    pub fn run(self) -> Result {
        match self {
            Self::Deploy(args) => block_on(deploy::run(args)),
            Self::Plan(args) => block_on(plan::run(args)),
            Self::Rollout(args) => block_on(rollout::run(args)),
            Self::Scale(args) => block_on(scale::run(args)),
            Self::Node(args) => block_on(node::run(args)),
            Self::Rollback(args) => block_on(rollback::run(args)),
            Self::History(args) => block_on(history::run(args)),
            Self::Status(args) => block_on(status::run(args)),
            Self::Console(args) => block_on(console::run(args)),
            Self::Describe(args) => block_on(describe::run(args)),
            Self::Logs(args) => block_on(logs::run(args)),
            Self::Bench(args) => bench::run(args),
            Self::Batch(args) => block_on(batch::run(args)),
            Self::Jobs(args) => block_on(jobs::run(args)),
            Self::Delete(args) => block_on(delete::run(args)),
            Self::Audit(args) => block_on(audit::run(args)),
            Self::Token(args) => block_on(token::run(args)),
            Self::Key(args) => block_on(key::run(args)),
            Self::Secret(args) => block_on(secret::run(args)),
            Self::Login(args) => block_on(login::run(args)),
            Self::Cluster(args) => block_on(cluster::run(args)),
            Self::Whoami(args) => block_on(identity::whoami::run(args)),
            Self::Identity(args) => block_on(identity::run(args)),
            Self::Revoke(args) => block_on(identity::revoke::run(args)),
            Self::Ca(args) => block_on(ca::run(args)),
            Self::Explain(args) => explain::run(args),
            Self::Health(args) => block_on(health::run(args)),
            Self::Manifest(args) => manifest::run(&args),
            Self::Schema => schema::run(),
        }
    }
}

/// Runs a command on a single-threaded runtime, which is enough for a few calls.
pub fn block_on(command: impl Future<Output = Result>) -> Result {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(command)
}
