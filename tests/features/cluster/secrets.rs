//! Tests that only the workers of a stage get its secrets, and that a new value arrives with a rollout.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use mosec_api::{ClientConfig, ControlClient};
use mosec_tests::{
    Client, Cluster, Load, Options, Port, TIMEOUT, assert_contains, descendants, eventually, open_ports,
    service_manifest, wait_until,
};
use mosec_tls::Identity;
use mosec_types::{Revision, StageIndex, StageKey};
use serde_json::Value;

/// No file of the repository may contain the values, because the cluster stores the code of the test services.
const TOKEN: &str = "made-up-token-4f9a1c";
const NEW_TOKEN: &str = "made-up-token-77be02";
const KEY_LINES: [&str; 2] = ["made-up-first-line-c81d", "made-up-second-line-05e3"];
/// A value in `env` that is no secret. It shows that the search works.
const PLAIN: &str = "made-up-plain-value-9b27";

/// The content of files and responses, by their description.
type Places = BTreeMap<String, Vec<u8>>;

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_only_found_in_the_workers_of_its_stage() -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let options = Options {
        gateways: 2,
        agent_env: vec![
            ("MOSEC_ADMIN", "127.0.0.1:0"),
            ("MOSEC_LOG_LEVEL", "debug"),
            ("MOSEC_ISOLATION", "auto"),
            ("HOME", home.path().display().to_string().leak()),
        ],
        gateway_env: vec![("MOSEC_LOG_LEVEL", "debug")],
        member_env: vec![
            ("MOSEC_ADMIN", "127.0.0.1:0"),
            ("MOSEC_LOG_LEVEL", "info,mosec=debug"),
        ],
        ..Options::default()
    };
    let mut cluster = Cluster::start(options).await?;
    let mut places = Places::new();
    set_secrets(&cluster)?;
    cluster.deploy(&manifest("SecretUser", ""))?;
    let reply = cluster.client(0).post("/user", "{}").await?.json()?;
    assert_eq!(
        (reversed(&reply["token"]), reversed(&reply["file"])),
        (TOKEN.into(), KEY_LINES.join("\n"))
    );
    let failure = cluster.client(1).post("/user", r#"{"fail": true}"#).await?;
    failure.assert_is(500, "internal error: the hub rejects ***");
    let revision = Revision(cluster.newest_revision("user")?);
    let failing = cluster.write_manifest(&manifest("FailingStart", ""))?;
    let failed = cluster.mosectl(&["deploy", &failing])?;
    assert_contains(
        &String::from_utf8_lossy(&failed.stderr),
        &["cannot log in with ***"],
    );
    places.insert("deploy".into(), [failed.stdout, failed.stderr].concat());

    add_responses(&cluster, revision, &mut places).await?;
    add_files(cluster.dir(), &mut places)?;
    add_files(home.path(), &mut places)?;
    for pid in cluster.daemons().flat_map(|daemon| descendants(daemon.pid())) {
        places.insert(
            format!("arguments of {pid}"),
            fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default(),
        );
    }
    for value in [TOKEN, KEY_LINES[0], KEY_LINES[1]] {
        assert_eq!(find(&places, value), [""; 0], "{value}");
    }
    let found = find(&places, PLAIN).join("\n");
    let with_plain = [
        "/data-1/",
        "/data-2/",
        "/data-3/",
        "/state-b/",
        "/state-gateway-0/",
        "/state-gateway-1/",
    ];
    assert_contains(&found, &with_plain);
    assert_contains(&found, &["/backup", "status call of viewer"]);
    // The worker has written the values wherever it could.
    let text = |place: &str| String::from_utf8_lossy(&places[place]).into_owned();
    assert_contains(
        &text("logs user"),
        &["token: *** b'", "file: *** b'***'", "log: '***'"],
    );
    assert_contains(
        &text("describe pipeline user"),
        &["KEY_FILE=secret_file:key TOKEN=secret:hub"],
    );

    cluster.kill_members()?;
    cluster.restart_agent("a").await?;
    let restarted = cluster
        .client(0)
        .post_until(200, "/user", "{}", TIMEOUT)
        .await?
        .json()?;
    assert_eq!(
        (&restarted["token"], &restarted["file"]),
        (&reply["token"], &reply["file"])
    );
    assert!(
        !path_in(&reply).exists(),
        "the agent should remove the files of its crashed predecessor"
    );

    // A copy of the data directory is useless without the identity directory.
    cluster.kill_agent("a")?;
    fs::remove_file(cluster.path("a/saved-secrets-key"))?;
    cluster.start_agent("a")?;
    let waits = || cluster.agents["a"].log().contains("worker waits for its secrets");
    wait_until("the replica waits", TIMEOUT, waits).await?;
    cluster.start_members()?;
    let last = cluster
        .client(0)
        .post_until(200, "/user", "{}", TIMEOUT)
        .await?
        .json()?;
    cluster.run_mosectl(&["delete", "user"])?;
    let saved = cluster.path("state-a/secrets");
    let is_clean = || fs::read_dir(&saved).is_ok_and(|files| files.count() == 0) && !path_in(&last).exists();
    wait_until("the agent removes all values", TIMEOUT, is_clean).await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_value_arrives_only_with_a_rollout() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    set_secrets(&cluster)?;
    cluster.deploy(&manifest("SecretUser", "timeout: 60s\n"))?;
    let client = cluster.client(0);
    let first = client.post("/user", "{}").await?.json()?;

    set_secret(&cluster, "hub", NEW_TOKEN, &[])?;
    cluster.kill_worker("user", "only")?;
    let restarted = client.post_until(200, "/user", "{}", TIMEOUT).await?.json()?;
    assert_ne!(restarted["path"], first["path"]);
    assert_eq!(reversed(&restarted["token"]), TOKEN);
    assert!(!path_in(&first).exists());

    let load = Load {
        concurrency: 4,
        check_response: |reply| match reversed(&reply["token"]).as_str() {
            TOKEN | NEW_TOKEN => Ok(()),
            other => Err(format!("unexpected token {other:?}")),
        },
        ..Load::new(client.clone(), "/user")
    }
    .start();
    load.wait_for_requests(20, TIMEOUT).await?;
    set_secret(&cluster, "hub", NEW_TOKEN, &["--rollout"])?;
    wait_until("the old worker ends", TIMEOUT, || !path_in(&restarted).exists()).await?;
    load.wait_for_requests(20, TIMEOUT).await?;
    load.stop_and_expect_success().await;
    assert_eq!(
        reversed(&client.post("/user", "{}").await?.json()?["token"]),
        NEW_TOKEN
    );
    // This lets the agent remove the files of the last worker.
    cluster.run_mosectl(&["delete", "user"])?;
    cluster
        .wait_for_status("the workers end", TIMEOUT, |status| status.has_no_workers())
        .await?;
    cluster.clean_up();
    Ok(())
}

