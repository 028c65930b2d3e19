//! `mosectl manifest`: prints the manifest of a script.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal;
use mosec_manifest::Manifest;
use mosec_manifest::write::{Extras, to_yaml};

use crate::deploy::load::{SpecOptions, describe_script, extension_of};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl manifest server.py > pipeline.yaml
  mosectl manifest server.py --name ocr -- --timeout 5000    with the arguments that you pass to `deploy`")]
pub struct Args {
    /// MOSEC script, or a directory that contains a server.py.
    script: PathBuf,
    #[command(flatten)]
    spec: SpecOptions,
}

pub(crate) fn run(args: &Args) -> Result {
    let mut file = args.script.clone();
    if file.is_dir() {
        file.push("server.py");
    }
    if extension_of(&file) != "py" {
        return Err(Failure::usage(format!(
            "expected a .py script, found {}",
            file.display()
        )));
    }
    let script = describe_script(&file, &args.spec)?;
    let dir = Path::new(&script.spec.source.dir);
    let base_dir = output_dir().unwrap_or_else(|| dir.to_owned());
    let source = relative_path(dir, &base_dir);
    let extras = Extras {
        source: source.to_str().filter(|source| !source.is_empty()),
        requirements_file: script.requirements_file.as_deref(),
        step_stages: &script.step_stages,
    };
    let text = to_yaml(&script.spec, &extras)?;
    Manifest::parse(&text, "manifest", &base_dir).context("the script has a value that manifests reject")?;
    Ok(terminal::print(&text)?)
}

/// Returns the path from `base` to `dir`. It is absolute if they share only the root.
fn relative_path(dir: &Path, base: &Path) -> PathBuf {
    let shared = dir
        .iter()
        .zip(base)
        .take_while(|(one, other)| one == other)
        .count();
    if shared <= 1 {
        return dir.to_owned();
    }
    let up = base.iter().skip(shared).map(|_| OsStr::new(".."));
    up.chain(dir.iter().skip(shared)).collect()
}

/// Returns the directory of the file to which standard output is redirected, because `source` is relative to it.
fn output_dir() -> Option<PathBuf> {
    let file = mosec_os::host::stdout_path().filter(|path| path.is_file())?;
    file.parent().map(Path::to_owned)
}
