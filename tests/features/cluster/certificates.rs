//! Tests that processes renew their certificates under load, reject connections without a certificate, and reject
//! commands that a certificate does not allow.

use std::net::SocketAddr;
use std::time::Duration;

use mosec_api::endpoint::joining_channel;
use mosec_api::proto::StatusRequest;
use mosec_api::proto::control_plane_client::ControlPlaneClient;
use mosec_link::transport::{LinkSettings, QuicConnector};
use mosec_tests::{
    Cluster, Daemon, Options, Port, TIMEOUT, assert_contains, descendants, eventually, open_ports, wait_until,
};
use mosec_tls::{ClusterCa, Fingerprint, Identity, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

use crate::fixtures::pair_on_two_nodes;

/// Counts the certificate renewals in a daemon's log.
fn renewal_count(daemon: &Daemon) -> usize {
    let log = daemon.log();
    log.lines()
        .filter(|line| line.contains("certificate renewed") && line.contains("valid_for_s"))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_under_load_without_failed_requests() -> anyhow::Result<()> {
    // Short enough that certificates expire during the test. A third of this time is left for each renewal.
    let mut cluster = Cluster::start(Options::default().with_tokens("18s")).await?;
    cluster.deploy(&pair_on_two_nodes())?;
    let load = cluster.client(0).start_load("/pair", 8);
    // After the second renewal, the first certificate has expired.
    let renewed_twice = || cluster.daemons().all(|daemon| renewal_count(daemon) >= 2);
    wait_until("two renewals of each certificate", 2 * TIMEOUT, renewed_twice).await?;
    load.stop_and_expect_success().await;

    for daemon in cluster.gateways.iter().chain(cluster.agents.values()) {
        let log = daemon.log();
        // On a busy machine, an agent may be silent for too long. This has nothing to do with certificates.
        let lost_link = log
            .lines()
            .find(|line| line.contains("link lost") && !line.contains("no message from the peer"));
        assert_eq!(lost_link, None, "{} should keep its links", daemon.name);
    }
    // An agent can restart with its stored certificate, although its join token has been used.
    cluster.kill_agent("b")?;
    cluster.start_agent("b")?;
    let client = cluster.client(0);
    client.post_until(200, "/pair", "{\"id\": 0}", TIMEOUT).await?;

    // A replaced member joins with a token. As soon as it can vote, the control plane tolerates the failure of another
    // member.
    cluster.replace_member(3)?;
    eventually("the new member can vote", TIMEOUT, || async {
        let log = cluster.members[&3].log();
        (log.contains("joined the cluster") && log.contains("in sync; this member may vote")).then_some(())
    })
    .await?;
    cluster.kill_member(1)?;
    eventually("the control plane accepts changes again", TIMEOUT, || async {
        let created = cluster.run_mosectl(&["token", "create", "--role", "viewer", "--name", "vera"]);
        created.ok().map(drop)
    })
    .await?;

    let tokens = cluster.run_mosectl(&["token", "list", "--output", "json"])?;
    let tokens: Vec<serde_json::Value> = serde_json::from_str(&tokens)?;
    assert_eq!(
        tokens.len(),
        5,
        "expected the tokens of two agents, a gateway, a member and a viewer"
    );
    assert!(
        tokens
            .iter()
            .all(|token| (token["state"] == "open") == (token["role"] == "viewer")),
        "{tokens:#?}"
    );
    cluster.clean_up();
    Ok(())
}

/// Sends `request` to a TCP port. Returns the beginning of the response, or an empty vector if the connection is closed
/// or there is no response within 5 s.
async fn send_and_read(address: SocketAddr, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request).await?;
    let mut response = vec![0; 4096];
    match timeout(Duration::from_secs(5), stream.read(&mut response)).await {
        Ok(Ok(length)) => response.truncate(length),
        Ok(Err(_)) | Err(_) => response.clear(),
    }
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_http_port_responds_without_a_certificate() -> anyhow::Result<()> {
    /// First byte of a TLS alert, which reports an error.
    const TLS_ALERT: u8 = 0x15;
    const HTTP: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let cluster = Cluster::start(Options::default()).await?;
    cluster.deploy(&pair_on_two_nodes())?;
    let ca_pem = std::fs::read_to_string(cluster.dir().join("ca/ca.pem"))?;
    let fingerprint = Fingerprint::of_pem(&ca_pem)?;
    // A client that trusts the cluster's CA, but has a certificate of another CA.
    let foreign = ClusterCa::create()?.issue(Role::Gateway, "eve")?;
    let foreign = Identity::from_pem(&ca_pem, foreign.cert_pem(), foreign.key_pem())?;
    let (mut tcp_ports, mut udp_ports) = (0, 0);
    for daemon in cluster.daemons() {
        let pids = std::iter::once(daemon.pid()).chain(descendants(daemon.pid()));
        for pid in pids {
            // A worker may have exited in the meantime.
            for port in open_ports(pid).unwrap_or_default() {
                let name = format!("{}: {port:?}", daemon.name);
                match port {
                    Port::Tcp(address) if daemon.name.starts_with("gateway-") && pid == daemon.pid() => {
                        let response = send_and_read(address, HTTP).await?;
                        assert!(
                            response.starts_with(b"HTTP/1.1 200"),
                            "{name} should respond on its public port"
                        );
                    }
                    Port::Tcp(address) => {
                        tcp_ports += 1;
                        for request in [HTTP, HTTP2, b"\n\n"] {
                            let response = send_and_read(address, request).await?;
                            assert!(
                                response.first().is_none_or(|&first| first == TLS_ALERT),
                                "{name} should respond only with a TLS alert: {response:?}"
                            );
                        }
                        let channel = joining_channel(
                            &address.to_string(),
                            fingerprint,
                            mosec_tls::ServerDates::Checked,
                        )?;
                        let response = ControlPlaneClient::new(channel).status(StatusRequest {}).await;
                        let status = response.err().map(|status| status.code());
                        if daemon.name.starts_with("control-") {
                            assert_eq!(status, Some(Code::Unauthenticated), "{name}");
                        } else {
                            assert!(status.is_some(), "{name} should reject calls");
                        }
                    }
                    Port::Udp(address) => {
                        udp_ports += 1;
                        let connector = QuicConnector::new(&foreign, LinkSettings::default())?;
                        let connection = connector.connect(&address.to_string(), None).await;
                        assert!(
                            connection.is_err(),
                            "{name} should reject a certificate of another CA"
                        );
                    }
                }
            }
        }
    }
    eprintln!("probed {tcp_ports} TCP ports and {udp_ports} UDP ports");
    assert_eq!(
        tcp_ports,
        3 + 2,
        "each member and each agent should have a TCP port"
    );
    assert!(udp_ports >= 2, "each agent should have a UDP port");
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn permission_error_contains_the_rejected_command() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal().with_gateways(0)).await?;
    // The certificate of an agent allows none of these commands.
    let identity = format!("--identity={}", cluster.dir().join("a").display());
    for (command, arguments) in [
        ("status", ""),
        ("describe", "p"),
        ("describe", "node a"),
        ("node list", ""),
        ("node drain", "a"),
        ("node uncordon", "a"),
        ("node remove", "a"),
        ("rollout status", "p"),
        ("rollout history", "p"),
        ("rollout promote", "p"),
        ("rollout abort", "p"),
        ("history", "p"),
        ("rollback", "p"),
        ("scale", "p s=1"),
        ("rollout set-weight", "p 10%"),
        ("logs", "p"),
        ("delete", "p"),
        ("audit", ""),
        ("token create", "--role viewer"),
        ("token list", ""),
        ("token revoke", "0123456789abcdef"),
        ("cluster status", ""),
        ("cluster add", "2=127.0.0.1:1"),
        ("cluster remove", "2"),
    ] {
        let args = command.split(' ').chain(arguments.split_whitespace());
        let args: Vec<_> = args.chain([identity.as_str()]).collect();
        let output = cluster.mosectl(&args)?;
        let text = String::from_utf8_lossy(&output.stderr);
        assert_contains(&text, &["agent/a may not run ", &format!("`mosectl {command}`")]);
    }
    cluster.clean_up();
    Ok(())
}
