//! The ending of a file, which decides whether it is a script or a manifest.

use std::path::Path;

pub(crate) fn extension_of(file: &Path) -> String {
    file.extension()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
}
