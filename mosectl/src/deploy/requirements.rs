//! Turns the requirements of a pipeline into the lines that each node installs.
//!
//! A short file without references to other files becomes its own lines. These work with agents of all releases, and the
//! file need not be uploaded. Any other file becomes the line `-r FILE`, and the nodes read it (ADR 38).

use std::path::{Path, PathBuf};

use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_manifest::with_plain_blanks;
use mosec_provision::code::{RequirementInputs, Requirements};
use mosec_provision::inherited_env::InheritedEnv;
use mosec_types::PipelineSpec;
use mosec_types::requirements::{REINSTALL_COMMENT, hide_passwords, may_use_source};
use mosec_types::spec::conda::{WORKER_PYTHONS, allows_python, python_versions};
use mosec_types::spec::{MAX_REQUIREMENTS, MAX_SPEC_BYTES, PythonSource, check_requirement};

use super::local_names::{self, split_extras};

/// Files with which projects usually list their packages.
const USUAL_FILES: [&str; 2] = ["requirements.txt", "pyproject.toml"];

/// Keeps lines such as `-f wheels` from agents of 0.1.0, which would look for the path in their own directory.
const LOCAL_FILE_COMMENT: &str = "# needs a local file: see above";

/// Settings of the command that affect requirements.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options<'a> {
    /// Value of `--requirements`, which replaces all others. It is relative to the current directory.
    pub(crate) flag: Option<&'a Path>,
    /// Interpreter on this host. It is needed only for requirements with local files or URLs.
    pub(crate) python: &'a str,
    /// Whether the source directory is uploaded.
    pub(crate) is_bundle: bool,
    /// Whether nodes install requirements again if their content may have changed.
    pub(crate) reinstalls: bool,
    /// Further requirements, from the file that `conda` names.
    pub(crate) of_conda: &'a [String],
}

/// Turns the requirements of `spec` into those that the nodes install.
///
/// `file`: replaces the requirements of `spec`. It is absolute, or relative to the source directory.
///
/// # Errors
///
/// Returns a message if a file cannot be read, or if the nodes would not get it.
pub(crate) fn resolve(spec: &mut PipelineSpec, file: Option<&str>, options: Options) -> Result<(), String> {
    let dir = PathBuf::from(&spec.source.dir);
    let file = options
        .flag
        .map(|flag| below(&dir, flag))
        .or(file.map(PathBuf::from));
    match file {
        Some(file) => {
            spec.source.requirements.clear();
            let room = MAX_SPEC_BYTES.saturating_sub(json_bytes(spec));
            spec.source.requirements = lines_for_file(&dir, &dir.join(file), room)?;
        }
        None if spec.source.requirements.is_empty() && options.of_conda.is_empty() => {
            report_unused_file(&spec.source)
        }
        None => spec.source.requirements = lines_for_list(&spec.source)?,
    }
    let source = &mut spec.source;
    source.requirements.extend_from_slice(options.of_conda);
    for line in remove_mosec(&mut source.requirements) {
        let line = hide_passwords(&line);
        print_to_stderr(&format!(
            "ignoring the requirement {line:?}, because each node's interpreter already provides it\n"
        ));
    }
    let inputs = inspect(source, options)?;
    for (place, name, parent) in &inputs.local_names {
        local_names::check(name, &[&dir.join(parent), &dir], &format!("{place}: "))?;
    }
    report_other_python(source, &inputs);
    let unpinned = inputs.unpinned;
    if !source.has_requirement_files() && source.requirements.iter().any(|line| may_use_source(line)) {
        source.requirements.push(LOCAL_FILE_COMMENT.into());
    }
    if options.reinstalls && !unpinned.is_empty() {
        print_to_stderr(&format!(
            "each deployment installs all requirements again, because these may have changed: {}; to avoid this, \
             end URLs with #sha256=HASH or the full @COMMIT, or add --no-reinstall\n",
            sanitize(&hide_passwords(&unpinned.join(" ")))
        ));
        let now = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
        source.requirements.push(format!("{REINSTALL_COMMENT}{now:?}"));
    }
    Ok(())
}

