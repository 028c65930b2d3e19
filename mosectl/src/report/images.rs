//! Formats the images of a revision.

use mosec_api::proto;
use mosec_cli::format::{dash, new_table};
use mosec_cli::terminal::sanitize;
use mosec_types::PipelineSpec;
use serde::Serialize;

/// Image of a stage. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ImageReport {
    stage: String,
    /// The name as it was written, and its pin.
    image: String,
    /// Name of the secret with the login for the registry.
    image_secret: Option<String>,
}

impl ImageReport {
    pub(crate) fn list(spec: &PipelineSpec) -> Vec<Self> {
        proto::StageImage::list(spec)
            .into_iter()
            .map(Self::from)
            .collect()
    }

    /// Returns a line without its end.
    pub(crate) fn line(&self) -> String {
        let secret = self.image_secret.as_ref();
        let secret = secret.map_or_else(String::new, |name| format!("  image_secret {name}"));
        sanitize(&format!("{}: {}{secret}", self.stage, self.image))
    }
}

impl From<proto::StageImage> for ImageReport {
    fn from(message: proto::StageImage) -> Self {
        Self {
            stage: message.stage,
            image: message.image,
            image_secret: message.secret,
        }
    }
}

/// Formats the images of revisions as a table. `titles`: those of the columns that name a revision.
pub(crate) fn table<'a, const N: usize>(
    titles: [&str; N],
    revisions: impl Iterator<Item = ([String; N], &'a [ImageReport])>,
) -> comfy_table::Table {
    let mut table = new_table(&[&titles[..], &["STAGE", "IMAGE SECRET", "IMAGE"]].concat());
    for (names, images) in revisions {
        for report in images {
            let secret = report.image_secret.clone().unwrap_or_else(dash);
            let cells = names.iter().chain([&report.stage, &secret, &report.image]);
            table.add_row(cells.map(|cell| sanitize(cell)));
        }
    }
    table
}
