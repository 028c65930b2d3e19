//! `mosectl schema`: prints the JSON Schema of manifests, for editors.

use mosec_cli::failure::Result;
use mosec_cli::terminal;

pub(crate) fn run() -> Result {
    Ok(terminal::print(&mosec_manifest::json_schema())?)
}
