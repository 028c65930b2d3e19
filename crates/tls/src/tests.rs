use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use mosec_types::{RotationStep, Trust};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, ServerConnection};

use super::*;

const ALPN: &[u8] = b"test/1";

/// Runs a handshake in memory and returns the client's identity as seen by the server.
fn handshake(client: &Identity, server: &Identity, allowed: &[Role]) -> Result<PeerIdentity, rustls::Error> {
    let config = Arc::new(client_config(client, ALPN).unwrap());
    let certificate = client_certificate(config, server, allowed)?;
    Ok(PeerIdentity::from_certificate(&certificate).unwrap())
}

/// Runs a handshake in memory and returns the certificate that the client has presented.
fn client_certificate(
    client: Arc<ClientConfig>,
    server: &Identity,
    allowed: &[Role],
) -> Result<CertificateDer<'static>, rustls::Error> {
    let server_config = server_config(server, allowed, ALPN).unwrap();
    let mut server = ServerConnection::new(Arc::new(server_config)).unwrap();
    let mut client = ClientConnection::new(client, Role::Agent.server_name()).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        assert!(
            !wire.is_empty(),
            "the client must send data until the handshake is complete"
        );
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets()?;
        wire.clear();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    assert_eq!(client.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    let suite = client.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Ok(server.peer_certificates().unwrap()[0].clone())
}

#[test]
fn certificates_of_the_same_ca_are_accepted() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    for role in [Role::Gateway, Role::Agent] {
        let client = ca.issue(role, "edge_7").unwrap();
        let seen = handshake(&client, &agent, &[Role::Gateway, Role::Agent]).unwrap();
        assert_eq!(&seen, client.peer());
        assert_eq!(seen.to_string(), format!("{role}/edge_7"));
    }
}

#[test]
fn certificates_of_another_ca_are_rejected_by_both_sides() {
    let (ca, other_ca) = (ClusterCa::create().unwrap(), ClusterCa::create().unwrap());
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    let foreign = other_ca.issue(Role::Gateway, "edge").unwrap();
    handshake(&foreign, &agent, &Role::ALL).unwrap_err();
    // This client accepts the server's certificate, so the server must reject the client's.
    let accepts_server = Identity::from_pem(ca.ca_pem(), foreign.cert_pem(), foreign.key_pem()).unwrap();
    handshake(&accepts_server, &agent, &Role::ALL).unwrap_err();
}

#[test]
fn roles_are_checked_on_both_sides() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    let operator = ca.issue(Role::Admin, "alice").unwrap();
    let error = handshake(&operator, &agent, &[Role::Gateway, Role::Agent]).unwrap_err();
    let expected =
        rustls::Error::InvalidCertificate(rustls::CertificateError::ApplicationVerificationFailure);
    assert_eq!(error, expected);
    // The client expects an agent but connects to a gateway.
    let gateway = ca.issue(Role::Gateway, "edge").unwrap();
    handshake(&agent, &gateway, &Role::ALL).unwrap_err();
}

#[test]
fn cas_and_identities_can_be_saved_and_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create().unwrap();
    ca.save(dir.path()).unwrap();
    let loaded = ClusterCa::load(dir.path()).unwrap();
    let old = ca.issue(Role::Agent, "node-1").unwrap();
    let new = loaded.issue(Role::Gateway, "edge").unwrap();
    handshake(&new, &old, &[Role::Gateway]).unwrap();

    let agent_dir = dir.path().join("agent");
    old.save(&agent_dir).unwrap();
    assert_eq!(Identity::load_as(&agent_dir, Role::Agent).unwrap(), old);
    let error = Identity::load_as(&agent_dir, Role::Gateway)
        .unwrap_err()
        .to_string();
    assert!(error.ends_with("has the role agent, expected gateway"), "{error}");
    for key in [dir.path().join("ca-key.pem"), agent_dir.join("key.pem")] {
        assert_eq!(
            std::fs::metadata(key).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}

#[test]
fn a_saved_ca_is_not_overwritten_by_another_one() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create().unwrap();
    ca.save(dir.path()).unwrap();
    ca.save(dir.path()).unwrap();
    ClusterCa::create().unwrap().save(dir.path()).unwrap_err();
    assert_eq!(ClusterCa::load(dir.path()).unwrap().key_pem(), ca.key_pem());
}

