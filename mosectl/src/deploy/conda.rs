//! Turns the `conda` of a script or manifest into the lines that each node installs (ADR 85).

use std::path::Path;

use mosec_types::PipelineSpec;
use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::PythonSource;
use mosec_types::spec::conda::{CHANNEL, FILE, from_debian};

use super::print_warnings;
use super::requirements::{below, mark_path};
use crate::manifest::conda_file::CondaFile;

/// Makes the path of the file relative to the source directory, if it is inside.
pub(super) fn shorten_path(source: &mut PythonSource) {
    if let Some(file) = source.conda_file() {
        let dir = Path::new(&source.dir);
        source.conda = vec![format!("{FILE}{}", below(dir, &dir.join(file)).display())];
    }
}

/// Reads the file if there is one, and replaces what conda-forge does not have. Returns the file's requirements for pip.
pub(super) fn resolve(spec: &mut PipelineSpec) -> Result<Vec<String>, String> {
    shorten_path(&mut spec.source);
    let file = spec.source.conda_file().map(str::to_owned);
    let pip = file.map_or(Ok(Vec::new()), |name| apply_file(spec, &name))?;
    for line in &mut spec.source.conda {
        if let Some((new, reason)) = replacement(line) {
            print_warnings(&[format!("conda: using `{new}` instead of `{line}`, {reason}")]);
            *line = new;
        }
    }
    Ok(pip)
}

fn replacement(line: &str) -> Option<(String, &'static str)> {
    const MIXED: &str = "whose libraries conflict with those of conda-forge";
    let is_default = |channel: &str| {
        let parts = ["pkgs/main", "pkgs/r", "pkgs/msys2"];
        channel == "defaults"
            || parts
                .iter()
                .any(|end| channel.trim_end_matches('/').ends_with(end))
    };
    match (line.strip_prefix(CHANNEL), line.split_once("::")) {
        (Some(channel), _) if is_default(channel) => Some((format!("{CHANNEL}conda-forge"), MIXED)),
        (None, Some((channel, package))) if is_default(channel) => Some((package.into(), MIXED)),
        _ => from_debian(line).map(|package| (package.into(), "which is its name in Debian")),
    }
}

fn apply_file(spec: &mut PipelineSpec, name: &str) -> Result<Vec<String>, String> {
    let path = Path::new(&spec.source.dir).join(name);
    let text = mosec_files::text::read(&path).map_err(|error| {
        format!(
            "cannot read {}: {error}: name a file, or a list such as [\"ffmpeg\"]",
            path.display()
        )
    })?;
    let file = CondaFile::parse(&text, name, spec.has_workers())?;
    print_warnings(&file.warnings);
    spec.source.conda = file.lines;
    for (variable, value) in file.variables {
        if variable == VISIBLE_DEVICES {
            print_warnings(&[format!(
                "{name}: ignoring {variable}: set `gpus` of the stages instead"
            )]);
            continue;
        }
        for stage in spec
            .stages
            .iter_mut()
            .filter(|it| !it.secrets.contains_key(&variable))
        {
            stage.env.resize_with(stage.replicas as usize, Default::default);
            for env in &mut stage.env {
                env.entry(variable.clone()).or_insert_with(|| value.clone());
            }
        }
    }
    let dir = Path::new(name).parent().unwrap_or(Path::new(""));
    Ok(file.pip.into_iter().map(|line| rebase(line, dir)).collect())
}

/// Makes the path in a requirement relative to the source directory. conda runs pip in `dir`, which has the file.
fn rebase(mut line: String, dir: &Path) -> String {
    const OPTIONS: [&str; 8] = [
        "-r",
        "--requirement",
        "-c",
        "--constraint",
        "-e",
        "--editable",
        "-f",
        "--find-links",
    ];
    mark_path(&mut line);
    let dir = Path::new(".").join(dir);
    if line.starts_with('.') {
        return dir.join(line).to_string_lossy().into_owned();
    }
    let rebased = OPTIONS.iter().find_map(|option| {
        let path = line.strip_prefix(option)?.trim_matches([' ', '=', '"', '\'']);
        let path = path.strip_prefix("file:").unwrap_or(path);
        (!path.contains([':', '$'])).then(|| format!("{option} '{}'", dir.join(path).display()))
    });
    rebased.unwrap_or(line)
}
