//! `mosectl revoke`: locks out a user or process, with all copies and renewals of its identity.

use std::collections::BTreeSet;

use anyhow::anyhow;
use mosec_api::proto;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_cli::terminal::sanitize;
use mosec_manifest::nearest_word;
use mosec_tls::PeerIdentity;
use mosec_types::NodeId;
use mosec_types::feature::Feature;
use mosec_types::text::list_some;
use serde_json::json;

use crate::connect::{Connection, connect_for_write};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl revoke ann
  mosectl revoke agent/gpu-3")]
pub struct Args {
    /// A name from `mosectl identity list`, such as user/ann, agent/gpu-3 or gateway/edge-1. If only one of them has the
    /// name after the slash, that is enough.
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    /// Also revoke your own name, or one that the cluster has never seen.
    #[arg(long)]
    force: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

/// Returns an account, or a name without a slash.
fn parse_name(text: &str) -> Result<String, String> {
    let text = text.trim();
    let parsed = match text.split_once('/') {
        None => NodeId::new(text).map(String::from).ok(),
        Some(("user", name)) => NodeId::new(name).map(|_| text.to_owned()).ok(),
        Some(_) => text.parse().as_ref().map(PeerIdentity::account).ok(),
    };
    parsed.ok_or_else(|| "expected a name such as ann, user/ann, agent/gpu-3 or gateway/edge-1".to_owned())
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let client = &cluster.client;
    let identities = client.identities().await?;
    let account = find_account(&args.name, &identities, args.force)?;
    if account == cluster.identity.current().peer().account() && !args.force {
        let hint = "let another admin do it, or add --force and get a new identity with `mosectl ca issue`";
        return Err(Failure::from(anyhow!("{account} is your own identity")).hint(hint));
    }
    // These are read first, because the caller may be locked out afterwards.
    let (status, tokens, keys) = tokio::try_join!(client.status(), client.tokens(), client.keys())?;
    client.revoke(&account).await?;
    let mut warnings = match account.strip_prefix("user/") {
        Some(user) => left_by_user(user, &identities, &keys),
        None => not_obeying(&account, &status),
    };
    warnings.extend(open_token(&account, &tokens));
    let report = json!({"name": account, "warnings": warnings});
    args.output.print(&report, &format!("revoked {account}\n"))?;
    for warning in warnings {
        terminal::print_to_stderr(&format!("warning: {}\n", sanitize(&warning)));
    }
    Ok(())
}

/// A mistyped name must not look like a success, while the real one keeps its access.
fn find_account(name: &str, identities: &[proto::IdentityRecord], force: bool) -> Result<String> {
    let accounts: BTreeSet<_> = identities
        .iter()
        .map(|identity| identity.account.as_str())
        .collect();
    let has_name = |account: &&str| *account == name || short_name(account) == name;
    match accounts.iter().copied().filter(has_name).collect::<Vec<_>>()[..] {
        [account] => Ok(account.to_owned()),
        [] if force && name.contains('/') => Ok(name.to_owned()),
        [] => {
            let similar = nearest_word(
                short_name(name),
                accounts.iter().map(|account| short_name(account)),
            );
            let similar = similar
                .map(|name| format!("did you mean {name}? "))
                .unwrap_or_default();
            Err(Failure::from(anyhow!("the cluster knows no identity {name}")).hint(format!(
                "{similar}`mosectl identity list` shows the names. For one that has never connected, pass the whole \
                 name, such as user/ann, and --force"
            )))
        }
        ref several => Err(Failure::usage(format!(
            "{name} is ambiguous: choose {}",
            several.join(" or ")
        ))),
    }
}

fn short_name(account: &str) -> &str {
    account.split_once('/').map_or(account, |(_, name)| name)
}

/// Returns a sentence about `names`, unless there are none.
fn about(names: impl Iterator<Item = String>, text: &str) -> Option<String> {
    let names: Vec<_> = names.collect();
    (!names.is_empty()).then(|| format!("{text}: {}", list_some(&names)))
}

/// Describes the gateways and agents that still accept links with the revoked process.
fn not_obeying(account: &str, status: &proto::StatusResponse) -> Vec<String> {
    let gateways = status.gateways.iter().map(|gateway| {
        let name = format!("gateway/{}", gateway.name);
        (name, &gateway.missing_features, gateway.is_unreachable)
    });
    let agents = status.nodes.iter().filter_map(|status| {
        let node = status.node.as_ref()?;
        let is_offline = node.health() != proto::NodeHealth::Up;
        Some((format!("agent/{}", node.id), &status.missing_features, is_offline))
    });
    let others: Vec<_> = gateways
        .chain(agents)
        .filter(|(name, ..)| name != account)
        .collect();
    let is_old = |missing: &[String]| missing.iter().any(|name| name == Feature::Revocation.name());
    let old = others.iter().filter(|(_, missing, _)| is_old(missing));
    let offline = others
        .iter()
        .filter(|(_, missing, is_offline)| *is_offline && !is_old(missing));
    let warnings = [
        about(
            old.map(|(name, ..)| name.clone()),
            "these processes are too old to obey, until you upgrade them",
        ),
        about(
            offline.map(|(name, ..)| name.clone()),
            "these processes obey when they reach the control plane again",
        ),
    ];
    warnings.into_iter().flatten().collect()
}

/// Describes the access that a user has given to others, or to a second name.
fn left_by_user(user: &str, identities: &[proto::IdentityRecord], keys: &[proto::KeyRecord]) -> Vec<String> {
    let invited = identities.iter().filter(|identity| {
        let is_usable = !["revoked", "expired"].contains(&identity.state.as_str());
        identity.invited_by == user && is_usable && identity.account != format!("user/{user}")
    });
    let keys = keys
        .iter()
        .filter(|record| record.created_by == user && !record.expired);
    let warnings = [
        about(
            invited.map(|identity| identity.account.clone()),
            &format!("these identities joined with tokens of {user}, and stay valid"),
        ),
        about(
            keys.filter_map(|record| Some(record.key.as_ref()?.name.clone())),
            &format!("{user} created these API keys, which stay valid"),
        ),
    ];
    warnings.into_iter().flatten().collect()
}

/// Describes the tokens with which the owner has joined, and with which it could join again under another name.
fn open_token(account: &str, tokens: &[proto::TokenRecord]) -> Option<String> {
    let is_owner = |token: &proto::TokenRecord, name: &String| {
        parse_name(&format!("{}/{name}", token.role)).as_deref() == Ok(account)
    };
    let open = tokens
        .iter()
        .filter(|token| token.state == "open" && token.name.is_empty());
    let used = open.filter(|token| token.used_by.iter().any(|name| is_owner(token, name)));
    about(
        used.map(|token| token.id.clone()),
        "it joined with a token that still works; run `mosectl token revoke` for",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(account: &str, state: &str, invited_by: &str) -> proto::IdentityRecord {
        proto::IdentityRecord {
            account: account.into(),
            state: state.into(),
            invited_by: invited_by.into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_name_selects_exactly_one_account() {
        let known = ["user/ann", "agent/edge", "gateway/edge"].map(|account| identity(account, "valid", ""));
        let find = |name, force| find_account(&parse_name(name).unwrap(), &known, force).ok();
        for name in ["ann", "user/ann", "deployer/ann", " admin/ann "] {
            assert_eq!(find(name, false).as_deref(), Some("user/ann"));
        }
        assert_eq!(
            (find("edge", true), find("an", true), find("user/bob", false)),
            (None, None, None)
        );
        assert_eq!(find("viewer/bob", true).as_deref(), Some("user/bob"));
        assert!(parse_name("host/ann").is_err() && parse_name("user/").is_err());
    }

    #[test]
    fn old_and_offline_processes_are_named() {
        let gateway = |name: &str, missing: &[&str], is_unreachable| proto::GatewayStatus {
            name: name.into(),
            missing_features: missing.iter().map(ToString::to_string).collect(),
            is_unreachable,
            ..Default::default()
        };
        let status = proto::StatusResponse {
            gateways: vec![
                gateway("fine", &[], false),
                gateway("old", &["revoke"], false),
                gateway("away", &[], true),
                gateway("stolen", &["revoke"], false),
            ],
            ..Default::default()
        };
        assert_eq!(
            not_obeying("gateway/stolen", &status),
            [
                "these processes are too old to obey, until you upgrade them: gateway/old",
                "these processes obey when they reach the control plane again: gateway/away"
            ]
        );
    }

    #[test]
    fn identities_that_a_user_has_invited_are_named() {
        let known = [
            ("user/bob", "valid"),
            ("user/cy", "revoked"),
            ("user/ann", "valid"),
        ];
        let known = known.map(|(account, state)| identity(account, state, "ann"));
        let expected = "these identities joined with tokens of ann, and stay valid: user/bob";
        assert_eq!(left_by_user("ann", &known, &[]), [expected]);
    }
}