#[test]
fn the_search_finds_each_encoding() {
    let hex: String = TOKEN.bytes().map(|byte| format!("{byte:02X}")).collect();
    let base64 = ["", "a", "ab"].map(|before| STANDARD_NO_PAD.encode(format!("{before}{TOKEN}z")));
    let numbers = format!("{:?}", TOKEN.as_bytes());
    let others = [
        TOKEN.into(),
        hex.to_lowercase(),
        hex,
        numbers.replace(' ', ""),
        numbers,
    ];
    for text in base64.into_iter().chain(others) {
        let places = [("here".into(), format!("<{text}>").into())].into();
        assert_eq!(
            (find(&places, TOKEN), find(&places, NEW_TOKEN)),
            (vec!["here"], vec![]),
            "{text}"
        );
    }
}

fn manifest(class: &str, settings: &str) -> String {
    let env = format!("{{TOKEN: {{secret: hub}}, KEY_FILE: {{secret_file: key}}, PLAIN: {PLAIN}}}");
    let stage =
        format!("{{name: only, worker: 'secret_user:{class}', node_selector: {{zone: a}}, env: {env}}}");
    service_manifest("user", &format!("{settings}stages: [{stage}]\n"))
}

fn set_secrets(cluster: &Cluster) -> anyhow::Result<()> {
    set_secret(cluster, "hub", TOKEN, &[])?;
    set_secret(cluster, "key", &KEY_LINES.join("\n"), &[])
}

fn set_secret(cluster: &Cluster, name: &str, value: &str, flags: &[&str]) -> anyhow::Result<()> {
    // The file is outside of the directory that the test searches.
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, value)?;
    let from = format!("--from-file={}", file.path().display());
    let output = cluster.mosectl(&[&["secret", "set", name, &from], flags].concat())?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    anyhow::ensure!(output.status.success() && !text.contains("made-up"), "{text}");
    Ok(())
}