#[test]
fn invalid_names_certificates_and_keys_are_rejected() {
    let ca = ClusterCa::create().unwrap();
    assert!(matches!(
        ca.issue(Role::Agent, "Not A Name"),
        Err(TlsError::Name(_))
    ));
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    // The CA certificate does not identify an owner.
    assert!(Identity::from_pem(ca.ca_pem(), ca.ca_pem(), agent.key_pem()).is_err());
    assert!(Identity::from_pem("", agent.cert_pem(), agent.key_pem()).is_err());
    assert!(Identity::from_pem(ca.ca_pem(), agent.cert_pem(), "nonsense").is_err());
    let other = ClusterCa::create().unwrap();
    assert!(ClusterCa::from_pem(ca.ca_pem(), &other.key_pem()).is_err());
    assert!(ClusterCa::load(std::path::Path::new("/nonexistent")).is_err());
}

#[test]
fn secrets_are_not_printed() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    for text in [format!("{ca:?}"), format!("{agent:?}")] {
        assert!(!text.contains("PRIVATE"), "{text}");
    }
}

#[test]
fn the_old_role_name_operator_means_admin() {
    assert_eq!("operator".parse(), Ok(Role::Admin));
    for role in Role::ALL {
        assert_eq!(role.name().parse(), Ok(role));
    }
    let error = "king".parse::<Role>().unwrap_err().to_string();
    assert!(
        error.starts_with("unknown role \"king\": expected gateway, "),
        "{error}"
    );
}

#[test]
fn a_signing_request_gets_a_certificate_for_its_key() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    let key = PendingKey::generate().unwrap();
    let request = SigningRequest::from_der(&key.request().unwrap()).unwrap();
    let hash = request.key_hash();
    let again = PendingKey::from_pem(&key.pem()).unwrap().request().unwrap();
    assert_eq!(SigningRequest::from_der(&again).unwrap().key_hash(), hash);
    let peer = ca.issue(Role::Gateway, "edge").unwrap().peer().clone();
    let validity = Validity::issued_at(std::time::SystemTime::now(), std::time::Duration::from_secs(60));
    let certificate = ca
        .sign(
            &request,
            &Claims::new(peer.clone(), std::time::SystemTime::now()),
            validity,
        )
        .unwrap();
    let gateway = key.into_identity(ca.ca_pem(), &certificate).unwrap();
    assert_eq!(handshake(&gateway, &agent, &[Role::Gateway]).unwrap(), peer);
    assert_eq!(gateway.validity().lifetime(), std::time::Duration::from_secs(66));

    // Certificates for another key and modified requests are rejected.
    let other = PendingKey::generate().unwrap();
    let mut broken = other.request().unwrap();
    assert!(other.into_identity(ca.ca_pem(), &certificate).is_err());
    let last = broken.len() - 1;
    broken[last] ^= 1;
    assert!(SigningRequest::from_der(&broken).is_err() && SigningRequest::from_der(b"x").is_err());
}

#[test]
fn an_interrupted_save_leaves_the_old_or_the_new_identity() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create().unwrap();
    let issue = || ca.issue(Role::Agent, "node-1").unwrap();
    let (old, new) = (issue(), issue());
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    assert!(!Identity::exists_in(dir.path()));
    old.save(dir.path()).unwrap();
    assert!(Identity::exists_in(dir.path()));
    write("cert-next.pem", new.cert_pem());
    assert_eq!(Identity::load(dir.path()).unwrap(), old);
    write("key.pem", new.key_pem());
    assert_eq!(Identity::load(dir.path()).unwrap(), new);
    assert!(
        !dir.path().join("cert-next.pem").exists(),
        "loading must complete the interrupted save"
    );
    assert_eq!(Identity::load(dir.path()).unwrap(), new);
}

#[test]
fn new_connections_use_the_current_certificate() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    let live = LiveIdentity::from(ca.issue(Role::Gateway, "edge").unwrap());
    let config = Arc::new(client_config(&live, ALPN).unwrap());
    let presented_certificate = || client_certificate(config.clone(), &agent, &[Role::Gateway]).unwrap();
    let first = presented_certificate();
    let next = ca.issue(Role::Gateway, "edge").unwrap();
    live.replace(next).unwrap();
    assert_ne!(presented_certificate(), first);
    // Identities of another owner or another CA are rejected.
    live.replace(ca.issue(Role::Gateway, "other").unwrap())
        .unwrap_err();
    let other_ca = ClusterCa::create().unwrap();
    live.replace(other_ca.issue(Role::Gateway, "edge").unwrap())
        .unwrap_err();
}

