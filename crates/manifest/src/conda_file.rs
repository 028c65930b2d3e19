//! Reads the file that `conda` names: an `environment.yml`, an explicit lock file or a plain list. Pure.

use mosec_types::requirements::hide_passwords;
use mosec_types::spec::conda::{CHANNEL, FILE, SELECTOR, check_line, from_debian};

use crate::yaml::{Key, Node, Position, Value};

/// Files in which Hugging Face Spaces, Streamlit, Binder and Heroku expect packages of Debian.
const DEBIAN_LISTS: [&str; 3] = ["packages.txt", "apt.txt", "Aptfile"];

/// The line of a mistake, and its description.
type Mistake = (Position, String);

/// The content of such a file.
#[derive(Debug, Default)]
pub struct CondaFile {
    /// Lines for [`PythonSource::conda`](mosec_types::spec::PythonSource::conda).
    pub lines: Vec<String>,
    /// Requirements, whose paths are relative to the file.
    pub pip: Vec<String>,
    pub variables: Vec<(String, String)>,
    pub warnings: Vec<String>,
}

impl CondaFile {
    /// `name`: path of the file in the source directory. An error begins with it and the line.
    pub fn parse(text: &str, name: &str, has_workers: bool) -> Result<Self, String> {
        let mut file = Self::default();
        let result = match text.lines().any(|line| line.trim() == "@EXPLICIT") {
            true => file.read_lock(text, name, has_workers),
            false if is_plain_list(text, name) => file.read_list(text, name, has_workers),
            false => file.read_environment(text, name, has_workers),
        };
        result.map(|()| file).map_err(|(position, problem)| {
            let line = position.map_or(1, |(line, _)| line);
            hide_passwords(&format!("{name}:{line}: {problem}"))
        })
    }

