//! Starts, kills, isolates and replaces the control-plane members of a cluster.

use std::path::Path;

use anyhow::Context as _;
use mosec_api::{ClientConfig, ControlClient, Service, endpoint};
use mosec_tls::Identity;

use super::{Cluster, OPERATOR};
use crate::{Daemon, TIMEOUT, binary, eventually, unused_address};

impl Cluster {
    /// Starts all initial members.
    pub fn start_members(&mut self) -> anyhow::Result<()> {
        (1..=self.options.members as u64).try_for_each(|id| self.start_member(id))
    }

    /// Starts a control-plane member with the flags of an initial member. Its data directory may already exist.
    pub fn start_member(&mut self, id: u64) -> anyhow::Result<()> {
        let name = format!("control-{id}");
        let peers = self.initial_members.iter().map(|(&peer, address)| {
            let proxy = self.proxies.get(&(id, peer));
            format!("{peer}={}", proxy.map_or(address, |proxy| &proxy.address))
        });
        let mut args = vec![
            "--cluster-id=test".into(),
            format!("--member-id={id}"),
            format!("--initial-members={}", Vec::from_iter(peers).join(",")),
            format!("--listen={}", self.initial_members[&id]),
            format!("--data-dir={}", self.path(&format!("data-{id}"))),
            match self.options.insecure {
                true => "--insecure".into(),
                false => format!("--identity={}", self.path(&name)),
            },
        ];
        let has_token = Path::new(&self.path(&format!("{name}.token"))).exists();
        // Initial members have no token. They get the CA key and issue their own certificates.
        match self.options.cert_ttl {
            Some(ttl) if !has_token => args.extend([
                format!("--ca-dir={}", self.path("ca")),
                format!("--cert-ttl={ttl}"),
            ]),
            _ => args.extend(self.join_token_flag(&name)),
        }
        self.spawn_member(id, &args)
    }

    /// Kills a control-plane member.
    pub fn kill_member(&mut self, id: u64) -> anyhow::Result<()> {
        self.members.get_mut(&id).context("no such member")?.kill()
    }

    /// Kills all control-plane members.
    pub fn kill_members(&mut self) -> anyhow::Result<()> {
        self.members.values_mut().try_for_each(Daemon::kill)
    }

    /// Prepares a new control-plane member with `mosectl cluster join` and starts it. Returns the argument for
    /// `mosectl cluster add`, which the test must run next.
    pub fn join_member(&mut self, id: u64) -> anyhow::Result<String> {
        let name = format!("control-{id}");
        self.create_credentials("control-plane", &name)?;
        let address = unused_address();
        let (ip, _) = address.split_once(':').context("the address has no port")?;
        let dir = self.path(&format!("joined-{id}"));
        let args = [
            "cluster",
            "join",
            "--token",
            &format!("@{}", self.path(&format!("{name}.token"))),
            "--address",
            &address,
            "--dir",
            &dir,
            "--data-dir",
            &self.path(&format!("data-{id}")),
            &format!("--listen={ip}"),
        ];
        self.run_mosectl(&args)?;
        self.start_joined_member(id)?;
        self.member_addresses.insert(id, address.clone());
        Ok(format!("{id}={address}"))
    }

    /// Starts a control-plane member with the settings written by `mosectl cluster join`, and with the CA key.
    pub fn start_joined_member(&mut self, id: u64) -> anyhow::Result<()> {
        let settings = std::fs::read_to_string(self.path(&format!("joined-{id}/control-plane.env")))?;
        let flags = settings.lines().filter_map(|line| {
            let (name, value) = line.strip_prefix("MOSEC_")?.split_once('=')?;
            let name = name.to_lowercase().replace('_', "-");
            Some(format!("--{name}={value}"))
        });
        let args: Vec<_> = flags.chain([format!("--ca-dir={}", self.path("ca"))]).collect();
        self.spawn_member(id, &args)
    }

    /// Waits until a removed control-plane member exits. Returns its log.
    pub async fn wait_for_member_removal(&mut self, id: u64) -> anyhow::Result<String> {
        let mut daemon = self.members.remove(&id).context("the member should be running")?;
        self.member_addresses.remove(&id);
        let code = daemon.wait_for_exit(TIMEOUT).await?;
        anyhow::ensure!(code == Some(0), "the member exited with {code:?}");
        Ok(daemon.log())
    }

    /// Kills a control-plane member and deletes its data directory.
    pub fn kill_member_and_delete_data(&mut self, id: u64) -> anyhow::Result<()> {
        self.kill_member(id)?;
        Ok(std::fs::remove_dir_all(self.path(&format!("data-{id}")))?)
    }

    /// Replaces a control-plane member: kills it, deletes its data and certificate, and starts it with a new token.
    pub fn replace_member(&mut self, id: u64) -> anyhow::Result<()> {
        let name = format!("control-{id}");
        self.kill_member_and_delete_data(id)?;
        std::fs::remove_dir_all(self.path(&name))?;
        std::fs::remove_file(self.dir.path().join(format!("{name}.log")))?;
        self.create_credentials("control-plane", &name)?;
        self.start_member(id)
    }

    /// Blocks or restores all connections between a member and the others.
    pub fn set_isolated(&self, id: u64, is_isolated: bool) {
        assert!(self.options.proxies, "set `proxies` in the options");
        for (&(from, to), proxy) in &self.proxies {
            if from == id || to == id {
                proxy.blocked.send_replace(is_isolated);
            }
        }
    }

    /// Waits until each member lacks at most `lag` entries of the log. Returns the leader.
    pub async fn wait_until_in_sync(&self, lag: u64) -> anyhow::Result<u64> {
        let client = self.control_client()?;
        eventually("the members are in sync", TIMEOUT, || async {
            let status = client.status().await.ok()?;
            let shortest = status.members.iter().map(|member| member.matched).min()??;
            (shortest + lag >= status.version).then_some(status.leader)
        })
        .await
    }

    pub fn member_address(&self, id: u64) -> String {
        self.member_addresses[&id].clone()
    }

    /// Returns an operator's client of all members.
    pub fn control_client(&self) -> anyhow::Result<ControlClient> {
        let addresses = self.member_addresses.values().cloned().collect();
        let mut config = ClientConfig::new(addresses, self.operator()?);
        config.call_timeout = TIMEOUT;
        Ok(ControlClient::new(config)?)
    }

    /// Returns an operator's plain gRPC client of one member.
    pub fn service(&self, id: u64) -> anyhow::Result<Service> {
        let channel = endpoint::channel(&self.member_addresses[&id], self.operator()?.as_ref())?;
        Ok(Service::new(channel))
    }

    fn operator(&self) -> anyhow::Result<Option<Identity>> {
        let load = || Identity::load(&self.dir().join(OPERATOR));
        Ok((!self.options.insecure).then(load).transpose()?)
    }

    fn spawn_member(&mut self, id: u64, args: &[String]) -> anyhow::Result<()> {
        let (name, key) = (format!("control-{id}"), self.path("secrets.key"));
        let mut env = Vec::from_iter((!self.options.insecure).then_some(("MOSEC_SECRETS_KEY", &*key)));
        env.extend(&self.options.member_env);
        let member = Daemon::start_with_env(&name, self.dir(), &binary("mosec-control-plane"), args, &env)?;
        self.members.insert(id, member);
        Ok(())
    }
}
