//! Looks up values in the YAML files of other tools, such as `cog.yaml`. Pure.

use crate::yaml::{Node, Value};

/// A YAML document that is not a manifest.
#[derive(Debug)]
pub struct OtherYaml(Node);

impl OtherYaml {
    /// Returns `None` if the text is not valid YAML.
    pub fn parse(text: &str) -> Option<Self> {
        Node::parse(text).ok().map(|(tree, _)| Self(tree))
    }

    /// Returns whether the top level has this key.
    pub fn has_key(&self, name: &str) -> bool {
        self.0.has_key("", name)
    }

    /// Returns the single value at a path such as `build.gpu`, as it is written.
    pub fn text(&self, path: &str) -> Option<&str> {
        let (parent, name) = path.rsplit_once('.').unwrap_or(("", path));
        match &self.0.closest_node(path).value {
            Value::Scalar(scalar) if self.0.has_key(parent, name) => Some(&scalar.text),
            _ => None,
        }
    }
}
