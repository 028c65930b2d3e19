//! Uses the identity of a user or process from a copy of its directory.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_api::proto::{StatusRequest, TopologyUpdate, WatchTopologyRequest};
use mosec_api::{ClientConfig, ControlClient, FORWARDED_KEY, Service, endpoint};
use mosec_link::transport::{Connection, LinkSettings, QuicConnector};
use mosec_tests::{Cluster, TIMEOUT};
use mosec_tls::{Identity, LiveIdentity};
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};

pub(crate) struct CopiedIdentity {
    pub(crate) dir: PathBuf,
    pub(crate) identity: LiveIdentity,
}

impl CopiedIdentity {
    /// Copies the identity in a subdirectory of the cluster.
    pub(crate) fn of(cluster: &Cluster, name: &str) -> anyhow::Result<Self> {
        let identity = Identity::load(&cluster.dir().join(name))?;
        let dir = tempfile::tempdir_in(cluster.dir())?.keep();
        identity.save(&dir)?;
        let identity = identity.into();
        Ok(Self { dir, identity })
    }

    /// Opens the stream of the topology at a member, and reads its first message.
    pub(crate) async fn watch(&self, member: &str) -> Result<Streaming<TopologyUpdate>, Status> {
        let mut stream = self
            .service(member)?
            .watch_topology(WatchTopologyRequest::default())
            .await?
            .into_inner();
        stream.message().await?;
        Ok(stream)
    }

    /// Makes a call as a member that forwards it.
    pub(crate) async fn forward_call(&self, member: &str) -> Result<(), Status> {
        let mut request = Request::new(StatusRequest {});
        request.metadata_mut().insert(FORWARDED_KEY, 1.into());
        self.service(member)?.status(request).await.map(drop)
    }

    fn service(&self, member: &str) -> Result<Service, Status> {
        let channel = endpoint::renewable_channel(member, Some(&self.identity));
        Ok(Service::new(
            channel.map_err(|error| Status::internal(error.to_string()))?,
        ))
    }

    pub(crate) async fn link(&self, agent: &str) -> anyhow::Result<Connection> {
        let connector = QuicConnector::new(&self.identity, LinkSettings::default())?;
        Ok(connector.connect(agent, None).await?)
    }

    pub(crate) async fn renew(&self, member: &str) -> anyhow::Result<()> {
        let config = ClientConfig::live(vec![member.to_owned()], Some(self.identity.clone()));
        Ok(ControlClient::new(config)?
            .renew_now(&self.identity, &self.dir)
            .await?)
    }
}

/// Waits until the other end has closed a link.
pub(crate) async fn end_of_link(mut link: Connection) -> anyhow::Result<()> {
    let end = async { while let Ok(Some(_)) = link.receiver.next().await {} };
    timeout(TIMEOUT, end).await.context("the link stays open")
}

pub(crate) async fn end_of_stream(mut stream: Streaming<TopologyUpdate>) -> anyhow::Result<()> {
    let end = async { while let Ok(Some(_)) = stream.message().await {} };
    timeout(TIMEOUT, end).await.context("the stream stays open")
}

/// Runs `mosectl` with the identity in `dir`. Returns its output, or its error message.
pub(crate) fn mosectl_as(
    cluster: &Cluster,
    member: u64,
    dir: &Path,
    args: &[&str],
) -> Result<String, String> {
    let output = std::process::Command::new(mosec_tests::binary("mosectl"))
        .args(args)
        .arg(format!("--control-plane={}", cluster.member_address(member)))
        .arg(format!("--identity={}", dir.display()))
        .output()
        .map_err(|error| error.to_string())?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

/// Logs a user in with a new token. The identity is in the cluster's subdirectory with the name of the user.
pub(crate) fn log_in(cluster: &Cluster, member: u64, role: &str, name: &str) -> anyhow::Result<PathBuf> {
    let token = cluster.run_mosectl(&["token", "create", "--role", role, "--name", name])?;
    let dir = cluster.dir().join(name);
    mosectl_as(cluster, member, &dir, &["login", "--token", token.trim()]).map_err(anyhow::Error::msg)?;
    Ok(dir)
}

/// Returns the state of an identity in `mosectl identity list`.
pub(crate) fn state_of(cluster: &Cluster, name: &str) -> Option<String> {
    let list = cluster.run_json("identity list").ok()?;
    let found = list
        .as_array()?
        .iter()
        .find(|identity| identity["name"] == name)?;
    Some(found["state"].as_str()?.to_owned())
}
