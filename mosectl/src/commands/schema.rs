//! `mosectl schema`: prints the JSON Schema of manifests, for editors.

use crate::failure::Result;
use crate::{manifest, terminal};

pub(crate) fn run() -> Result {
    Ok(terminal::print(&manifest::json_schema())?)
}
