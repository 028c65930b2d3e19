//! Runs a cluster on loopback: control-plane members, gateways and agents, each as its own process.

mod members;
mod options;

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::Context as _;
use tempfile::TempDir;

pub use self::options::Options;
use crate::loopback::unused_address;
use crate::proxy::Proxy;
use crate::{
    Client, Daemon, Status, TIMEOUT, binary, descendants, eventually, kill, process_exists, python,
    shared_memory_files, wait_until,
};

/// Directory of the identity that tests use. The prefix avoids a conflict with a process of the same name.
const OPERATOR: &str = "operator-tests";

/// A running cluster. Dropping it kills all processes.
pub struct Cluster {
    pub members: BTreeMap<u64, Daemon>,
    pub gateways: Vec<Daemon>,
    pub agents: BTreeMap<&'static str, Daemon>,
    /// Addresses of the current control-plane members.
    member_addresses: BTreeMap<u64, String>,
    /// Addresses of the members that bootstrapped the cluster, including removed ones.
    initial_members: BTreeMap<u64, String>,
    /// Listen addresses of the agents. They stay the same after a restart.
    agent_addresses: BTreeMap<&'static str, String>,
    /// Advertised addresses of agents, if they differ from the listen addresses.
    advertised_addresses: BTreeMap<&'static str, String>,
    /// HTTP addresses of the gateways.
    gateway_addresses: Vec<String>,
    /// The proxy from each member to each other one.
    proxies: BTreeMap<(u64, u64), Proxy>,
    options: Options,
    dir: TempDir,
}

