//! `mosectl cluster init --systemd`: adds an agent, a gateway and the files of `configs/systemd` to each member's directory.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use mosec_cli::failure::{Failure, Result};
use mosec_tls::{ClusterCa, Role};

use super::{format_settings, write};

const AGENT_PORT: u16 = 7443;
const GATEWAY_PORT: u16 = 8000;
/// Ports for metrics and health checks, as in the units.
pub(super) const MEMBER_ADMIN_PORT: u16 = 9400;
const AGENT_ADMIN_PORT: u16 = 9443;
const GATEWAY_ADMIN_PORT: u16 = 9800;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../../../../configs/systemd/", $name)))),*] };
}

/// Names and contents of the files that are the same for all hosts.
const FILES: [(&str, &str); 4] = files![
    "install.sh",
    "mosec-control-plane.service",
    "mosec-node-agent.service",
    "mosec-gateway.service"
];

/// A host that runs a member, an agent and a gateway.
pub(super) struct Host {
    /// Host name or IP address, as in a URL.
    name: String,
    agent_settings: String,
    gateway_settings: String,
}

/// Returns the hosts of `members`, whose daemons listen on `listen`.
pub(super) fn hosts(members: &[String], listen: IpAddr) -> Result<Vec<Host>> {
    let listen_on = |port| SocketAddr::new(listen, port).to_string();
    let mut hosts: Vec<Host> = Vec::new();
    for address in members {
        let name = address
            .rsplit_once(':')
            .map_or(address.as_str(), |(name, _)| name);
        if hosts.iter().any(|host| host.name == name) {
            let problem =
                format!("--members: {name} has two members, but --systemd installs one on each host");
            return Err(Failure::usage(problem).hint("for a test on one host, pass one address"));
        }
        let control_plane = ("MOSEC_CONTROL_PLANE", members.join(","));
        hosts.push(Host {
            name: name.to_owned(),
            agent_settings: format_settings(&[
                control_plane.clone(),
                ("MOSEC_LISTEN", listen_on(AGENT_PORT)),
                ("MOSEC_ADVERTISE", format!("{name}:{AGENT_PORT}")),
                ("MOSEC_ADMIN", listen_on(AGENT_ADMIN_PORT)),
            ])?,
            gateway_settings: format_settings(&[
                control_plane,
                ("MOSEC_ADDRESS", listen.to_string()),
                ("MOSEC_PORT", GATEWAY_PORT.to_string()),
                ("MOSEC_ADMIN", listen_on(GATEWAY_ADMIN_PORT)),
            ])?,
        });
    }
    Ok(hosts)
}

impl Host {
    /// Writes the files for the host of member `id` to `dir`.
    pub(super) fn save(&self, dir: &Path, id: usize, ca: &ClusterCa) -> Result {
        ca.issue(Role::Agent, &format!("node-{id}"))?
            .save(&dir.join("agent"))?;
        ca.issue(Role::Gateway, &format!("gateway-{id}"))?
            .save(&dir.join("gateway"))?;
        write(&dir.join("node-agent.env"), &self.agent_settings)?;
        write(&dir.join("gateway.env"), &self.gateway_settings)?;
        FILES
            .iter()
            .try_for_each(|(name, text)| write(&dir.join(name), text))
    }
}

/// Returns the commands that install the files in `dir` on `hosts`.
pub(super) fn install_commands(hosts: &[Host], dir: &Path) -> String {
    let mut text = String::from("install them with the wheel of mosec-cluster:\n");
    for (id, Host { name, .. }) in (1..).zip(hosts) {
        // Unlike `scp`, `ssh` takes IPv6 addresses without brackets.
        let (dir, login) = (dir.display(), name.trim_matches(['[', ']']));
        text += &format!(
            "  scp -r {dir}/control-{id} dist/mosec_cluster-*.whl {name}:\n  \
             ssh -t {login} 'sudo sh control-{id}/install.sh mosec_cluster-*.whl'\n"
        );
    }
    text
}