/// Returns a path relative to `dir` if it is inside, otherwise an absolute one. Either may contain symbolic links.
pub(super) fn below(dir: &Path, path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let inside = || {
        let parent = path.parent()?.canonicalize().ok()?;
        let parent = parent.strip_prefix(dir.canonicalize().ok()?).ok()?;
        Some(parent.join(path.file_name()?))
    };
    inside().unwrap_or(path)
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Returns the directories in which users expect their files: that of the script, and the source directory.
pub(super) fn search_dirs(source: &PythonSource) -> [PathBuf; 2] {
    let dir = Path::new(&source.dir);
    let script = dir.join(source.main.as_deref().unwrap_or("pipeline.yaml"));
    [script.parent().unwrap_or(dir).to_owned(), dir.to_owned()]
}

/// Returns the lines that install the list in a script or manifest. Its entries may also be files with requirements.
fn lines_for_list(source: &PythonSource) -> Result<Vec<String>, String> {
    let [script_dir, dir] = search_dirs(source);
    let dirs = [script_dir.as_path(), dir.as_path()];
    let mut lines = Vec::new();
    for entry in &source.requirements {
        if let Some(file) = local_names::find_list(entry, &dirs) {
            lines.extend(lines_for_file(&dir, &file, 0)?);
        } else {
            local_names::check(entry, &dirs, "")?;
            let mut line = entry.clone();
            mark_path(&mut line);
            lines.push(line);
        }
    }
    Ok(lines)
}

/// Separates the extras from a path such as `pyproject.toml[server]`, unless a file has this name.
fn without_extras(path: &Path) -> Result<(PathBuf, String), String> {
    let written = path.file_name().unwrap_or_default().to_string_lossy();
    match split_extras(&written) {
        (_, extras) if extras.is_empty() || path.exists() => Ok((path.to_owned(), String::new())),
        (name @ ("pyproject.toml" | "uv.lock"), extras) => Ok((path.with_file_name(name), extras.to_owned())),
        (_, extras) => Err(format!(
            "expected extras only after pyproject.toml, found {written}: write `pyproject.toml{extras}`"
        )),
    }
}

/// Returns the lines that install a file. `room`: bytes that are left in the specification.
fn lines_for_file(dir: &Path, path: &Path, room: usize) -> Result<Vec<String>, String> {
    /// Bytes for the ID of the bundle, and for keys that are added later.
    const RESERVE: usize = 512;
    let (path, extras) = without_extras(path)?;
    let path = path.as_path();
    if path.is_dir() {
        return Err(format!(
            "expected a file, found the directory {}: name its requirements.txt or pyproject.toml",
            path.display()
        ));
    }
    let lines = read(path)?;
    let lock = path.with_file_name("uv.lock");
    let path = match path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
    {
        "pyproject.toml" if lock.exists() => &lock,
        "pyproject.toml" | "uv.lock" => path,
        name @ ("poetry.lock" | "pdm.lock" | "pylock.toml") => {
            return Err(format!(
                "expected pyproject.toml, found {name}: its versions then apply too"
            ));
        }
        name @ ("environment.yml" | "environment.yaml" | "conda.yaml") => {
            return Err(format!(
                "expected a requirements file or pyproject.toml, found {name}: name it in `conda` instead"
            ));
        }
        name @ ("Pipfile" | "Pipfile.lock" | "setup.py") => {
            return Err(format!(
                "expected a requirements file or pyproject.toml, found {name}: export it to one"
            ));
        }
        _ => {
            let stands_alone = |line: &String| check_requirement(line).is_ok() && !may_use_source(line);
            let fits = lines.len() < MAX_REQUIREMENTS && json_bytes(&lines) + RESERVE <= room;
            if fits && lines.iter().all(stands_alone) {
                let place = format!("{}: ", path.strip_prefix(dir).unwrap_or(path).display());
                for line in &lines {
                    local_names::check(line, &[path.parent().unwrap_or(dir), dir], &place)?;
                }
                return Ok(lines);
            }
            path
        }
    };
    let name = format!("{}{extras}", path.strip_prefix(dir).unwrap_or(path).display());
    let is_plain = name
        .chars()
        .all(|c| c.is_alphanumeric() || "._/".contains(c) || c == '-');
    Ok(vec![match is_plain {
        true => format!("-r {name}"),
        false => format!("-r '{}'", name.replace('\'', r#"'"'"'"#)),
    }])
}

/// Returns the lines of a requirements file.
fn read(path: &Path) -> Result<Vec<String>, String> {
    let text = mosec_files::text::read(path);
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(parse(&text))
}

/// Checks the files that the requirements refer to, with the code that reads them on the nodes.
fn inspect(source: &PythonSource, options: Options) -> Result<RequirementInputs, String> {
    let lines = &source.requirements;
    let uses_source = lines.iter().any(|line| may_use_source(line));
    let is_url = |line: &&String| !line.starts_with('-') && (line.contains("://") || line.contains("${"));
    let urls: Vec<_> = lines.iter().filter(is_url).cloned().collect();
    if !uses_source && urls.is_empty() {
        return Ok(RequirementInputs::default());
    }
    let requirements = Requirements {
        lines: lines.clone(),
        conda: Vec::new(),
        dir: source.dir.clone(),
        is_bundle: options.is_bundle,
    };
    // The caller is not async, but may run in a runtime, whose threads cannot block on another one.
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        runtime.block_on(requirements.inspect(&InheritedEnv::All, options.python))
    };
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    match result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
        // A manifest with only engines needs no Python on this host.
        Err(_) if !uses_source => Ok(RequirementInputs {
            unpinned: urls.into_iter().filter(|url| !url.contains("#sha256=")).collect(),
            ..Default::default()
        }),
        result => result,
    }
}

/// Prints a warning if the nodes are likely to have a Python that the project excludes. Only their logs can be certain.
fn report_other_python(source: &PythonSource, inputs: &RequirementInputs) {
    let required = &inputs.requires_python;
    let suits = |minor: &u32| allows_python(required, *minor);
    let found = match source.conda.iter().find_map(|line| python_versions(line)) {
        Some(chosen)
            if (0..WORKER_PYTHONS.end)
                .filter(suits)
                .any(|it| allows_python(chosen, it)) =>
        {
            return;
        }
        Some(chosen) if !required.is_empty() => format!("`conda` has python{chosen}"),
        _ if source.python.is_some() || source.conda_file().is_some() => return,
        // The images have the first version, and a local cluster has the second.
        _ if [WORKER_PYTHONS.start, inputs.python_minor].iter().all(suits) => return,
        _ => "each node uses its own version".into(),
    };
    super::print_warnings(&[format!(
        "pyproject.toml has requires-python = {required:?}, but {found}: choose one with `conda: [\"python{required}\"]`"
    )]);
}

/// Prints a warning about a file that lists packages, if the pipeline has no requirements.
fn report_unused_file(source: &PythonSource) {
    let dirs = search_dirs(source);
    let mut files = dirs.iter().flat_map(|dir| USUAL_FILES.map(|name| dir.join(name)));
    if let Some(file) = files.find(|file| file.is_file()) {
        let file = sanitize(&file.to_string_lossy());
        print_to_stderr(&format!(
            "warning: the nodes do not install {file}: if they lack its packages, add `--requirements {file}`, or set \
             `requirements` in the manifest or in Server()\n"
        ));
    }
}

/// Removes and returns requirements for `mosec` itself, which would replace the package that runs the workers.
///
/// Services written for MOSEC usually require the package `mosec`. It has the same modules as `mosec-cluster`.
fn remove_mosec(lines: &mut Vec<String>) -> Vec<String> {
    lines.extract_if(.., |line| is_mosec(line)).collect()
}

fn is_mosec(line: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let end = line.find(|c| !is_name_char(c)).unwrap_or(line.len());
    // Normalize the package name before comparing it.
    let name = line[..end].to_ascii_lowercase().replace(['_', '.'], "-");
    name == "mosec" || name == "mosec-cluster"
}

/// Joins continued lines, and removes comments and empty lines.
fn parse(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    // Text of the lines before, if they end with a backslash.
    let mut continued = String::new();
    for line in text.replace('\r', "\n").lines().chain([""]) {
        // Remove comments first, because a backslash in a comment does not continue the line.
        let line = std::mem::take(&mut continued) + &with_plain_blanks(without_comment(line));
        match line.strip_suffix('\\') {
            Some(line) => continued = line.to_owned(),
            None if line.trim().is_empty() => {}
            None => found.push(line.trim().to_owned()),
        }
    }
    found.iter_mut().for_each(mark_path);
    found
}

/// Adds `./` to a line that pip takes for a relative path, such as `vendor/x.whl`, so that all processes recognize it.
pub(super) fn mark_path(line: &mut String) {
    const ARCHIVES: [&str; 7] = [".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz"];
    let start = line.trim().split([';', '[', ' ']).next().unwrap_or_default();
    let is_file = start.contains(['/', '\\']) || ARCHIVES.iter().any(|end| start.ends_with(end));
    // pip replaces variables, so they may contain a URL.
    if is_file && !start.starts_with(['-', '.', '/']) && !start.contains([':', '$', '@']) {
        *line = format!("./{}", line.trim());
    }
}

/// Removes a comment. A comment starts at the beginning of the line or after a blank, because URLs may contain `#`.
fn without_comment(line: &str) -> &str {
    let is_comment_start = |at: usize| at == 0 || line[..at].ends_with([' ', '\t']);
    let comment = line
        .match_indices('#')
        .map(|(at, _)| at)
        .find(|&at| is_comment_start(at));
    comment.map_or(line, |at| &line[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_parsed_as_pip_does() {
        let text = "# what we need\nnumpy >= 2  # arrays\n\n  torch==2.5 \\\n  --hash=sha256:00 \\\n  --hash=sha256:11\n\
                    x @ https://example.org/x.zip#egg=x\n--no-index\nlast \\";
        let expected = [
            "numpy >= 2",
            "torch==2.5   --hash=sha256:00   --hash=sha256:11",
            "x @ https://example.org/x.zip#egg=x",
            "--no-index",
            "last",
        ];
        assert_eq!(parse(text), expected);
        assert_eq!(parse(""), [""; 0]);
    }

    #[test]
    fn comments_mark_local_files_and_reinstallations() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("vendor")).unwrap();
        let resolved = |line: &str, reinstalls| {
            let source = PythonSource {
                dir: dir.path().to_string_lossy().into_owned(),
                requirements: vec![line.into()],
                ..Default::default()
            };
            let mut spec = PipelineSpec::new("p".parse().unwrap(), source, Vec::new());
            let options = Options {
                flag: None,
                python: "python3",
                is_bundle: true,
                reinstalls,
                of_conda: &[],
            };
            resolve(&mut spec, None, options).unwrap();
            spec.source
        };
        assert!(resolved("-f vendor", true).has_requirement_files());
        let url = "x @ https://example.org/x.whl";
        assert!(resolved(url, true).requirements[1].starts_with(REINSTALL_COMMENT));
        assert_eq!(resolved(url, false).requirements, [url]);
    }

    #[test]
    fn requirements_for_mosec_are_removed() {
        let mut lines = [
            "mosec",
            "numpy",
            "Mosec[typed] >= 0.9",
            "mosec-extras",
            "mosec_cluster==1",
        ]
        .map(String::from)
        .to_vec();
        let removed = remove_mosec(&mut lines);
        assert_eq!(removed, ["mosec", "Mosec[typed] >= 0.9", "mosec_cluster==1"]);
        assert_eq!(lines, ["numpy", "mosec-extras"]);
    }

    #[test]
    fn only_short_files_without_references_become_their_lines() {
        let dir = tempfile::tempdir().unwrap();
        let lines = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            lines_for_file(dir.path(), &dir.path().join(name), 2000)
        };
        assert_eq!(
            lines("r.txt", "a\n-f /srv/wheels\n").unwrap(),
            ["a", "-f /srv/wheels"]
        );
        let (long, many) = (
            format!("a==1{}", " --hash=sha256:00".repeat(40)),
            "package\n".repeat(200),
        );
        for text in [
            "a\n-r more.txt",
            "vendor/x.whl",
            "-e .",
            "-f vendor",
            &long,
            &many,
        ] {
            assert_eq!(lines("r.txt", text).unwrap(), ["-r r.txt"], "{text}");
        }
        assert_eq!(lines("my r.txt", "-e .").unwrap(), ["-r 'my r.txt'"]);
        assert_eq!(lines("pyproject.toml", "").unwrap(), ["-r pyproject.toml"]);
        assert_eq!(lines("uv.lock", "").unwrap(), ["-r uv.lock"]);
        assert_eq!(lines("pyproject.toml", "").unwrap(), ["-r uv.lock"]);
        assert!(lines("Pipfile", "").is_err());
        let error = read(Path::new("/no/requirements.txt")).unwrap_err();
        assert!(error.starts_with("cannot read /no/requirements.txt: "), "{error}");
    }

    #[test]
    fn files_from_windows_and_tabs_are_read() {
        let text = "\u{feff}mosec\r\nnumpy\t==2.0\t# tab\r\n";
        let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [
            text.as_bytes(),
            &utf16,
            b"mosec # caf\xE9\nnumpy ==2.0",
            b"mosec\rnumpy ==2.0\n",
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            assert_eq!(read(file.path()).unwrap(), ["mosec", "numpy ==2.0"]);
        }
    }

    #[test]
    fn relative_paths_are_marked_but_urls_are_not() {
        for line in ["vendor/x.whl", "x-1-py3-none-any.whl", "libs\\x", "x.tar.gz[a]"] {
            assert_eq!(parse(line), [format!("./{line}")]);
        }
        for line in [
            "https://example.org/x.whl",
            "x@https://example.org/x.whl",
            "x @ git+ssh://git@example.org/x",
            "-f https://example.org/",
            "--find-links /srv/wheels",
            "--index-url=${INDEX}/simple",
            "zope.interface; os_name != 'a/b'",
        ] {
            assert_eq!(parse(line), [line]);
        }
    }
}
