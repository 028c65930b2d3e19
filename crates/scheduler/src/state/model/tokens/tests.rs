//! Tests of join tokens.

use super::*;
use crate::fixtures::{model, node_id, up_node};
use crate::state::{Command, Reply, apply};

const MINUTE: u64 = 60_000;

fn origin(at_unix_ms: u64) -> Origin {
    Origin {
        by: "ada".into(),
        at_unix_ms,
    }
}

fn token(edit: impl FnOnce(&mut NewToken)) -> NewToken {
    let mut token = NewToken {
        id: "t".into(),
        secret_hash: "hash".into(),
        role: "agent".into(),
        name: None,
        expires_at_unix_ms: 60 * MINUTE,
        uses: 1,
        pipelines: None,
        name_prefix: None,
    };
    edit(&mut token);
    token
}

fn usage(name: &str, key: &str) -> TokenUse {
    TokenUse {
        id: "t".into(),
        secret_hash: "hash".into(),
        roles: vec!["agent".into()],
        name: Some(node_id(name)),
        fallback: None,
        key: key.into(),
        cert_ttl_ms: None,
        issuer: None,
    }
}

fn model_with_token(edit: impl FnOnce(&mut NewToken)) -> Model {
    let mut state = model(1, [], vec![]);
    let create = Command::CreateToken {
        token: Box::new(token(edit)),
        origin: origin(0),
    };
    assert_eq!(apply(&mut state, 2, create.into()), Reply::Done { version: 1 });
    state
}

fn join_at(state: &mut Model, usage: TokenUse, at_unix_ms: u64) -> Result<String, TokenProblem> {
    let command = Command::UseToken {
        usage: Box::new(usage),
        origin: origin(at_unix_ms),
    };
    match apply(state, 3, command.into()) {
        Reply::Joined { peer } => Ok(peer.0.to_string()),
        Reply::Refused(Refusal::Token { id, problem }) => {
            assert_eq!(id, "t");
            Err(problem)
        }
        other => panic!("{other:?}"),
    }
}

fn problem(refusal: Refusal) -> TokenProblem {
    match refusal {
        Refusal::Token { problem, .. } => problem,
        other => panic!("{other:?}"),
    }
}

fn revoke(state: &mut Model) {
    let revoke = Command::RevokeToken {
        id: "t".into(),
        origin: origin(1),
    };
    apply(state, 3, revoke.into());
}

#[test]
fn token_allows_as_many_joins_as_uses() {
    let mut state = model_with_token(|token| token.uses = 2);
    let mut join = |name: &str, key: &str| join_at(&mut state, usage(name, key), MINUTE);
    assert_eq!(join("a", "k1"), Ok("agent/a".into()));
    // The response was lost, so the same key joins again.
    assert_eq!(join("a", "k1"), Ok("agent/a".into()));
    assert_eq!(join("b", "k2"), Ok("agent/b".into()));
    let used_up = TokenProblem::UsedUp {
        uses: 2,
        last: "agent/b".into(),
    };
    assert_eq!(join("c", "k3"), Err(used_up.clone()));
    assert_eq!(used_up.to_string(), "is used up (uses: 2, last used by: agent/b)");
    assert_eq!(join("b", "k2"), Ok("agent/b".into()));
    assert_eq!(state.version, 1, "joins do not change the topology");
}

