//! Conversions between protobuf messages and the shared types.
//!
//! Conversions to protobuf cannot fail. Conversions from protobuf return an error with the field's name if a
//! message is missing, an enum value is unknown or a number is out of range.

mod delta;
mod host;
mod key;
mod load;
mod peers;
mod rank;
mod reach;
mod recent;
mod resources;
mod rollout;
mod spec;
mod topology;
mod trust;
mod worker;

use std::fmt;

pub(super) use self::delta::delta_from_proto;
pub use self::spec::{has_lost_args, lost_setting};

/// Error for a protobuf message with an invalid field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConvertError {
    /// Path of the invalid field, such as `spec.stages[1].delivery`.
    pub field: String,
    pub problem: String,
}

impl ConvertError {
    fn new(field: impl Into<String>, problem: impl fmt::Display) -> Self {
        Self {
            field: field.into(),
            problem: problem.to_string(),
        }
    }

    fn missing(field: &str) -> Self {
        Self::new(field, "is missing")
    }

    fn unknown(field: &str, number: i32) -> Self {
        Self::new(field, format_args!("unknown value {number}"))
    }

    /// Prepends `parent` to the field's path.
    fn with_parent(mut self, parent: impl fmt::Display) -> Self {
        self.field = format!("{parent}.{}", self.field);
        self
    }
}

/// Converts all items. Errors contain `field` and the position of the item.
fn convert_all<T, U>(field: &str, items: Vec<T>) -> Result<Vec<U>, ConvertError>
where
    U: TryFrom<T, Error = ConvertError>,
{
    let convert = |(index, item)| {
        U::try_from(item).map_err(|e: ConvertError| e.with_parent(format_args!("{field}[{index}]")))
    };
    items.into_iter().enumerate().map(convert).collect()
}

/// Parses a name or ID. Errors contain `field`.
fn parse<T>(field: &str, text: String) -> Result<T, ConvertError>
where
    T: TryFrom<String>,
    T::Error: fmt::Display,
{
    T::try_from(text).map_err(|e| ConvertError::new(field, e))
}

/// Converts `number` to a stage index. Errors contain `field`.
fn to_stage_index(field: &str, number: u32) -> Result<mosec_types::StageIndex, ConvertError> {
    u16::try_from(number)
        .map(mosec_types::StageIndex)
        .map_err(|_| ConvertError::new(field, format_args!("stage {number} is out of range")))
}

#[cfg(test)]
mod tests;
