//! Rules for the commands that send files to a route.

use std::ffi::OsStr;
use std::path::Path;

/// Returns whether file managers hide an entry of a directory, or have left it there.
pub fn is_hidden(name: &OsStr) -> bool {
    let name = name.to_string_lossy().to_lowercase();
    name.starts_with('.') || matches!(&*name, "thumbs.db" | "desktop.ini" | "__macosx" | "icon\r")
}

pub fn mime_of(path: &Path) -> &'static str {
    mime_guess::from_path(path)
        .first_raw()
        .unwrap_or("application/octet-stream")
}

/// Escapes a name in a form as browsers do.
pub fn escape(name: &str) -> String {
    name.replace('"', "%22").replace('\r', "%0D").replace('\n', "%0A")
}
