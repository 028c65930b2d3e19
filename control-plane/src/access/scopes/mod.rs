//! Rules for deployers whose certificate limits them to some pipelines (ADR 46). Pure.
//!
//! The member that receives a call applies them, because the leader only sees the certificate of a member that
//! forwards it. [`CALLS`] lists the calls of such a deployer, [`hide`] removes other pipelines from responses, and
//! [`routes`] protects their paths.

pub(crate) mod hide;
pub(crate) mod routes;

use mosec_types::{PipelineName, PipelineSpec, Scope};
use tonic::{Code, Status};

use super::Caller;

/// The treatment of a call of a limited deployer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// The call concerns no pipeline.
    Allow,
    /// The call checks its request or filters its response: in `api/limited.rs`, or in its handler.
    Check,
    Deny,
}

/// One row for each call that the role `deployer` may make. Calls without a row are rejected, and fail a test.
const CALLS: &[(&str, Rule)] = &[
    ("Deploy", Rule::Check),
    ("Plan", Rule::Check),
    ("Rollback", Rule::Check),
    ("Restart", Rule::Check),
    ("History", Rule::Check),
    ("Delete", Rule::Check),
    ("Promote", Rule::Check),
    ("Abort", Rule::Check),
    ("Scale", Rule::Check),
    ("SetTraffic", Rule::Check),
    ("PutBundle", Rule::Check),
    ("HasBundle", Rule::Check),
    ("Status", Rule::Check),
    ("Audit", Rule::Check),
    ("Logs", Rule::Check),
    ("ListKeys", Rule::Check),
    // The leader checks these, with the scope in `by_scope`.
    ("SetSecret", Rule::Check),
    ("ListSecrets", Rule::Check),
    ("DeleteSecret", Rule::Check),
    // The gateway gets the scope with the operation.
    ("ReadJobs", Rule::Check),
    ("ChangeJobs", Rule::Check),
    // The topology has all specifications, and `mosectl` does not use it.
    ("WatchTopology", Rule::Deny),
    // The moves depend on all pipelines.
    ("PlanMoves", Rule::Deny),
    ("ListMembers", Rule::Allow),
    ("WhoAmI", Rule::Allow),
    ("Join", Rule::Allow),
    // The new certificate has the same scope.
    ("Renew", Rule::Allow),
];

/// Returns an error if `caller` is limited to some pipelines, and may therefore not make the call at `path`.
pub(crate) fn check_call(caller: &Caller, path: &str) -> Result<(), Status> {
    match (caller.scope(), call_name(path)) {
        (Some(scope), call) if matches!(find_rule(call), None | Some(Rule::Deny)) => {
            Err(Status::permission_denied(format!(
                "{caller} may not call {call}, because it is limited to the pipelines {scope}: use an identity \
                 without this limit"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns an error unless `pipeline` is a name in `scope`. The error does not tell whether the pipeline exists.
pub(crate) fn check_pipeline(scope: &Scope, pipeline: &str) -> Result<(), Status> {
    let name = PipelineName::new(pipeline)
        .map_err(|error| Status::invalid_argument(format!("pipeline: {error}")))?;
    if scope.contains(&name) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "pipeline {name} is outside your pipelines ({scope}): choose one of them, or ask an admin for a token whose \
         --pipelines include {name}"
    )))
}

/// Returns an error if a stage has `nodes`, because its ranks open ports to the network without any authentication.
pub(crate) fn check_nodes(spec: &PipelineSpec) -> Result<(), Status> {
    let Some(stage) = spec.stage_with_nodes() else {
        return Ok(());
    };
    Err(Status::permission_denied(format!(
        "stage {} has `nodes`, which a deployer that is limited to some pipelines may not use: ask an admin to deploy it",
        stage.name
    )))
}

/// Logs a request that failed its check, because it does not reach the audit trail.
pub(crate) fn log_rejection(caller: &Caller, status: &Status) {
    if status.code() == Code::PermissionDenied {
        tracing::info!(%caller, reason = status.message(), "call rejected");
    }
}

fn call_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn find_rule(call: &str) -> Option<Rule> {
    let row = CALLS.iter().find(|(name, _)| *name == call);
    row.map(|(_, rule)| *rule)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::SystemTime;

    use mosec_api::METHOD_PATHS;
    use mosec_tls::Role;

    use super::*;
    use crate::access::table;

    fn deployer(scope: Option<&str>) -> Caller {
        Caller::for_test(Role::Deployer, scope)
    }

    #[test]
    fn each_call_of_deployers_has_one_rule() {
        let is_allowed = |path: &&&str| table::check(&deployer(None), path, SystemTime::UNIX_EPOCH).is_ok();
        let allowed = METHOD_PATHS.iter().filter(is_allowed);
        let allowed: BTreeSet<_> = allowed.map(|path| call_name(path)).collect();
        let listed: BTreeSet<_> = CALLS.iter().map(|(call, _)| *call).collect();
        assert_eq!(
            listed, allowed,
            "decide what a limited deployer may do with each call"
        );
        assert_eq!(listed.len(), CALLS.len(), "a call has two rows");
    }

    #[test]
    fn calls_without_a_rule_are_rejected() {
        for path in ["/s/WatchTopology", "/s/Later"] {
            assert!(check_call(&deployer(None), path).is_ok());
            let error = check_call(&deployer(Some("chat")), path).unwrap_err();
            assert_eq!(error.code(), Code::PermissionDenied);
        }
        assert!(check_call(&deployer(Some("chat")), "/s/Deploy").is_ok());
    }

    #[test]
    fn only_names_in_the_scope_are_accepted() {
        let scope = "chat,team-*".parse().unwrap();
        for (name, expected) in [
            ("chat", None),
            ("team-a", None),
            ("chat2", Some(Code::PermissionDenied)),
            ("", Some(Code::InvalidArgument)),
            ("*", Some(Code::InvalidArgument)),
            ("team-*", Some(Code::InvalidArgument)),
            ("team-a,other", Some(Code::InvalidArgument)),
        ] {
            let found = check_pipeline(&scope, name).err().map(|error| error.code());
            assert_eq!(found, expected, "{name}");
        }
    }
}
