//! Reads the key `jobs` of a route.

use mosec_types::spec::JobSpec;
use mosec_types::units::parse_bool;

use crate::keys;
use crate::read::{FromNode, Reader};
use crate::yaml::{Node, Value};

/// `None` for `jobs: false`.
pub(crate) struct Jobs(pub(crate) Option<JobSpec>);

impl FromNode for Jobs {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Map(_) => {
                let fields = reader.fields(path, node, &keys::jobs())?;
                Some(Self(Some(JobSpec {
                    keep: reader.optional(&fields, "keep"),
                    parallel: reader.optional(&fields, "parallel"),
                })))
            }
            Value::Scalar(scalar) if parse_bool(&scalar.text).is_ok() => {
                Some(Self(bool::read(reader, path, node)?.then(JobSpec::default)))
            }
            _ => reader.record_unexpected(
                path,
                node,
                "true, false, or settings such as {keep: 7d, parallel: 8}",
            ),
        }
    }
}
