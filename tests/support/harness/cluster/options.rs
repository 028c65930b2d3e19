//! Describes the cluster that a test needs.

/// Size and settings of a cluster.
pub struct Options {
    /// Number of control-plane members: 1, 3 or 5.
    pub members: usize,
    pub gateways: usize,
    /// Runs the members without TLS. Only `Cluster::control_client` can then connect to them.
    pub insecure: bool,
    /// Connects the members through proxies, which `Cluster::set_isolated` needs.
    pub proxies: bool,
    /// If set, processes join with a token, and the control plane issues certificates with this lifetime. If `None`,
    /// the harness issues all certificates with `mosectl ca issue` before the processes start.
    pub cert_ttl: Option<&'static str>,
    /// Names of the agents. The label `zone` of each agent is its name.
    pub agents: Vec<&'static str>,
    /// Additional environment variables of the members.
    pub member_env: Vec<(&'static str, &'static str)>,
    /// Additional environment variables of the agents.
    pub agent_env: Vec<(&'static str, &'static str)>,
    pub agent_flags: Vec<&'static str>,
    /// Additional environment variables of the gateways.
    pub gateway_env: Vec<(&'static str, &'static str)>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            members: 3,
            gateways: 1,
            insecure: false,
            proxies: false,
            cert_ttl: None,
            agents: vec!["a", "b"],
            member_env: Vec::new(),
            agent_env: Vec::new(),
            agent_flags: Vec::new(),
            gateway_env: Vec::new(),
        }
    }
}

impl Options {
    /// One member, one gateway and the agents `a` and `b`.
    pub fn one_member() -> Self {
        Self {
            members: 1,
            ..Self::default()
        }
    }

    /// One member, one gateway and the agent `a`.
    pub fn minimal() -> Self {
        Self {
            agents: vec!["a"],
            ..Self::one_member()
        }
    }

    /// A control plane without TLS, gateways and agents. It needs neither `mosectl` nor Python.
    pub fn only_members(members: usize) -> Self {
        Self {
            members,
            gateways: 0,
            insecure: true,
            agents: Vec::new(),
            ..Self::default()
        }
    }

    pub fn with_gateways(self, gateways: usize) -> Self {
        Self { gateways, ..self }
    }

    pub fn with_agents(self, names: &[&'static str]) -> Self {
        let agents = names.to_vec();
        Self { agents, ..self }
    }

    /// Lets processes join with tokens, and get certificates with this lifetime.
    pub fn with_tokens(self, lifetime: &'static str) -> Self {
        let cert_ttl = Some(lifetime);
        Self { cert_ttl, ..self }
    }
}