    /// Only checks the packages. The nodes read them, because they may not fit into a specification.
    fn read_lock(&mut self, text: &str, name: &str, has_workers: bool) -> Result<(), Mistake> {
        let mut has_python = false;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            // conda-lock writes these comments.
            let pip = line
                .strip_prefix("# pip ")
                .filter(|it| it.contains(" @ ") || it.contains("=="));
            self.pip.extend(pip.map(str::to_owned));
            if line.is_empty() || line.starts_with(['#', '@']) {
                continue;
            }
            let at = |problem| (Some((number, 1)), problem);
            check_line(line, has_workers).map_err(at)?;
            let archive = line.rsplit_once('/').unwrap_or_default().1;
            let [_build, version, package] = Vec::from_iter(archive.rsplitn(3, '-'))[..] else {
                return Err(at(format!(
                    "expected the URL of a package, found {line:?}: lock the environment again"
                )));
            };
            check_line(&format!("{package}={version}"), has_workers).map_err(at)?;
            has_python |= package == "python";
            // micromamba ignores a hash that it does not recognize.
            let hash = archive
                .split_once('#')
                .map(|(_, hash)| hash.trim_start_matches("sha256:"));
            let is_valid =
                |hash: &str| matches!(hash.len(), 32 | 64) && hash.chars().all(|c| c.is_ascii_hexdigit());
            if let Some(hash) = hash.filter(|hash| !is_valid(hash)) {
                return Err(at(format!(
                    "expected an MD5 or SHA-256 hash, found {hash:?}: lock the environment again"
                )));
            }
            if hash.is_none() && self.warnings.is_empty() {
                self.warnings.push(format!(
                    "{name}:{number}: {package} has no hash: write the file with `conda list --explicit --md5`"
                ));
            }
        }
        self.lines.push(format!("{FILE}{name}"));
        let problem = "expected the package python: add it, and lock the environment again";
        has_python.then_some(()).ok_or((None, problem.into()))
    }

    /// Reads a list such as the `packages.txt` of a Space, or the output of `conda list --export`.
    fn read_list(&mut self, text: &str, name: &str, has_workers: bool) -> Result<(), Mistake> {
        for (number, line) in (1..).zip(text.lines()) {
            let line = crate::yaml::with_plain_blanks(line.split('#').next().unwrap_or_default());
            let words = Vec::from_iter(line.split_whitespace());
            // apt takes several names in a line, and conda takes a version after a blank.
            let is_name = |word: &&str| word.starts_with(char::is_alphabetic);
            let packages = match words.iter().all(is_name) {
                true => words,
                false => vec![line.trim()],
            };
            for mut package in packages {
                let at = |problem| (Some((number, 1)), problem);
                check_line(package, has_workers).map_err(at)?;
                if package.starts_with(FILE) || ["apt", "apt-get", "sudo"].contains(&package) {
                    return Err(at(format!(
                        "expected a package, found {:?}: list only names",
                        line.trim()
                    )));
                }
                if let Some(plain) = without_debian_suffix(package) {
                    self.warnings.push(format!(
                        "{name}:{number}: using `{plain}` instead of `{package}`, because conda-forge has other builds than Debian"
                    ));
                    package = plain;
                }
                self.lines.push(package.to_owned());
            }
        }
        let unknown = self.lines.iter().filter(|line| from_debian(line).is_none());
        let unknown = Vec::from_iter(unknown.map(String::as_str)).join(", ");
        if is_debian_list(name) && !unknown.is_empty() {
            self.warnings.push(format!(
                "{name}: the nodes do not run apt, but install the packages of conda-forge with these names: {unknown}; \
                 if one is missing or is another program there, list the right names in `conda`"
            ));
        }
        Ok(())
    }

    fn read_environment(&mut self, text: &str, name: &str, has_workers: bool) -> Result<(), Mistake> {
        const EXPECTED: &str =
            "expected an environment.yml with `dependencies`, or a lock file with @EXPLICIT";
        // These files may be too large for the parser.
        for (key, tool, command) in [
            (
                "package:",
                "conda-lock",
                "conda-lock render --kind explicit --platform linux-64",
            ),
            (
                "environments:",
                "Pixi",
                "pixi workspace export conda-explicit-spec --platform linux-64 .",
            ),
        ] {
            if text.lines().any(|line| line.trim_end() == key) {
                return Err((
                    None,
                    format!("{EXPECTED}, found a file of {tool}: name the result of `{command}`"),
                ));
            }
        }
        let (tree, _) = Node::parse(text).map_err(|error| (error.position, error.message))?;
        if !tree.has_key("", "dependencies") {
            let found = tree.value.describe();
            return Err((
                None,
                format!("{EXPECTED}, found {found}: write one with `conda env export --from-history`"),
            ));
        }
        for (key, value) in entries(&tree)? {
            match key.text.as_str() {
                "channels" => items(value)
                    .iter()
                    .try_for_each(|it| self.add(CHANNEL, it, has_workers))?,
                "dependencies" => self.add_dependencies(value, has_workers)?,
                "variables" => {
                    for (key, value) in entries(value)? {
                        self.variables.push((key.text.clone(), text_of(value)?));
                    }
                }
                "name" | "prefix" | "platforms" => {}
                other => self.warnings.push(format!(
                    "{name}: ignoring the key {other:?}: only channels, dependencies and variables apply"
                )),
            }
        }
        if self.lines.is_empty() {
            self.lines.push("python".into());
        }
        Ok(())
    }

    fn add_dependencies(&mut self, list: &Node, has_workers: bool) -> Result<(), Mistake> {
        for item in items(list) {
            let Ok(sections) = entries(item) else {
                self.add("", item, has_workers)?;
                continue;
            };
            for (key, value) in sections {
                match key.text.as_str() {
                    "pip" if value.value == Value::Null => {
                        return Err((
                            key.position,
                            "expected requirements below `pip:`: indent them, or remove this line".into(),
                        ));
                    }
                    "pip" => self
                        .pip
                        .extend(items(value).iter().map(text_of).collect::<Result<Vec<_>, _>>()?),
                    "sel(unix)" => self.add_dependencies(value, has_workers)?,
                    "sel(linux)" => self.add_for_system("linux", value, has_workers)?,
                    "sel(osx)" => self.add_for_system("osx", value, has_workers)?,
                    "sel(win)" => {}
                    other => {
                        return Err((
                            key.position,
                            format!("expected a package or `pip:`, found `{other}:`: write {other}=VERSION"),
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Leaves the choice to each node, whose system may differ from the one that runs `mosectl`.
    fn add_for_system(&mut self, system: &str, list: &Node, has_workers: bool) -> Result<(), Mistake> {
        let first = self.lines.len();
        for item in items(list) {
            if let Ok([(key, _), ..]) = entries(item) {
                let problem = format!(
                    "expected a package in `sel({system})`, found `{}:`: move it out, and limit a requirement of pip \
                    with a marker such as `; sys_platform == 'linux'`",
                    key.text
                );
                return Err((key.position, problem));
            }
            self.add("", item, has_workers)?;
        }
        for line in &mut self.lines[first..] {
            line.extend([SELECTOR, system, "]"]);
        }
        Ok(())
    }

    fn add(&mut self, start: &str, node: &Node, has_workers: bool) -> Result<(), Mistake> {
        let line = format!(
            "{start}{}",
            crate::yaml::with_plain_blanks(&text_of(node)?).trim()
        );
        check_line(&line, has_workers).map_err(|problem| (node.position, problem))?;
        self.lines.push(line);
        Ok(())
    }
}

fn is_debian_list(name: &str) -> bool {
    DEBIAN_LISTS.contains(&name.rsplit('/').next().unwrap_or_default())
}

fn is_plain_list(text: &str, name: &str) -> bool {
    let is_environment = || Node::parse(text).is_ok_and(|(tree, _)| tree.has_key("", "dependencies"));
    (name.ends_with(".txt") || is_debian_list(name)) && !is_environment()
}

/// Returns the name in a text with a version or architecture of Debian, such as `ffmpeg=7:5.1.6-0` or `libgl1:amd64`.
fn without_debian_suffix(package: &str) -> Option<&str> {
    let (name, version) = package.split_once('=').unwrap_or((package, ""));
    let plain = name.trim_end_matches(":amd64").trim_end_matches(":arm64");
    let has_revision = version.contains(['-', ':']) && !version.contains('=') && !name.contains('[');
    (has_revision || plain != name).then_some(plain)
}

fn items(node: &Node) -> &[Node] {
    match &node.value {
        Value::List(items) => items,
        Value::Null => &[],
        _ => std::slice::from_ref(node),
    }
}

fn entries(node: &Node) -> Result<&[(Key, Node)], Mistake> {
    match &node.value {
        Value::Map(entries) => Ok(entries),
        Value::Null => Ok(&[]),
        other => Err((
            node.position,
            format!("expected lines such as `NAME: value`, found {}", other.describe()),
        )),
    }
}

fn text_of(node: &Node) -> Result<String, Mistake> {
    let problem = match &node.value {
        Value::Scalar(scalar) if !scalar.text.contains(mosec_files::text::UNREADABLE) => {
            return Ok(scalar.text.clone());
        }
        Value::Scalar(scalar) => format!("expected UTF-8, found {:?}: save the file as UTF-8", scalar.text),
        other => format!("expected a text, found {}: put it in quotes", other.describe()),
    };
    Err((node.position, problem))
}