#[test]
fn each_problem_has_its_own_error() {
    use TokenProblem as P;
    let taken = |mut state: Model| {
        join_at(&mut state, usage("a", "k0"), 0).unwrap();
        state
    };
    let revoked = |mut state: Model| {
        revoke(&mut state);
        state
    };
    let mut other_secret = usage("a", "k");
    other_secret.secret_hash = "x".into();
    let mut other_id = model_with_token(|_| {});
    other_id.tokens.by_id.clear();
    let mut gateway = usage("a", "k");
    gateway.roles = vec!["gateway".into(), "viewer".into()];
    let mut nameless = usage("a", "k");
    nameless.name = None;
    let mut registered = model_with_token(|_| {});
    registered.nodes.insert(node_id("a"), up_node("a"));
    let wrong_role = P::WrongRole {
        role: "agent".into(),
        expected: "gateway or viewer".into(),
    };
    let wrong_name = P::WrongName {
        name: node_id("b"),
        found: node_id("a"),
    };
    let (open, a) = (|| model_with_token(|_| {}), || usage("a", "k"));
    let cases = [
        (other_id, a(), 0, P::Unknown),
        (open(), other_secret, 0, P::WrongSecret),
        (revoked(open()), a(), 0, P::Revoked { by: "ada".into() }),
        (open(), a(), 60 * MINUTE, P::Expired { ago_s: 0 }),
        (open(), a(), 61 * MINUTE, P::Expired { ago_s: 60 }),
        (open(), gateway, 0, wrong_role),
        (
            model_with_token(|token| token.name = Some(node_id("b"))),
            a(),
            0,
            wrong_name,
        ),
        (open(), nameless.clone(), 0, P::NoName),
        (
            taken(model_with_token(|token| token.uses = 2)),
            a(),
            0,
            P::NameTaken("a".into()),
        ),
        (registered, a(), 0, P::NameTaken("a".into())),
    ];
    for (mut state, usage, at, problem) in cases {
        let before = state.tokens.clone();
        assert_eq!(join_at(&mut state, usage, at), Err(problem.clone()));
        assert_eq!(state.tokens, before, "{problem:?} does not count as a use");
    }
    // With a token for a specific name, a process gets that name without requesting it, and may join again.
    let mut state = model_with_token(|token| (token.name, token.uses) = (Some(node_id("a")), 2));
    assert_eq!(join_at(&mut state, nameless.clone(), 0), Ok("agent/a".into()));
    nameless.fallback = Some(node_id("host"));
    nameless.key = "after a reinstallation".into();
    assert_eq!(join_at(&mut state, nameless.clone(), 0), Ok("agent/a".into()));
    let mut state = model_with_token(|_| {});
    assert_eq!(join_at(&mut state, nameless, 0), Ok("agent/host".into()));
}

#[test]
fn user_roles_share_one_namespace() {
    let mut state = model_with_token(|token| (token.role, token.uses) = ("viewer".into(), 2));
    let mut eve = usage("eve", "k1");
    eve.roles.clear();
    assert_eq!(join_at(&mut state, eve.clone(), 0), Ok("viewer/eve".into()));
    let admin = token(|token| (token.id, token.role) = ("u".into(), "admin".into()));
    state.tokens.create(admin, origin(0)).unwrap();
    (eve.id, eve.key) = ("u".into(), "k2".into());
    assert_eq!(
        problem(check_join(&state, &eve, 0).unwrap_err()),
        TokenProblem::NameTaken("eve".into())
    );
}

#[test]
fn tokens_are_unique_limited_and_removed_after_a_week() {
    let mut state = model_with_token(|_| {});
    let mut create = |id: &str, hash: &str, at| {
        let new = token(|token| (token.id, token.secret_hash) = (id.into(), hash.into()));
        state.tokens.forget_expired(at);
        state.tokens.create(new, origin(at)).map_err(problem)
    };
    assert_eq!(create("t", "hash", 0), Ok(()));
    assert_eq!(create("t", "other", 0), Err(TokenProblem::Exists));
    for number in 1..MAX_TOKENS {
        assert_eq!(create(&number.to_string(), "h", 0), Ok(()));
    }
    assert_eq!(create("more", "h", 0), Err(TokenProblem::TooMany));
    let week = 7 * 24 * 60 * MINUTE;
    assert_eq!(create("more", "h", week), Err(TokenProblem::TooMany));
    assert_eq!(create("more", "h", week + 60 * MINUTE), Ok(()));
    assert_eq!(state.tokens.list().len(), 1);
    let with_unknown_role = token(|token| (token.id, token.role) = ("k".into(), "king".into()));
    let refused = state.tokens.create(with_unknown_role, origin(0)).unwrap_err();
    assert_eq!(problem(refused), TokenProblem::UnknownRole("king".into()));
}

