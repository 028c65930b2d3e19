//! Upgrades the state format when all members support a later one.
//!
//! If the leader supports a later format than the current one, it regularly asks all other members which formats
//! they support. This includes learners, because a member stops if it cannot read the log. If a member does not
//! respond, the format does not change. No member can be added during a check.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_scheduler::state::{Command, Format, Formats};
use tokio_util::sync::CancellationToken;

use super::MemberId;
use super::describe::{DescribeMember, Description, describe_all};
use super::handle::RaftHandle;

/// Interval between checks. After the last member has been upgraded, the format is upgraded within about this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
enum FormatDecision {
    /// All members support this later format.
    Upgrade(Format),
    /// The member `by` does not support a later format, or did not respond.
    Blocked { by: MemberId, reason: String },
    /// The leader's build supports no later format than the current one.
    Newest,
}

/// Decides whether to upgrade the format. `supported` is the range of formats that the leader supports. `responses`
/// contains the responses of all other members.
fn decide(
    current: Format,
    supported: Formats,
    responses: &BTreeMap<MemberId, Result<Description, String>>,
) -> FormatDecision {
    if supported.max <= current {
        return FormatDecision::Newest;
    }
    let mut to = supported.max;
    for (&by, response) in responses {
        match response {
            Err(reason) => {
                return FormatDecision::Blocked {
                    by,
                    reason: reason.clone(),
                };
            }
            Ok(description) if description.formats.max <= current => {
                return FormatDecision::Blocked {
                    by,
                    reason: format!(
                        "its build ({}) supports {}",
                        description.build, description.formats
                    ),
                };
            }
            Ok(description) => to = to.min(description.formats.max),
        }
    }
    FormatDecision::Upgrade(to)
}

/// Upgrades the format while this member is the leader, until `stop` is cancelled.
pub async fn run<A: DescribeMember>(
    handle: RaftHandle,
    cluster_id: String,
    supported: Formats,
    describer: A,
    stop: CancellationToken,
) {
    let work = async {
        let mut logged = None;
        loop {
            mosec_tasks::tick(CHECK_INTERVAL).await;
            let current = handle.model.borrow().format;
            if supported.max <= current || handle.leading_term().is_none() {
                logged = None;
                continue;
            }
            // Prevents members from being added between the responses and the upgrade.
            let _guard = handle.change_lock.lock().await;
            let others = handle.peers.others(handle.member);
            let responses = describe_all(&describer, &cluster_id, others).await;
            match decide(current, supported, &responses) {
                FormatDecision::Newest => {}
                FormatDecision::Blocked { by, reason } => {
                    // Logged once per reason, because waiting is normal during an upgrade.
                    let reason = Some((by, reason));
                    if logged != reason {
                        if let Some((by, reason)) = &reason {
                            tracing::info!(member = by, reason, %current, "waiting for a member before upgrading the state format");
                        }
                        logged = reason;
                    }
                }
                FormatDecision::Upgrade(to) => {
                    let upgraded = handle.propose(Command::RaiseFormat { to }.into()).await;
                    match upgraded {
                        Ok(_) => tracing::info!(from = current.0, to = to.0, "upgraded the state format"),
                        Err(error) => tracing::warn!(%error, to = to.0, "failed to upgrade the state format"),
                    }
                }
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn formats(min: u8, max: u8) -> Formats {
        Formats {
            min: Format(min),
            max: Format(max),
        }
    }

    fn supports(max: u8) -> Result<Description, String> {
        Ok(Description {
            cluster_id: "c".into(),
            member: 1,
            process: 0,
            copies: Vec::new(),
            build: "1.2.3".into(),
            formats: formats(1, max),
            format: Format(1),
            is_in_sync: true,
            has_ca_key: false,
            secrets_keys: Vec::new(),
            admin: None,
            leader: None,
            last_applied: None,
            position: Default::default(),
        })
    }

    #[test]
    fn upgrades_to_the_highest_format_that_all_members_support() {
        let decision = |current, supported, descriptions: &[Result<Description, String>]| {
            let responses = (2..).zip(descriptions.iter().cloned()).collect();
            decide(Format(current), formats(1, supported), &responses)
        };
        assert_eq!(
            decision(1, 2, &[]),
            FormatDecision::Upgrade(Format(2)),
            "a single member does not wait for responses"
        );
        assert_eq!(
            decision(1, 4, &[supports(3), supports(5)]),
            FormatDecision::Upgrade(Format(3))
        );
        assert_eq!(decision(2, 2, &[supports(5)]), FormatDecision::Newest);
        let blocked = |by, reason: &str| FormatDecision::Blocked {
            by,
            reason: reason.into(),
        };
        assert_eq!(
            decision(2, 3, &[supports(3), supports(2)]),
            blocked(3, "its build (1.2.3) supports formats 1 to 2")
        );
        assert_eq!(
            decision(1, 2, &[Err("away".into()), supports(2)]),
            blocked(2, "away")
        );
    }
}
