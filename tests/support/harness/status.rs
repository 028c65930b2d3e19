//! Reads the output of `mosectl status --output json`.

use serde_json::Value;

/// The cluster's status.
#[derive(Debug, Clone)]
pub struct Status(Value);

/// One replica of a stage.
#[derive(Debug, Clone)]
pub struct Worker {
    pub stage: String,
    pub node: String,
    pub state: String,
    pub pid: Option<u32>,
    pub restarts: u64,
    pub memory: Option<u64>,
    pub cpu_percent: Option<u64>,
}

impl Status {
    pub(crate) fn parse(json: &str) -> anyhow::Result<Self> {
        Ok(Self(serde_json::from_str(json)?))
    }

    /// Returns the serving revision of a pipeline, or null.
    pub fn serving(&self, pipeline: &str) -> &Value {
        let mut revisions = self.0["pipelines"].as_array().into_iter().flatten();
        revisions
            .find(|it| it["name"] == pipeline && it["phase"] == "serving")
            .unwrap_or(&Value::Null)
    }

    /// Returns the activity of a pipeline with its reason, such as `active: idle for 0s of 1s`.
    pub fn activity(&self, pipeline: &str) -> String {
        ["activity", "activity_reason"]
            .map(|key| self.serving(pipeline)[key].as_str().unwrap_or_default())
            .join(": ")
    }

    /// Returns the number of revisions of all pipelines.
    pub fn revisions(&self) -> usize {
        rows(&self.0["pipelines"]).count()
    }

    pub fn leader(&self) -> Option<u64> {
        self.0["leader"].as_u64()
    }

    pub fn nodes_up(&self) -> usize {
        self.nodes().iter().filter(|(_, health)| health == "up").count()
    }

    /// Returns the name and health of each agent.
    pub fn nodes(&self) -> Vec<(String, String)> {
        rows(&self.0["nodes"]).map(name_and_health).collect()
    }

    /// Returns the name and health of each gateway.
    pub fn gateways(&self) -> Vec<(String, String)> {
        rows(&self.0["gateways"]).map(name_and_health).collect()
    }

    /// Returns for each unreachable node: its name, the process that cannot reach it, and the address that was tried.
    pub fn unreachable_nodes(&self) -> Vec<(String, String, String)> {
        rows(&self.0["nodes"])
            .flat_map(|node| rows(&node["unreachable"]))
            .map(|row| (text(&row["node"]), text(&row["from"]), text(&row["address"])))
            .collect()
    }

    /// Returns whether no node has a replica or a draining worker.
    pub fn has_no_workers(&self) -> bool {
        let has_workers = |node: &Value| node["replicas"] != 0 || node["leaving"] != 0;
        !rows(&self.0["nodes"]).any(has_workers)
    }

    /// Returns the number of workers that are no longer placed on their nodes, and finish their requests.
    pub fn leaving_workers(&self) -> u64 {
        rows(&self.0["nodes"])
            .filter_map(|node| node["leaving"].as_u64())
            .sum()
    }

    /// Returns whether a stage has exactly this number of replicas, and all of them are ready.
    pub fn is_ready(&self, pipeline: &str, stage: &str, replicas: usize) -> bool {
        let workers = self.workers(pipeline, stage);
        workers.len() == replicas && workers.iter().all(|worker| worker.state == "ready")
    }

    /// Returns the replicas of a stage in the serving revision.
    pub fn workers(&self, pipeline: &str, stage: &str) -> Vec<Worker> {
        let serving =
            rows(&self.0["pipelines"]).filter(|row| row["name"] == pipeline && row["phase"] == "serving");
        let replicas = serving.flat_map(|revision| rows(&revision["replicas"]));
        replicas
            .filter(|replica| replica["stage"] == stage)
            .map(parse_worker)
            .collect()
    }
}

fn name_and_health(row: &Value) -> (String, String) {
    (text(&row["name"]), text(&row["health"]))
}

fn parse_worker(replica: &Value) -> Worker {
    Worker {
        stage: text(&replica["stage"]),
        node: text(&replica["node"]),
        state: text(&replica["state"]),
        pid: replica["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()),
        restarts: replica["restarts"].as_u64().unwrap_or_default(),
        memory: replica["memory"].as_u64(),
        cpu_percent: replica["cpu_percent"].as_u64(),
    }
}

fn rows(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