#[test]
fn token_states_survive_serialization() {
    let mut state = model_with_token(|token| token.name = Some(node_id("a")));
    let state_at = |state: &Model, at| state.tokens.list()[0].state(at);
    assert_eq!(state_at(&state, 0), TokenState::Open);
    assert_eq!(state_at(&state, 60 * MINUTE), TokenState::Expired);
    join_at(&mut state, usage("a", "k"), 0).unwrap();
    assert_eq!(state_at(&state, 60 * MINUTE), TokenState::UsedUp);
    revoke(&mut state);
    assert_eq!(state_at(&state, 0), TokenState::Revoked);
    let json = serde_json::to_string(&state).unwrap();
    assert_eq!(serde_json::from_str::<Model>(&json).unwrap(), state);
    let unknown = state.tokens.revoke("x", origin(0)).unwrap_err();
    assert_eq!(problem(unknown), TokenProblem::Unknown);
}

#[test]
fn name_is_free_after_its_certificates_expire() {
    const DAY: u64 = 24 * 60 * MINUTE;
    let joins = |state: &mut Model, name: &str, key: &str, at| {
        let cert_ttl_ms = Some(90 * DAY);
        let usage = TokenUse {
            cert_ttl_ms,
            ..usage(name, key)
        };
        join_at(state, usage, at)
    };
    let mut state = model_with_token(|token| (token.uses, token.expires_at_unix_ms) = (256, 1000 * DAY));
    joins(&mut state, "a", "k1", 0).unwrap();
    joins(&mut state, "b", "k2", 0).unwrap();
    // The first response was lost, so the certificate was issued a day later.
    joins(&mut state, "b", "k2", DAY).unwrap();
    joins(&mut state, "c", "k3", 0).unwrap();
    let renewed = Command::ReserveName {
        peer: Peer("agent/c".parse().unwrap()),
        until_unix_ms: 150 * DAY,
    };
    apply(&mut state, 3, renewed.into());
    let mut never_joined = state.clone();
    let other = Command::ReserveName {
        peer: Peer("agent/d".parse().unwrap()),
        until_unix_ms: 150 * DAY,
    };
    apply(&mut never_joined, 3, other.into());
    assert_eq!(never_joined, state);
    for (name, free_from) in [("a", 91), ("b", 92), ("c", 151)] {
        let taken = Err(TokenProblem::NameTaken(name.into()));
        assert_eq!(joins(&mut state.clone(), name, "new", free_from * DAY - 1), taken);
        assert!(
            joins(&mut state.clone(), name, "new", free_from * DAY).is_ok(),
            "{name}"
        );
    }
    let b = "agent/b".parse().unwrap();
    let is_valid = |at| state.tokens.expiries[&name_key(&b)] > at;
    assert!(is_valid(91 * DAY - 1) && !is_valid(91 * DAY));
    let json = serde_json::to_string(&state).unwrap();
    assert_eq!(serde_json::from_str::<Model>(&json).unwrap(), state);
    // The former holder cannot repeat its join once the name has another holder.
    joins(&mut state, "a", "new", 91 * DAY).unwrap();
    let taken = Err(TokenProblem::NameTaken("a".into()));
    assert_eq!(joins(&mut state, "a", "k1", 91 * DAY), taken);
    assert_eq!(joins(&mut state, "a", "new", 91 * DAY), Ok("agent/a".into()));
}

