//! The gRPC status of each rejected command.

use mosec_scheduler::state::{Refusal, SecretProblem, TokenProblem};
use tonic::Status;

use crate::access::revocation::revoked;

pub(super) fn rejection_status(refusal: &Refusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        // Agents recognize by this code that they have been replaced.
        Refusal::StaleIncarnation { .. } | Refusal::StaleWrite { .. } => Status::aborted(text),
        Refusal::Token { problem, .. } => token_status(problem, text),
        Refusal::Secret { problem, .. } => secret_status(problem, text),
        Refusal::Revoked(peer) => revoked(&peer.0.account()),
        Refusal::KeyReplaced(_) => Status::permission_denied(text),
        Refusal::MemberIdentity { .. } => Status::failed_precondition(text),
        Refusal::TooManyRevocations(_) => Status::resource_exhausted(text),
        Refusal::KeyExists(_) => Status::already_exists(text),
        Refusal::TooManyNodes(_) | Refusal::TooManyKeys(_) | Refusal::TooManyReplicas { .. } => {
            Status::resource_exhausted(text)
        }
        Refusal::UnknownPipeline(_)
        | Refusal::UnknownRevision(_)
        | Refusal::NotInRevisionLog { .. }
        | Refusal::UnknownStage { .. }
        | Refusal::UnknownKey(_)
        | Refusal::UnknownNode(_) => Status::not_found(text),
        Refusal::RouteTaken { .. }
        | Refusal::ModelTaken { .. }
        | Refusal::RevisionNotRollingOut { .. }
        | Refusal::NoPreviousRevision(_)
        | Refusal::AlreadyActive { .. }
        | Refusal::NotServing(_)
        | Refusal::RolloutInProgress { .. }
        | Refusal::NoRollout(_)
        | Refusal::OtherRollout { .. }
        | Refusal::NoCanary { .. }
        | Refusal::TooFewEnvironments { .. }
        | Refusal::NumberTaken { .. }
        | Refusal::NodeInUse { .. } => Status::failed_precondition(text),
    }
}

fn token_status(problem: &TokenProblem, text: String) -> Status {
    match problem {
        TokenProblem::TooMany | TokenProblem::TooManyNames => Status::resource_exhausted(text),
        TokenProblem::Exists => Status::already_exists(text),
        TokenProblem::UnknownRole(_) => Status::invalid_argument(text),
        TokenProblem::Unknown => Status::not_found(text),
        TokenProblem::WrongSecret
        | TokenProblem::Revoked { .. }
        | TokenProblem::Expired { .. }
        | TokenProblem::UsedUp { .. }
        | TokenProblem::WrongRole { .. }
        | TokenProblem::WrongName { .. }
        | TokenProblem::WrongPrefix { .. }
        | TokenProblem::NoName
        | TokenProblem::NameTaken(_) => Status::permission_denied(text),
    }
}

fn secret_status(problem: &SecretProblem, text: String) -> Status {
    match problem {
        SecretProblem::Unknown => Status::not_found(text),
        SecretProblem::TooMany => Status::resource_exhausted(text),
        SecretProblem::Missing | SecretProblem::InUse { .. } | SecretProblem::ScopeTooNarrow { .. } => {
            Status::failed_precondition(text)
        }
        SecretProblem::ScopeTooWide { .. }
        | SecretProblem::OutsideLimit { .. }
        | SecretProblem::OtherPipelines { .. }
        | SecretProblem::NoScope(_) => Status::permission_denied(text),
    }
}
