//! The routes that the lines of a batch may use.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::job::hash;

/// The gateway that accepts a batch stores them, because the one that checks its file may have an older topology.
/// Afterwards, they tell operators its pipelines, and let its failed lines run again.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Routes {
    /// The model in the endpoint's query, for lines that name none.
    pub default_model: Option<String>,
    /// `None` for a model that takes no jobs from the owner of the batch.
    pub by_model: BTreeMap<String, Option<BulkTarget>>,
    /// For lines with another model, or without one.
    pub other: Option<BulkTarget>,
    /// The retry in which the last failed lines of the batch have succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mended_by: Option<String>,
    /// The most frequent errors of a deleted error file, each with its count and the ID of one line.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_errors: Vec<(String, u64, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BulkTarget {
    pub route: String,
    /// The head of each request.
    pub head: Vec<u8>,
    pub max_attempts: u32,
}

impl Routes {
    pub fn is_empty(&self) -> bool {
        self.other.is_none() && self.by_model.values().all(Option::is_none)
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = &BulkTarget> {
        self.by_model.values().chain([&self.other]).flatten()
    }

    /// Gateways of 0.3.0 leave an empty text.
    pub(super) fn from_stored(json: &str) -> Self {
        serde_json::from_str(json).unwrap_or_default()
    }

    pub(super) fn retain(&mut self, used: &BTreeSet<String>) {
        self.by_model
            .retain(|_, target| target.as_ref().is_some_and(|it| used.contains(&it.route)));
        self.other.take_if(|it| !used.contains(&it.route));
    }

    /// Removes the headers, which may have credentials.
    pub(super) fn clear_heads(&mut self) {
        for target in self.by_model.values_mut().chain([&mut self.other]).flatten() {
            target.head.clear();
        }
    }

    /// Distinguishes batches whose lines get different headers.
    pub fn hash_of_heads(&self) -> String {
        let heads: BTreeSet<_> = self.targets().map(|target| target.head.as_slice()).collect();
        hash(&Vec::from_iter(heads))
    }

    /// An error is a text for the client. It does not reveal the models of other keys.
    pub(super) fn find(&self, model: Option<&str>) -> Result<&BulkTarget, String> {
        let model = model.or(self.default_model.as_deref());
        let target = model
            .and_then(|name| self.by_model.get(name))
            .unwrap_or(&self.other);
        target.as_ref().ok_or_else(|| {
            let usable = self.by_model.iter().filter(|(_, target)| target.is_some());
            let names = Vec::from_iter(usable.map(|(name, _)| name.as_str())).join(", ");
            match model {
                Some(model) => {
                    format!("the model \"{model:.200}\" does not exist or has no `jobs`: use one of {names}")
                }
                None => format!("the body has no field `model`: use one of {names}"),
            }
        })
    }
}
