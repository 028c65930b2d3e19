//! Tests that `mosectl` returns only when the gateways have its change.

use std::time::Duration;

use mosec_tests::{
    Client, Cluster, Daemon, Options, TIMEOUT, assert_contains, binary, service_manifest, unused_address,
};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};

const STAGES: &str = "stages: [{name: first, worker: \"pair:First\"}]\n";

/// Forwards connections to `member`, and delays all that it sends.
async fn relay(listener: TcpListener, member: String) -> std::io::Result<()> {
    loop {
        let (mut from_gateway, mut to_gateway) = listener.accept().await?.0.into_split();
        let (mut from_member, mut to_member) = TcpStream::connect(&member).await?.into_split();
        tokio::spawn(async move { copy(&mut from_gateway, &mut to_member).await });
        tokio::spawn(async move {
            let mut data = vec![0; 65_536];
            while let Ok(bytes @ 1..) = from_member.read(&mut data).await {
                tokio::time::sleep(Duration::from_millis(400)).await;
                let _ = to_gateway.write_all(&data[..bytes]).await;
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_wait_for_a_slow_gateway_and_name_a_stopped_one() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    let (listener, address) = (TcpListener::bind("127.0.0.1:0").await?, unused_address());
    let (ip, port) = address.split_once(':').unwrap();
    let args = [
        format!("--address={ip}"),
        format!("--port={port}"),
        format!("--control-plane={}", listener.local_addr()?),
        format!("--identity={}", cluster.path("far")),
    ];
    tokio::spawn(relay(listener, cluster.member_address(1)));
    cluster.issue_certificate_to("gateway", "far", "far")?;
    let gateway = Daemon::start("far", cluster.dir(), &binary("mosec-gateway"), &args)?;
    cluster
        .wait_for_status("both gateways report", TIMEOUT, |it| it.gateways().len() == 2)
        .await?;

    let client = Client::new(&address);
    cluster.deploy(&service_manifest("p", STAGES))?;
    assert_eq!(client.post("/p", r#"{"id": 1}"#).await?.status, 200);
    cluster.run("delete p")?;
    assert_eq!(client.post("/p", r#"{"id": 1}"#).await?.status, 404);

    gateway.signal(Signal::STOP)?;
    let output = cluster.mosectl(&["deploy", &cluster.write_manifest(&service_manifest("q", STAGES))?])?;
    assert!(output.status.success(), "{output:?}");
    let warning = "warning: gateway far has not confirmed this change: it is unreachable";
    assert_contains(&String::from_utf8(output.stderr)?, &[warning]);
    cluster.clean_up();
    Ok(())
}