impl Cluster {
    /// Starts all processes and waits until the leader knows every agent and gateway.
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let mut cluster = Self::prepare(options).await?;
        cluster.start_members()?;
        // `mosectl` waits only a few seconds for the first election.
        cluster.control_client()?.status().await?;
        for name in cluster.options.agents.clone() {
            cluster.create_credentials("agent", name)?;
            cluster.start_agent(name)?;
        }
        for index in 0..cluster.options.gateways {
            cluster.start_gateway(index).await?;
        }
        if !cluster.options.insecure {
            let counts = (cluster.agents.len(), cluster.gateways.len());
            let are_up = |status: &Status| (status.nodes_up(), status.gateways().len()) == counts;
            cluster
                .wait_for_status("all daemons are up", TIMEOUT, are_up)
                .await?;
        }
        Ok(cluster)
    }

    /// Creates the directory, and the addresses and certificates of the members, but starts no daemon.
    pub async fn prepare(options: Options) -> anyhow::Result<Self> {
        let mut dir = tempfile::Builder::new().prefix("mosec-cluster-").tempdir()?;
        dir.disable_cleanup(true);
        eprintln!("the cluster's logs are in {}", dir.path().display());
        let ids = 1..=options.members as u64;
        let member_addresses: BTreeMap<_, _> = ids.clone().map(|id| (id, unused_address())).collect();
        let mut proxies = BTreeMap::new();
        for (&to, address) in &member_addresses {
            for from in ids.clone().filter(|&from| options.proxies && from != to) {
                proxies.insert((from, to), Proxy::open(address.clone()).await?);
            }
        }
        let cluster = Self {
            members: BTreeMap::new(),
            gateways: Vec::new(),
            agents: BTreeMap::new(),
            initial_members: member_addresses.clone(),
            member_addresses,
            agent_addresses: BTreeMap::new(),
            advertised_addresses: BTreeMap::new(),
            gateway_addresses: Vec::new(),
            proxies,
            options,
            dir,
        };
        if !cluster.options.insecure {
            cluster.run_mosectl(&["ca", "init", "--dir", &cluster.path("ca")])?;
            std::fs::write(cluster.path("secrets.key"), "5e".repeat(32))?;
            cluster.issue_certificate_to("operator", "tests", OPERATOR)?;
            for id in ids.filter(|_| cluster.options.cert_ttl.is_none()) {
                cluster.issue_certificate("control-plane", &format!("control-{id}"))?;
            }
        }
        Ok(cluster)
    }

    /// Returns all processes of the cluster except workers.
    pub fn daemons(&self) -> impl Iterator<Item = &Daemon> {
        self.members
            .values()
            .chain(&self.gateways)
            .chain(self.agents.values())
    }

    /// Returns a client for one gateway.
    pub fn client(&self, gateway: usize) -> Client {
        Client::new(&self.gateway_addresses[gateway])
    }

    /// Starts an agent that already has its token or certificate.
    pub fn start_agent(&mut self, name: &'static str) -> anyhow::Result<()> {
        let address = self.agent_addresses.entry(name).or_insert_with(unused_address);
        let address = address.clone();
        let args = [
            format!("--listen={address}"),
            format!("--data-dir={}", self.path(&format!("state-{name}"))),
            format!("--control-plane={}", self.control_plane_addresses()),
            format!("--identity={}", self.path(name)),
            format!("--python={}", self.python_wrapper(name)?),
            format!("--name={name}"),
            format!("--label=zone={name}"),
        ];
        let advertised = self.advertised_addresses.get(name);
        let advertise_flag = advertised.map(|address| format!("--advertise={address}"));
        let args: Vec<_> = args
            .into_iter()
            .chain(self.join_token_flag(name))
            .chain(advertise_flag)
            .chain(self.options.agent_flags.iter().map(ToString::to_string))
            .collect();
        let program = binary("mosec-node-agent");
        let agent = Daemon::start_with_env(name, self.dir.path(), &program, &args, &self.options.agent_env)?;
        self.agents.insert(name, agent);
        Ok(())
    }

    /// Kills an agent.
    pub fn kill_agent(&mut self, name: &str) -> anyhow::Result<()> {
        let agent = self.agents.get_mut(name).context("the agent should be running")?;
        agent.kill()
    }

    /// Kills an agent, checks that its workers exit and its shared memory is deleted, and starts it again.
    pub async fn restart_agent(&mut self, name: &'static str) -> anyhow::Result<()> {
        let agent = self.agents.get_mut(name).context("the agent should be running")?;
        let (pid, workers) = (agent.pid(), descendants(agent.pid()));
        anyhow::ensure!(!workers.is_empty(), "the agent should have workers");
        agent.kill()?;
        wait_until("the workers of the agent exit", TIMEOUT, || {
            !workers.iter().any(|&worker| process_exists(worker))
        })
        .await?;
        let files = shared_memory_files(pid);
        anyhow::ensure!(files.is_empty(), "the agent left {files:?} in /dev/shm");
        self.start_agent(name)
    }

    /// Returns the listen address of an agent.
    pub fn agent_address(&self, agent: &str) -> &str {
        &self.agent_addresses[agent]
    }

    /// Sets the address that an agent advertises after its next start. `None` restores the default.
    pub fn set_advertised_address(&mut self, name: &'static str, address: Option<&str>) {
        match address {
            Some(address) => self.advertised_addresses.insert(name, address.to_owned()),
            None => self.advertised_addresses.remove(name),
        };
    }

    /// Makes an agent's Python interpreter fail. Running workers continue, but no new ones can start.
    pub fn break_python(&self, agent: &str) -> anyhow::Result<()> {
        std::fs::write(self.path(&format!("python-{agent}.broken")), "")?;
        Ok(())
    }

    /// Returns the path of a script that runs the Python interpreter for an agent. After
    /// [`break_python`](Self::break_python), the script fails.
    fn python_wrapper(&self, agent: &str) -> anyhow::Result<String> {
        let path = self.path(&format!("python-{agent}"));
        if !Path::new(&path).exists() {
            let python = python();
            let script = format!(
                "#!/bin/sh\n[ -e {path}.broken ] && {{ echo 'this python is broken' >&2; exit 1; }}\nexec {} \"$@\"\n",
                python.display()
            );
            std::fs::write(&path, script)?;
            std::fs::set_permissions(&path, Permissions::from_mode(0o755))?;
        }
        Ok(path)
    }

    /// Issues a certificate for a new agent and starts it.
    pub fn join_agent(&mut self, name: &'static str) -> anyhow::Result<()> {
        self.issue_certificate("agent", name)?;
        self.start_agent(name)
    }

    async fn start_gateway(&mut self, index: usize) -> anyhow::Result<()> {
        self.create_credentials("gateway", &format!("gateway-{index}"))?;
        let address = unused_address();
        let daemon = self.spawn_gateway(index, &address)?;
        daemon.wait_for_log("http service is running", "address").await?;
        self.gateway_addresses.push(address);
        self.gateways.push(daemon);
        Ok(())
    }

    /// Kills a gateway and starts it again at the same address.
    pub async fn restart_gateway(&mut self, index: usize) -> anyhow::Result<()> {
        self.gateways[index].kill()?;
        self.gateways[index] = self.spawn_gateway(index, &self.gateway_addresses[index])?;
        let client = self.client(index);
        eventually("the gateway responds after its restart", TIMEOUT, || async {
            client.get("/").await.ok().map(drop)
        })
        .await
    }

    fn spawn_gateway(&self, index: usize, address: &str) -> anyhow::Result<Daemon> {
        let name = format!("gateway-{index}");
        let (ip, port) = address.split_once(':').context("the address has no port")?;
        let args = [
            format!("--address={ip}"),
            format!("--port={port}"),
            format!("--data-dir={}", self.path(&format!("state-{name}"))),
            format!("--control-plane={}", self.control_plane_addresses()),
            format!("--identity={}", self.path(&name)),
        ];
        let args: Vec<_> = args.into_iter().chain(self.join_token_flag(&name)).collect();
        let program = binary("mosec-gateway");
        Daemon::start_with_env(&name, self.dir.path(), &program, &args, &self.options.gateway_env)
    }

    /// Runs `mosectl` against this cluster. The command may fail.
    pub fn mosectl(&self, args: &[&str]) -> anyhow::Result<Output> {
        Command::new(binary("mosectl"))
            .args(args)
            .env("MOSEC_CONTROL_PLANE", self.control_plane_addresses())
            .env("MOSEC_IDENTITY", self.path(OPERATOR))
            .env("MOSEC_PYTHON", python())
            .output()
            .context("cannot run mosectl")
    }

    /// Runs a `mosectl` command that must succeed. Returns its standard output.
    pub fn run_mosectl(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = self.mosectl(args)?;
        anyhow::ensure!(
            output.status.success(),
            "mosectl {args:?} failed:\n{}",
            text(&output)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Like [`run_mosectl`](Self::run_mosectl), for a command line whose arguments contain no spaces.
    pub fn run(&self, line: &str) -> anyhow::Result<String> {
        self.run_mosectl(&Vec::from_iter(line.split(' ')))
    }

    /// Like [`run`](Self::run), but returns the only JSON document of the command.
    pub fn run_json(&self, line: &str) -> anyhow::Result<serde_json::Value> {
        Ok(serde_json::from_str(
            &self.run(&format!("{line} --output json"))?,
        )?)
    }

    /// Repeats a `mosectl` command line until it succeeds and prints `part`. Returns that output.
    pub async fn wait_for_output(&self, line: &str, part: &str) -> anyhow::Result<String> {
        let output = || async { self.run(line).ok().filter(|text| text.contains(part)) };
        eventually(&format!("`mosectl {line}` prints {part:?}"), TIMEOUT, output).await
    }

    /// Creates the data directory of one member from a backup, with `mosectl restore`.
    pub fn restore(&self, member: u64, backup: &str, cluster_id: &str) -> anyhow::Result<Output> {
        self.mosectl(&[
            "restore",
            backup,
            &format!("--data-dir={}", self.path(&format!("data-{member}"))),
            &format!("--cluster-id={cluster_id}"),
            &format!("--member-id={member}"),
        ])
    }

    /// Returns the number of a pipeline's newest revision.
    pub fn newest_revision(&self, pipeline: &str) -> anyhow::Result<u64> {
        let history = self.run_json(&format!("history {pipeline}"))?;
        let rows = history.as_array().into_iter().flatten();
        let newest = rows.filter_map(|row| row["revision"].as_u64()).max();
        newest.with_context(|| format!("no revision in {history}"))
    }

    /// Deploys a manifest and waits until all gateways serve the revision.
    pub fn deploy(&self, manifest: &str) -> anyhow::Result<()> {
        self.run_mosectl(&["deploy", &self.write_manifest(manifest)?])
            .map(drop)
    }

    /// Writes `pipeline.yaml` in the cluster's directory, and returns its path.
    pub fn write_manifest(&self, manifest: &str) -> anyhow::Result<String> {
        let path = self.path("pipeline.yaml");
        std::fs::write(&path, manifest)?;
        Ok(path)
    }

    pub fn status(&self) -> anyhow::Result<Status> {
        Status::parse(&self.run_mosectl(&["status", "--output", "json"])?)
    }

    /// Waits until the cluster's status fulfils a condition. The error after a timeout contains `description`.
    pub async fn wait_for_status(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<Status> {
        let status = eventually(description, timeout, || async {
            self.status().ok().filter(|status| condition(status))
        });
        match status.await {
            Ok(status) => Ok(status),
            Err(error) => Err(error.context(format!("status: {:?}", self.status()))),
        }
    }

    /// Waits until this number of agents is up.
    pub async fn wait_for_nodes(&self, count: usize, timeout: Duration) -> anyhow::Result<Status> {
        let description = format!("{count} agents are up");
        let are_up = |status: &Status| status.nodes_up() == count;
        self.wait_for_status(&description, timeout, are_up).await
    }

    pub async fn wait_for_leader(&self, timeout: Duration) -> anyhow::Result<Status> {
        let has_leader = |status: &Status| status.leader().is_some();
        self.wait_for_status("there is a leader", timeout, has_leader)
            .await
    }

    /// Kills a ready worker of a stage. Returns its process id.
    pub fn kill_worker(&self, pipeline: &str, stage: &str) -> anyhow::Result<u32> {
        let workers = self.status()?.workers(pipeline, stage);
        let ready = workers.iter().filter(|worker| worker.state == "ready");
        // For a moment, the status still shows workers as ready that were killed.
        let pid = ready
            .filter_map(|worker| worker.pid)
            .find(|&pid| process_exists(pid))
            .with_context(|| format!("stage {stage} has no ready worker"))?;
        kill(pid)?;
        Ok(pid)
    }

    /// Returns `mosectl` flags that connect to one control-plane member, with the operator's certificate:
    /// `--control-plane` and `--identity`.
    pub fn connection_flags(&self, id: u64) -> [String; 2] {
        [
            format!("--control-plane={}", self.member_addresses[&id]),
            format!("--identity={}", self.path(OPERATOR)),
        ]
    }

    /// Returns the ID of the leader.
    pub fn leader(&self) -> anyhow::Result<u64> {
        self.status()?.leader().context("there is no leader")
    }

    /// Stops the cluster and deletes its directory, which contains the logs. Call this at the end of a successful
    /// test.
    pub fn clean_up(mut self) {
        if crate::relay::is_udp_dropped() {
            // Includes the logs of daemons that have stopped.
            let files = std::fs::read_dir(self.dir()).into_iter().flatten().flatten();
            let files = files.filter(|file| file.path().extension().is_some_and(|it| it == "log"));
            let logs = String::from_iter(files.filter_map(|file| std::fs::read_to_string(file.path()).ok()));
            let links = Vec::from_iter(logs.lines().filter(|line| line.contains("link is up")));
            let use_tcp = links.iter().all(|line| line.contains(r#""transport":"tcp""#));
            assert!(use_tcp && !links.is_empty(), "expected links over TCP: {links:?}");
        }
        self.dir.disable_cleanup(false);
    }

    /// Creates the token or certificate that a process needs to connect to the cluster.
    fn create_credentials(&self, role: &str, name: &str) -> anyhow::Result<()> {
        if self.options.cert_ttl.is_none() {
            return self.issue_certificate(role, name);
        }
        let token = self.run_mosectl(&["token", "create", "--role", role, "--name", name])?;
        std::fs::write(self.path(&format!("{name}.token")), token)?;
        Ok(())
    }

    /// Returns the flag `--join-token`, or `None` if processes start with a certificate.
    fn join_token_flag(&self, name: &str) -> Option<String> {
        let token = self.path(&format!("{name}.token"));
        self.options.cert_ttl.map(|_| format!("--join-token=@{token}"))
    }

    fn issue_certificate(&self, role: &str, name: &str) -> anyhow::Result<()> {
        self.issue_certificate_to(role, name, name)
    }

    /// Issues a certificate into the subdirectory `dir`.
    pub fn issue_certificate_to(&self, role: &str, name: &str, dir: &str) -> anyhow::Result<()> {
        let (ca, out) = (self.path("ca"), self.path(dir));
        let args = [
            "ca", "issue", "--dir", &ca, "--role", role, "--name", name, "--out", &out,
        ];
        self.run_mosectl(&args).map(drop)
    }

    fn control_plane_addresses(&self) -> String {
        self.member_addresses
            .values()
            .cloned()
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Returns the directory with the files and logs of all processes.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of a file in the cluster's directory, as a command-line argument.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_string_lossy().into_owned()
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