fn reversed(text: &Value) -> String {
    text.as_str().unwrap_or_default().chars().rev().collect()
}

fn path_in(reply: &Value) -> PathBuf {
    reply["path"]
        .as_str()
        .expect("the worker should return a path")
        .into()
}

/// Adds the responses of all APIs and metrics endpoints, and writes a backup into the cluster's directory.
async fn add_responses(cluster: &Cluster, revision: Revision, places: &mut Places) -> anyhow::Result<()> {
    cluster.issue_certificate_to("viewer", "viewer", "viewer")?;
    cluster.run_mosectl(&["backup", &cluster.path("backup")])?;
    let viewer = format!("--identity={}", cluster.path("viewer"));
    for command in [
        "status",
        "describe pipeline user",
        "history user",
        "logs user",
        "audit",
        "secret list",
    ] {
        let words = Vec::from_iter(command.split(' '));
        places.insert(command.into(), cluster.run_mosectl(&words)?.into());
        let output = cluster.mosectl(&[&words[..], &[&viewer, "--output=json"]].concat())?;
        places.insert(
            format!("{command} of viewer"),
            [output.stdout, output.stderr].concat(),
        );
    }
    let (pipeline, stage) = ("user".parse()?, StageIndex(0));
    for id in 1..=3 {
        let address = cluster.member_address(id);
        for name in ["viewer", "operator-tests", "b", "gateway-0"] {
            let identity = Identity::load(Path::new(&cluster.path(name)))?;
            let client = ControlClient::new(ClientConfig::new(vec![address.clone()], Some(identity)))?;
            let values = client.get_secrets(StageKey { revision, stage }).await;
            assert!(values.is_err(), "{name} got the values from member {id}");
            for (call, response) in [
                ("values", format!("{values:?}")),
                ("status", format!("{:?}", client.status().await)),
                ("history", format!("{:?}", client.history(&pipeline).await)),
                ("audit", format!("{:?}", client.audit(None).await)),
                ("secrets", format!("{:?}", client.secrets().await)),
            ] {
                places.insert(format!("{call} call of {name} at {id}"), response.into());
            }
        }
    }
    let has_label = eventually("the agent has the metric of the worker", TIMEOUT, || async {
        let page = metrics_of(cluster.agents["a"].pid()).await.ok()?;
        page.contains(r#"token="***""#).then_some(())
    });
    has_label.await?;
    for daemon in cluster.daemons() {
        places.insert(
            format!("metrics of {}", daemon.name),
            metrics_of(daemon.pid()).await?.into(),
        );
    }
    Ok(())
}

/// Returns the metrics of a daemon. Its other ports use TLS.
async fn metrics_of(pid: u32) -> anyhow::Result<String> {
    let ports = open_ports(pid)?;
    for port in &ports {
        if let Port::Tcp(address) = *port
            && !ports.contains(&Port::Udp(address))
            && let Ok(response) = Client::new(&address.to_string()).get("/metrics").await
        {
            return Ok(response.text());
        }
    }
    anyhow::bail!("process {pid} has no metrics")
}

fn add_files(dir: &Path, places: &mut Places) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            add_files(&path, places)?;
        } else if let Ok(content) = fs::read(&path) {
            // The daemons still run, so a temporary file may be gone.
            places.insert(path.display().to_string(), content);
        }
    }
    Ok(())
}

/// Returns the places with a value: as it is, as Base64 at any position, as hexadecimal digits, or as a list of bytes.
fn find<'a>(places: &'a Places, value: &str) -> Vec<&'a str> {
    let hex: String = value.bytes().map(|byte| format!("{byte:02x}")).collect();
    let numbers = format!("{:?}", value.as_bytes()).replace(['[', ']'], "");
    let mut forms = vec![
        value.to_owned(),
        hex.to_uppercase(),
        hex,
        numbers.replace(' ', ""),
        numbers,
    ];
    for skipped in 0..3 {
        let rest = &value.as_bytes()[skipped..];
        forms.push(STANDARD_NO_PAD.encode(&rest[..rest.len() / 3 * 3]));
    }
    let has_value = |content: &[u8]| {
        // Invalid bytes do not change the ASCII characters beside them.
        let text = String::from_utf8_lossy(content);
        forms.iter().any(|form| text.contains(form))
    };
    let found = places.iter().filter(|(_, content)| has_value(content));
    found.map(|(place, _)| place.as_str()).collect()
}
