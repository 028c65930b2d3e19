//! Turns the `conda` of a script or manifest into the lines that each node installs (ADR 85).

use std::path::{Path, PathBuf};

use mosec_manifest::conda_file::CondaFile;
use mosec_types::PipelineSpec;
use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::spec::PythonSource;
use mosec_types::spec::conda::{CHANNEL, FILE, SELECTOR, from_debian};

use super::local_names::{self, looks_like_list};
use super::print_warnings;
use super::requirements::{below, mark_path, search_dirs};

/// Makes the path of the file relative to the source directory, if it is inside.
pub(super) fn shorten_path(source: &mut PythonSource) {
    if let Some(file) = source.conda_file() {
        let dir = Path::new(&source.dir);
        source.conda = vec![format!("{FILE}{}", below(dir, &dir.join(file)).display())];
    }
}

/// Reads the file if there is one, and replaces what conda-forge does not have. Returns the file's requirements for pip.
pub(super) fn resolve(spec: &mut PipelineSpec) -> Result<Vec<String>, String> {
    let is_version =
        |text: &&str| text.starts_with("3.") && text.chars().all(|c| c == '.' || c.is_ascii_digit());
    if let Some(version) = spec.source.python.as_deref().filter(is_version) {
        return Err(format!(
            "expected a program in `python`, found {version:?}: write `conda: [python={version}]` instead"
        ));
    }
    shorten_path(&mut spec.source);
    let file = spec.source.conda_file().map(str::to_owned);
    let pip = file.map_or(Ok(Vec::new()), |name| apply_file(spec, &name))?;
    let dirs = search_dirs(&spec.source);
    for line in &mut spec.source.conda {
        let selector = line.split_off(line.find(SELECTOR).unwrap_or(line.len()));
        if let Some(fix) = correction(line, &dirs) {
            return Err(format!("expected one package, found {line:?}: {fix}"));
        }
        if let Some((new, reason)) = replacement(line) {
            print_warnings(&[format!("conda: using `{new}` instead of `{line}`, {reason}")]);
            *line = new;
        }
        line.push_str(&selector);
    }
    Ok(pip)
}

/// Prints a warning if workers take uploads, and nothing is likely to install the parser for them.
pub(super) fn report_missing_parser(spec: &PipelineSpec) {
    let source = &spec.source;
    let has_uploads = spec
        .openapi
        .as_ref()
        .is_some_and(|text| text.contains("multipart/form-data"));
    let is_listed = source
        .requirements
        .iter()
        .chain(&source.conda)
        .any(|line| line.contains("multipart"));
    let has_files = source.has_requirement_files() || source.conda_file().is_some();
    if has_uploads && !source.conda.is_empty() && !is_listed && !has_files {
        print_warnings(&["uploads need python-multipart, which `conda` does not take from the node: add it to `requirements`".into()]);
    }
}

/// Returns the fix for a common mistake that the solver would report as an unknown package.
fn correction(line: &str, dirs: &[PathBuf]) -> Option<String> {
    let mut words = line.split_whitespace();
    let name = words.next().filter(|name| !name.starts_with('-'))?;
    let is_file = name == line && name.contains('.') && dirs.iter().any(|dir| dir.join(name).is_file());
    if is_file || (name == line && looks_like_list(name)) {
        Some(format!(
            "name a file without the list around it, or write `{name}>=0` if you mean the package"
        ))
    } else if let Some(minor) = name.strip_prefix("python3.") {
        Some(format!("write python=3.{minor}"))
    } else {
        let is_second_name =
            !name.contains(['=', '<', '>', '[']) && words.next()?.starts_with(char::is_alphabetic);
        is_second_name.then(|| "give each package its own entry in the list".into())
    }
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
            .filter(|it| it.image().is_none() && !it.secrets.contains_key(&variable))
        {
            stage.env.resize_with(stage.replicas as usize, Default::default);
            for env in &mut stage.env {
                env.entry(variable.clone()).or_insert_with(|| value.clone());
            }
        }
    }
    let dir = Path::new(name).parent().unwrap_or(Path::new(""));
    let source_dir = Path::new(&spec.source.dir);
    for line in &file.pip {
        local_names::check(line, &[&source_dir.join(dir), source_dir], &format!("{name}: "))?;
    }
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