fn trust(authorities: &[&ClusterCa], step: RotationStep) -> Arc<Trust> {
    Arc::new(Trust {
        authorities: authorities.iter().map(|ca| ca.ca_pem().to_owned()).collect(),
        step,
        ..Trust::default()
    })
}

#[test]
fn a_certificate_keeps_its_scope_and_lineage() {
    let ca = ClusterCa::create().unwrap();
    let claims = Claims {
        peer: "deployer/ci".parse().unwrap(),
        scope: Some("chat,team-a-*".parse().unwrap()),
        lineage: Lineage {
            created_unix_ms: 17,
            renewals: 3,
        },
    };
    let identity = ca.issue_with_claims(&claims, ca.validity()).unwrap();
    assert_eq!(identity.certificate().claims, claims);
    assert_eq!(identity.certificate().issuer, Some(ca.fingerprint()));
    // Earlier releases read the owner in this way.
    assert!(claims.to_string().parse::<PeerIdentity>().is_err());
}

#[test]
fn a_revoked_server_is_rejected_by_an_existing_configuration() {
    let ca = ClusterCa::create().unwrap();
    let agent = ca.issue(Role::Agent, "node-1").unwrap();
    let gateway = LiveIdentity::from(ca.issue(Role::Gateway, "edge").unwrap());
    let config = Arc::new(client_config(&gateway, ALPN).unwrap());
    let created = agent.certificate().claims.lineage.created_unix_ms;
    for (until, is_accepted) in [(created - 1, true), (created, false)] {
        gateway.set_trust(&Arc::new(Trust {
            revoked: [("agent/node-1".into(), until)].into(),
            ..Trust::default()
        }));
        let result = client_certificate(config.clone(), &agent, &[Role::Gateway]);
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

#[test]
fn an_identity_follows_only_authorities_that_continue_its_own() {
    let [old, new, other] = [(); 3].map(|()| ClusterCa::create().unwrap());
    let live = LiveIdentity::from(old.issue(Role::Agent, "a").unwrap());
    let former = live.current().certificate().clone();
    let trusted = || live.current().authorities().fingerprints().to_vec();
    for foreign in [&[&other][..], &[&other, &old]] {
        live.set_trust(&trust(foreign, RotationStep::Renew));
        assert_eq!((trusted(), live.rotation()), (vec![old.fingerprint()], None));
    }
    live.set_trust(&trust(&[&old, &new], RotationStep::Trust));
    assert_eq!(trusted(), [old.fingerprint(), new.fingerprint()]);
    assert!(!live.needs_new_authority());
    live.set_trust(&trust(&[&old, &new], RotationStep::Renew));
    assert!(live.needs_new_authority());
    let renewed = new.issue(Role::Agent, "a").unwrap();
    let renewed = Identity::from_pem(live.current().ca_pem(), renewed.cert_pem(), renewed.key_pem());
    live.replace(renewed.unwrap()).unwrap();
    assert!(!live.needs_new_authority() && live.check(&former).is_ok());
    // The second one is an earlier state, as a member sees it while it reads its log again.
    for authorities in [&[&new][..], &[&old, &new]] {
        live.set_trust(&trust(authorities, RotationStep::Trust));
        assert_eq!(
            live.check(&former),
            Err(Distrust::FormerAuthority(former.peer().clone()))
        );
    }
}

#[test]
fn a_renewal_asks_for_the_same_key_until_it_is_saved() {
    let (ca, dir) = (ClusterCa::create().unwrap(), tempfile::tempdir().unwrap());
    let identity = ca.issue(Role::Agent, "a").unwrap();
    let next_key = || PendingKey::for_renewal(dir.path(), &identity).unwrap().pem();
    let first = next_key();
    assert_eq!(next_key(), first);
    identity.save(dir.path()).unwrap();
    assert_ne!(next_key(), first);
}

#[test]
fn an_interrupted_promotion_leaves_a_usable_authority() {
    let [old, new] = [(); 2].map(|()| ClusterCa::create().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let loaded = || ClusterCa::load(dir.path()).unwrap().fingerprint();
    old.save(dir.path()).unwrap();
    new.save_as_next(dir.path()).unwrap();
    assert_eq!(loaded(), old.fingerprint());
    std::fs::write(dir.path().join("ca-key.pem"), new.key_pem()).unwrap();
    assert_eq!(loaded(), new.fingerprint());
    new.promote(dir.path()).unwrap();
    assert_eq!(loaded(), new.fingerprint());
    assert!(!ClusterCa::next_dir(dir.path()).exists());
}
