//! Tests of renewals, revocations and the replacement of the certificate authority.

use proptest::prelude::*;

use super::*;
use crate::fixtures::{model, node_id};
use crate::state::{Command, NewToken, Peer, TokenProblem, apply, commands_to_adopt};

const DAY: u64 = 24 * 60 * 60 * 1000;

fn origin(by: &str, at_unix_ms: u64) -> Origin {
    let by = by.into();
    Origin { by, at_unix_ms }
}

/// Returns a certificate of an earlier release, which has no lineage.
fn certificate(peer: &str, key: &str) -> CertificateRecord {
    CertificateRecord {
        peer: Peer(peer.parse().unwrap()),
        created_unix_ms: 0,
        renewals: 0,
        key: key.into(),
        expires_at_unix_ms: 100 * DAY,
        issuer: "ca".into(),
        pipelines: None,
    }
}

struct State(Model);

impl State {
    fn new() -> Self {
        Self(Model {
            format: THIRD,
            ..model(1, [], vec![])
        })
    }

    fn apply(&mut self, command: Command) -> Result<Reply, Refusal> {
        let index = self.0.version + 1;
        match apply(&mut self.0, index, command.into()) {
            Reply::Refused(refusal) => Err(refusal),
            reply => Ok(reply),
        }
    }

    fn create_token(&mut self, id: &str, name: Option<&str>, by: &str) {
        let token = Box::new(NewToken {
            id: id.into(),
            secret_hash: "hash".into(),
            role: "deployer".into(),
            name: name.map(node_id),
            expires_at_unix_ms: DAY,
            uses: 100,
            name_prefix: None,
            pipelines: Some("chat".parse().unwrap()),
        });
        let origin = origin(by, 0);
        self.apply(Command::CreateToken { token, origin }).unwrap();
    }

    fn join(&mut self, token: &str, key: &str, at: u64) -> Result<CertificateRecord, Refusal> {
        let usage = Box::new(TokenUse {
            id: token.into(),
            secret_hash: "hash".into(),
            roles: Vec::new(),
            name: Some(node_id("ann")),
            fallback: None,
            key: key.into(),
            cert_ttl_ms: Some(DAY),
            issuer: Some("ca".into()),
        });
        let origin = origin("token", at);
        self.apply(Command::UseToken { usage, origin })?;
        Ok(self.record("deployer/ann").certificate)
    }

    fn record(&self, peer: &str) -> crate::state::model::identities::IdentityRecord {
        self.0.identities.get(&peer.parse().unwrap()).unwrap().clone()
    }

    fn log(
        &mut self,
        new: &CertificateRecord,
        old: Option<&CertificateRecord>,
        member: Option<u64>,
    ) -> Result<Reply, Refusal> {
        self.apply(Command::RecordCertificate {
            certificate: Box::new(new.clone()),
            renews: old.cloned().map(Box::new),
            member,
            at_unix_ms: 0,
        })
    }

    fn renew(&mut self, old: &CertificateRecord, key: &str) -> Result<CertificateRecord, Refusal> {
        let new = CertificateRecord {
            renewals: old.renewals + 1,
            key: key.into(),
            ..old.clone()
        };
        self.log(&new, Some(old), None).map(|_| new)
    }

    fn revoke(&mut self, account: &str, at: u64) -> Result<Reply, Refusal> {
        self.apply(Command::Revoke {
            account: account.into(),
            until_unix_ms: None,
            origin: origin("admin", at),
        })
    }

    fn remove_member(&mut self, member: u64) {
        let origin = || origin("admin", 5);
        self.apply(Command::RemoveMember {
            member,
            origin: origin(),
        })
        .unwrap();
        self.apply(Command::RevokeMember {
            member,
            origin: origin(),
        })
        .unwrap();
    }

    fn revoked(&self) -> Vec<&str> {
        self.0.trust.revoked.keys().map(String::as_str).collect()
    }
}

#[test]
fn only_the_newest_key_renews_and_a_copy_is_reported_once() {
    let mut state = State::new();
    let first = certificate("agent/a", "k0");
    let second = state.renew(&first, "k1").unwrap();
    // The response was lost.
    assert_eq!(state.renew(&first, "k1"), Ok(second.clone()));
    assert!(!state.record("agent/a").is_copied);
    for key in ["copy-1", "copy-2"] {
        assert_eq!(
            state.renew(&first, key),
            Err(Refusal::KeyReplaced(first.peer.clone()))
        );
    }
    let entries: Vec<_> = state
        .0
        .audit
        .entries()
        .map(|entry| entry.action.as_str())
        .collect();
    assert_eq!(entries, ["renew agent/a"]);
    state.renew(&second, "k2").unwrap();
    assert!(state.record("agent/a").is_copied);
}

#[test]
fn a_certificate_that_is_newer_than_the_state_renews() {
    let mut state = State::new();
    let first = state.renew(&certificate("agent/a", "k0"), "k1").unwrap();
    let backup = state.0.clone();
    let second = state.renew(&first, "k2").unwrap();
    state.0 = backup;
    state.renew(&second, "k3").unwrap();
    assert!(state.renew(&first, "copy").is_err());
}

