//! Tests that two processes cannot use the same port or data directory.

use std::net::{TcpListener, UdpSocket};

use mosec_tests::{Cluster, Daemon, Options, TIMEOUT, assert_contains, binary, python};

async fn start_cluster() -> anyhow::Result<Cluster> {
    Cluster::start(Options::minimal().with_gateways(0).with_tokens("1h")).await
}

/// Runs a process that must exit with an error. Returns its log.
async fn run_failing(
    cluster: &Cluster,
    name: &str,
    program: &str,
    args: &[String],
) -> anyhow::Result<String> {
    let mut daemon = Daemon::start(name, cluster.dir(), &binary(program), args)?;
    let code = daemon.wait_for_exit(TIMEOUT).await?;
    anyhow::ensure!(
        code == Some(1),
        "the process exited with {code:?}: {}",
        daemon.log()
    );
    Ok(daemon.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn join_token_stays_valid_if_the_port_is_in_use() -> anyhow::Result<()> {
    let cluster = start_cluster().await?;
    let [control_plane, _] = cluster.connection_flags(1);
    // These sockets occupy their ports until the end of the test.
    let udp = UdpSocket::bind("127.0.0.1:0")?;
    let tcp = TcpListener::bind("127.0.0.1:0")?;
    let (udp_port, tcp_port) = (udp.local_addr()?.port(), tcp.local_addr()?.port());
    let python = format!("--python={}", python().display());
    for (name, role, program, conflicting_args, free_args, expected) in [
        (
            "new-agent",
            "agent",
            "mosec-node-agent",
            vec![format!("--listen=127.0.0.1:{udp_port}"), python.clone()],
            vec!["--listen=127.0.0.1:0".to_owned(), python.clone()],
            format!("cannot open a UDP socket on 127.0.0.1:{udp_port}"),
        ),
        (
            "agent-with-admin-port",
            "agent",
            "mosec-node-agent",
            vec![
                "--listen=127.0.0.1:0".to_owned(),
                python.clone(),
                format!("--admin=127.0.0.1:{tcp_port}"),
            ],
            vec!["--listen=127.0.0.1:0".to_owned(), python],
            format!("cannot listen on 127.0.0.1:{tcp_port}"),
        ),
        (
            "new-gateway",
            "gateway",
            "mosec-gateway",
            vec!["--address=127.0.0.1".to_owned(), format!("--port={tcp_port}")],
            vec!["--address=127.0.0.1".to_owned(), "--port=0".to_owned()],
            format!("cannot listen on 127.0.0.1:{tcp_port}"),
        ),
        (
            "new-member",
            "control-plane",
            "mosec-control-plane",
            vec![format!("--listen=127.0.0.1:{tcp_port}")],
            vec!["--listen=127.0.0.1:0".to_owned()],
            format!("cannot listen on 127.0.0.1:{tcp_port}"),
        ),
    ] {
        // This token can be used only once.
        let token = cluster.run_mosectl(&["token", "create", "--role", role])?;
        let address = control_plane.trim_start_matches("--control-plane=");
        let mut common_args = match role {
            "control-plane" => vec![
                "--cluster-id=test".to_owned(),
                "--member-id=2".into(),
                format!("--seeds={address}"),
                format!("--data-dir={}", cluster.path("data-2")),
            ],
            _ => vec![control_plane.clone()],
        };
        common_args.extend([
            format!("--identity={}", cluster.path(name)),
            format!("--join-token={}", token.trim()),
            format!("--name={name}"),
        ]);
        let args = [common_args.clone(), conflicting_args].concat();
        let log = run_failing(&cluster, name, program, &args).await?;
        assert_contains(&log, &[&expected, "Address already in use"]);
        let args = [common_args, free_args].concat();
        let daemon = Daemon::start(name, cluster.dir(), &binary(program), &args)?;
        let joined = daemon.wait_for_log("joined the cluster", "identity").await?;
        assert_eq!(joined, format!("{role}/{name}"));
    }
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn second_process_with_the_same_data_directory_exits() -> anyhow::Result<()> {
    let cluster = start_cluster().await?;
    let [control_plane, _] = cluster.connection_flags(1);
    let agent = [
        control_plane,
        "--listen=127.0.0.1:0".into(),
        format!("--identity={}", cluster.path("a")),
        format!("--data-dir={}", cluster.path("state-a")),
    ];
    let log = run_failing(&cluster, "second-agent", "mosec-node-agent", &agent).await?;
    let expected = format!(
        "the data directory {} is in use by another node agent",
        cluster.path("state-a")
    );
    assert!(log.contains(&expected), "{log}");

    let member = [
        "--cluster-id=test".into(),
        "--listen=127.0.0.1:0".into(),
        format!("--identity={}", cluster.path("control-1")),
        format!("--data-dir={}", cluster.path("data-1")),
    ];
    let log = run_failing(&cluster, "second-member", "mosec-control-plane", &member).await?;
    let expected = format!(
        "the data directory {} is in use by another member",
        cluster.path("data-1")
    );
    assert!(log.contains(&expected), "{log}");
    cluster.clean_up();
    Ok(())
}
