//! Conversions of the revocations and certificate authorities.

use std::sync::Arc;

use mosec_types::{RotationStep, Trust};

use super::ConvertError;
use crate::generated::proto;

impl From<&Trust> for proto::Trust {
    fn from(trust: &Trust) -> Self {
        let step = match trust.step {
            RotationStep::Trust => proto::RotationStep::Trust,
            RotationStep::Renew => proto::RotationStep::Renew,
            RotationStep::RenewMembers => proto::RotationStep::RenewMembers,
        };
        Self {
            revoked: trust.revoked.clone(),
            authorities: trust.authorities.clone(),
            step: step.into(),
        }
    }
}

pub(super) fn trust_from_proto(message: proto::Trust) -> Result<Arc<Trust>, ConvertError> {
    let step = match proto::RotationStep::try_from(message.step) {
        Ok(proto::RotationStep::Trust | proto::RotationStep::Unspecified) => RotationStep::Trust,
        Ok(proto::RotationStep::Renew) => RotationStep::Renew,
        Ok(proto::RotationStep::RenewMembers) => RotationStep::RenewMembers,
        Err(_) => return Err(ConvertError::unknown("trust.step", message.step)),
    };
    Ok(Arc::new(Trust {
        revoked: message.revoked,
        authorities: message.authorities,
        step,
    }))
}