#[test]
fn a_joined_identity_has_the_scope_of_its_token() {
    let mut state = State::new();
    state.create_token("t", Some("ann"), "ada");
    let joined = state.join("t", "k0", 5).unwrap();
    state.renew(&joined, "k1").unwrap();
    let record = state.record("deployer/ann");
    assert_eq!(record.certificate.pipelines, Some("chat".parse().unwrap()));
    assert_eq!(record.invited_by.as_deref(), Some("ada"));
}

#[test]
fn a_revoked_user_cannot_return_with_earlier_tokens() {
    let mut state = State::new();
    state.create_token("used", None, "ada");
    state.create_token("for", Some("ann"), "ada");
    state.create_token("from", None, "ann");
    state.join("used", "k0", 5).unwrap();
    state.revoke("user/ann", 10).unwrap();
    let mut problem = |token| match state.join(token, "k0", 20) {
        Err(Refusal::Token { problem, .. }) => problem,
        other => panic!("{token}: {other:?}"),
    };
    assert_eq!(problem("used"), TokenProblem::NameTaken("ann".into()));
    for token in ["for", "from"] {
        assert_eq!(problem(token), TokenProblem::Revoked { by: "admin".into() });
    }
    assert!(certificate("admin/ann", "k").is_revoked(&state.0.trust));
    assert!(!certificate("agent/ann", "k").is_revoked(&state.0.trust));
}

#[test]
fn a_removed_member_is_revoked_unless_another_one_has_its_name() {
    let mut state = State::new();
    for (member, name) in [(1, "one"), (2, "shared"), (3, "shared")] {
        let own = certificate(&format!("control-plane/{name}"), "k");
        state.log(&own, None, Some(member)).unwrap();
    }
    let in_use = state.revoke("control-plane/one", 5);
    assert!(matches!(in_use, Err(Refusal::MemberIdentity { member: 1, .. })));
    state.remove_member(3);
    assert!(state.revoked().is_empty());
    // Member 4 has never recorded its name.
    for member in [1, 4] {
        state.remove_member(member);
    }
    assert_eq!(state.revoked(), ["control-plane/control-4", "control-plane/one"]);
}

#[test]
fn a_copy_that_keeps_its_key_is_noticed() {
    let mut state = State::new();
    let owner = certificate("agent/a", "k0");
    state.renew(&owner, "k0").unwrap();
    assert!(state.renew(&owner, "k1").is_err());
}

#[test]
fn a_restore_keeps_the_revocations_and_forgets_authorities_and_members() {
    let mut state = State::new();
    state.revoke("user/ann", 5).unwrap();
    state
        .log(&certificate("control-plane/lost", "k"), None, Some(3))
        .unwrap();
    set_authorities(&mut state.0, vec!["old".into()], RotationStep::Trust);
    state.0.prepare_restored(100, 0);
    state.revoke("control-plane/lost", 9).unwrap();
    assert_eq!(state.revoked(), ["control-plane/lost", "user/ann"]);
    assert!(state.0.trust.authorities.is_empty());
}

#[test]
fn the_revocations_of_a_former_history_are_adopted() {
    let mut former = State::new();
    former.revoke("user/ann", 10).unwrap();
    former.revoke("user/bob", u64::MAX).unwrap();
    former.revoke("control-plane/running", 10).unwrap();
    let mut state = State::new();
    state
        .log(&certificate("control-plane/running", "k"), None, Some(1))
        .unwrap();
    for command in commands_to_adopt(&state.0, &former.0.topology(), 0, &origin("admin", 50)) {
        state.apply(command).unwrap();
    }
    assert_eq!(Vec::from_iter(state.0.trust.revoked.values()), [&10, &50]);
}

proptest! {
    /// Joins, renewals of any certificate and revocations, with clocks that jump.
    #[test]
    fn a_revocation_ends_all_earlier_certificates_and_no_later_one(
        steps in prop::collection::vec((0..4u8, any::<prop::sample::Index>(), 0..50u64), 0..40),
    ) {
        let mut state = State::new();
        let (mut issued, mut revoked) = (vec![certificate("deployer/ann", "first")], 0);
        state.log(&issued[0], None, None).unwrap();
        for (number, (kind, chosen, clock)) in steps.into_iter().enumerate() {
            let (key, chosen) = (format!("k{number}"), chosen.index(issued.len()));
            match kind {
                0 => {
                    state.create_token(&key, Some("ann"), "ada");
                    issued.push(state.join(&key, &key, clock).unwrap());
                }
                1 => {
                    state.revoke("user/ann", clock).unwrap();
                    revoked = issued.len();
                }
                _ => {
                    let renewed = state.renew(&issued[chosen], &key);
                    prop_assert_eq!(renewed.is_ok(), chosen >= revoked && chosen + 1 == issued.len());
                    issued.extend(renewed);
                }
            }
            for (position, certificate) in issued.iter().enumerate() {
                prop_assert_eq!(certificate.is_revoked(&state.0.trust), position < revoked);
            }
        }
    }
}
