//! Conversions of the ranks of replicas on several nodes.

use mosec_types::RankState;
use mosec_types::topology::{GroupRun, Rank, RunId, RunPhase};

use super::ConvertError;
use crate::generated::proto;

impl From<RunId> for proto::RunId {
    fn from(run: RunId) -> Self {
        Self {
            version: run.version,
            port: run.port.into(),
        }
    }
}

impl TryFrom<proto::RunId> for RunId {
    type Error = ConvertError;

    fn try_from(message: proto::RunId) -> Result<Self, ConvertError> {
        let port = u16::try_from(message.port);
        Ok(Self {
            version: message.version,
            port: port.map_err(|_| ConvertError::unknown("run.port", message.port.cast_signed()))?,
        })
    }
}

impl From<Rank> for proto::Rank {
    fn from(rank: Rank) -> Self {
        let phase = match rank.run.map(|run| run.phase) {
            None => proto::RunPhase::Unspecified,
            Some(RunPhase::Starting) => proto::RunPhase::Starting,
            Some(RunPhase::Serving) => proto::RunPhase::Serving,
            Some(RunPhase::Stopping) => proto::RunPhase::Stopping,
        };
        Self {
            number: rank.number,
            group: rank.group,
            run: rank.run.map(|run| run.id.into()),
            phase: phase.into(),
        }
    }
}

impl TryFrom<proto::Rank> for Rank {
    type Error = ConvertError;

    fn try_from(message: proto::Rank) -> Result<Self, ConvertError> {
        let to_run = |id: proto::RunId| {
            let phase = match proto::RunPhase::try_from(message.phase) {
                Ok(proto::RunPhase::Starting) => RunPhase::Starting,
                Ok(proto::RunPhase::Serving) => RunPhase::Serving,
                Ok(proto::RunPhase::Stopping) => RunPhase::Stopping,
                Ok(proto::RunPhase::Unspecified) => return Err(ConvertError::missing("rank.phase")),
                Err(_) => return Err(ConvertError::unknown("rank.phase", message.phase)),
            };
            let id = id.try_into()?;
            Ok(GroupRun { id, phase })
        };
        Ok(Self {
            number: message.number,
            group: message.group,
            run: message.run.map(to_run).transpose()?,
        })
    }
}

impl From<RankState> for proto::RankState {
    fn from(state: RankState) -> Self {
        match state {
            RankState::Waiting => Self::default(),
            RankState::Running { number, run } => Self {
                number,
                run: Some(run.into()),
            },
        }
    }
}

impl TryFrom<proto::RankState> for RankState {
    type Error = ConvertError;

    fn try_from(message: proto::RankState) -> Result<Self, ConvertError> {
        Ok(match message.run {
            None => Self::Waiting,
            Some(run) => Self::Running {
                number: message.number,
                run: run.try_into()?,
            },
        })
    }
}
