//! Starts the Python programs in `crates/provision/python`.
//!
//! They are part of the executable, and a process gets its program in a variable. So it does not depend on the release of
//! the interpreter's `mosec`, and it starts even if the disk is full.

use serde::Serialize;
use tokio::process::Command;

/// Expands to the names and sources of a package's modules. Each imports only earlier ones. A variable holds at most 128 KiB.
macro_rules! modules {
    ($package:literal: $($name:literal),*) => {
        [$((
            concat!($package, ".", $name),
            include_str!(concat!("../../python/", $package, "/", $name, ".py")),
        )),*]
    };
}
pub(crate) use modules;

/// Python code that loads the modules, and passes the request to the last one.
const LOADER: &str = "import json, os, sys, types
for name, source in json.loads(os.environ.pop('MOSEC_INTERNAL_MODULES')):
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name + '.py', 'exec'), vars(module))
module.main(os.environ.pop('MOSEC_INTERNAL_REQUEST'))";

/// Makes the command of an interpreter call `main` of the last module, with `request` as JSON.
pub(crate) fn add_program(
    command: &mut Command,
    modules: &[(&str, &str)],
    request: &impl Serialize,
) -> Result<(), String> {
    let request = serde_json::to_string(request).map_err(|error| error.to_string())?;
    command
        .args(["-P", "-c", LOADER])
        .env("MOSEC_INTERNAL_MODULES", serde_json::json!(modules).to_string())
        .env("MOSEC_INTERNAL_REQUEST", request);
    Ok(())
}
