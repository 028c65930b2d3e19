//! `mosectl manifest`: prints the manifest of a script, or one to begin with for a project of another server.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal;
use mosec_manifest::Manifest;
use mosec_manifest::write::{Extras, to_yaml};

use crate::deploy::extension::extension_of;
use crate::deploy::load::{SpecOptions, describe_script};
use crate::deploy::starter::Starter;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl manifest server.py > pipeline.yaml
  mosectl manifest server.py --name ocr -- --timeout 5000    with the arguments that you pass to `deploy`
  mosectl manifest . > pipeline.yaml                         for an app or a project with a Dockerfile")]
pub struct Args {
    /// MOSEC script, a directory that contains a server.py, or the app or directory of another kind of project.
    script: PathBuf,
    #[command(flatten)]
    spec: SpecOptions,
}

pub(crate) fn run(args: &Args) -> Result {
    let mut file = args.script.clone();
    if file.join("server.py").is_file() {
        file.push("server.py");
    }
    match Starter::find(&file) {
        Some(starter) if starter.starts_itself() || extension_of(&file) != "py" => {
            print_starter(starter, args)
        }
        // Only running the script shows whether an installed package starts our server for it.
        Some(starter) => print_script(&file, args).or_else(|_| print_starter(starter, args)),
        None if file.is_dir() => print_script(&file.join("server.py"), args),
        None => print_script(&file, args),
    }
}

fn print_starter(mut starter: Starter, args: &Args) -> Result {
    if let Some(name) = &args.spec.name {
        starter.name = name.to_string();
    }
    let base_dir = output_dir().unwrap_or_else(|| starter.dir.clone());
    let source = relative_path(&starter.dir, &base_dir);
    let text = starter.to_yaml(source.to_str().filter(|source| !source.is_empty()));
    Ok(terminal::print(&text)?)
}

fn print_script(file: &Path, args: &Args) -> Result {
    if extension_of(file) != "py" {
        return Err(Failure::usage(format!(
            "expected a .py script, found {}",
            file.display()
        )));
    }
    let script = describe_script(file, &args.spec)?;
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