/// An autoscaled fleet adds and removes hosts with new names.
#[test]
fn names_of_an_autoscaled_fleet_do_not_run_out() {
    const HOUR: u64 = 60 * MINUTE;
    let mut state = model_with_token(|_| {});
    let names = (0..MAX_NAMES).map(|number| format!("agent/host-{number}"));
    let expiries = names.clone().map(|name| (name, HOUR)).collect();
    let used_by = names.clone().take(256);
    let used_by = used_by.map(|name| (Peer(name.parse().unwrap()), "k".into()));
    let used = Token {
        used_by: used_by.collect(),
        ..Token::clone(&state.tokens.by_id["t"])
    };
    // With these tokens, the test takes minutes if freeing a name scans all of them.
    let used = (0..200).map(|number| (format!("used-{number}"), Arc::new(used.clone())));
    state.tokens.by_id.extend(used);
    (state.tokens.taken, state.tokens.expiries) = (Arc::new(names.collect()), Arc::new(expiries));
    assert_eq!(
        join_at(&mut state, usage("new", "k"), 0),
        Err(TokenProblem::TooManyNames)
    );
    state
        .tokens
        .create(
            token(|token| (token.id, token.expires_at_unix_ms) = ("u".into(), 30 * 24 * HOUR)),
            origin(0),
        )
        .unwrap();
    let later = TokenUse {
        id: "u".into(),
        ..usage("new", "k")
    };
    assert!(check_join(&state, &later, 25 * HOUR).is_ok());
    assert!(join(&mut state, &later, 25 * HOUR).is_ok());
    assert_eq!(state.tokens.taken.len(), 1, "expired names are removed");
    assert!(state.tokens.expiries.is_empty());
}

fn model_with_fleet_token() -> Model {
    model_with_token(|token| {
        (token.uses, token.expires_at_unix_ms) = (UNLIMITED_USES, u64::MAX);
        token.name_prefix = Some("pod-".into());
    })
}

#[test]
fn a_token_with_a_prefix_admits_only_its_names_and_each_of_them_again() {
    let mut state = model_with_fleet_token();
    let joined = Ok("agent/pod-1".to_owned());
    assert_eq!(join_at(&mut state, usage("pod-1", "first"), 0), joined);
    assert_eq!(
        join_at(&mut state, usage("pod-1", "second"), u64::MAX - 1),
        joined
    );
    let (prefix, found) = ("pod-".to_owned(), node_id("gpu-1"));
    let refused = Err(TokenProblem::WrongPrefix { prefix, found });
    assert_eq!(join_at(&mut state, usage("gpu-1", "third"), 0), refused);
    let token = &state.tokens.by_id["t"];
    assert_eq!((token.used_by.len(), token.earlier_uses), (1, 1));
    assert_eq!(token.state(u64::MAX - 1), TokenState::Open);
}

#[test]
fn unlimited_joins_need_limited_state() {
    let mut state = model_with_fleet_token();
    state.nodes.insert(node_id("pod-0"), up_node("pod-0"));
    for number in 0..1500 {
        let usage = TokenUse {
            cert_ttl_ms: Some(1000 * MINUTE),
            issuer: Some("ca".into()),
            ..usage(&format!("pod-{number}"), &format!("key-{number}"))
        };
        join_at(&mut state, usage, 0).unwrap();
    }
    // The node that is still registered, and the newest others.
    let kept = 1 + MAX_USES as usize;
    let (tokens, token) = (&state.tokens, &state.tokens.by_id["t"]);
    let identities = state.identities.records().count();
    assert_eq!(
        [
            token.used_by.len(),
            tokens.taken.len(),
            tokens.expiries.len(),
            identities
        ],
        [kept; 4]
    );
    assert_eq!(token.used_by[0].0.0.name, node_id("pod-0"));
    assert_eq!(token.earlier_uses, 1500 - kept as u64);
    let first = state.audit.entries().next().unwrap();
    assert_eq!(
        first.action,
        "create token t (role: agent, names: pod-*, uses: unlimited)"
    );
}

#[test]
fn a_revoked_token_without_expiry_makes_room_after_a_week() {
    use crate::state::format::{SECOND, THIRD};
    let week = EXPIRED_TOKEN_TTL_MS;
    for (format, now, is_kept) in [
        (THIRD, week - 1, true),
        (THIRD, week, false),
        (SECOND, week, true),
    ] {
        let mut state = model_with_fleet_token();
        state.format = format;
        state.tokens.revoke("t", origin(0)).unwrap();
        let (token, origin) = (Box::new(token(|token| token.id = "next".into())), origin(now));
        apply(&mut state, 3, Command::CreateToken { token, origin }.into());
        assert_eq!(state.tokens.get("t").is_some(), is_kept, "{format:?} {now}");
    }
}
