//! Recognizes the projects of other platforms by their files, and finds the packages of a project.

use std::path::Path;

use mosec_manifest::conda_file::CondaFile;
use mosec_manifest::other_yaml::OtherYaml;

use super::imports::has_import;
use super::{Starter, apps, read};

/// Files that mark a project, the most specific first.
const MARKS: [&str; 8] = [
    "cog.yaml",
    "config.yaml",
    "README.md",
    "handler.py",
    "inference.py",
    "code/inference.py",
    "Dockerfile",
    "Containerfile",
];

pub(super) fn find(dir: &Path) -> Option<Starter> {
    MARKS.iter().find_map(|name| of_file(dir, name))
}

pub(super) fn of_file(dir: &Path, name: &str) -> Option<Starter> {
    let text = read(dir, name)?;
    match name {
        "cog.yaml" => cog(dir, &text),
        "config.yaml" => truss(dir, &text),
        "README.md" => Space::read(dir)?.starter(dir),
        "handler.py" if text.contains("class EndpointHandler") => Some(endpoint(dir)),
        "inference.py" if text.contains("def model_fn(") && dir.ends_with("code") => {
            Some(sagemaker(dir.parent()?, "code/inference.py"))
        }
        "inference.py" | "code/inference.py" if text.contains("def model_fn(") => Some(sagemaker(dir, name)),
        "Dockerfile" | "Containerfile" => Some(dockerfile(dir, name, port_in_dockerfile(&text))),
        _ if name.ends_with(".py") && has_import(&text, "cog") => of_file(dir, "cog.yaml"),
        _ => None,
    }
}

/// Adds the project's lists of packages. `needed`: requirements of the command, which projects often leave to their platform.
pub(super) fn add_packages(starter: &mut Starter, needed: &[String]) {
    let dir = starter.dir.clone();
    add_system_packages(starter);
    let files = ["requirements.txt", "code/requirements.txt", "pyproject.toml"].into_iter();
    let mut found = files.filter_map(|name| Some((name, read(&dir, name)?.to_lowercase())));
    let Some((file, text)) =
        found.find(|(name, text)| name.ends_with(".txt") || text.contains("dependencies"))
    else {
        starter.note("Add the packages that the code imports to `requirements`.");
        if !needed.is_empty() {
            starter.packages.set_list("requirements", needed);
        }
        return;
    };
    let is_listed = |requirement: &&String| {
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let mut words =
            lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c)));
        words.any(|word| Some(word) == requirement.split('=').next())
    };
    let missing = Vec::from_iter(needed.iter().filter(|it| !is_listed(it)).cloned());
    if missing.is_empty() {
        starter.packages.set("requirements", file);
    } else if file == "pyproject.toml" || text.contains("--hash") {
        starter.note(format!(
            "Add {} to {file}. For an extra, write pyproject.toml[NAME] below.",
            missing.join(" and ")
        ));
        starter.packages.set("requirements", file);
    } else {
        starter
            .packages
            .set_list("requirements", &[vec![file.to_owned()], missing].concat());
    }
}

fn add_system_packages(starter: &mut Starter) {
    let mut files = ["environment.yml", "environment.yaml", "packages.txt", "apt.txt"].into_iter();
    let file = files.find_map(|name| Some((name, read(&starter.dir, name)?)));
    let python = Space::read(&starter.dir).and_then(|space| space.python());
    match (file, python) {
        (Some((name, text)), Some(python)) if name.ends_with(".txt") => {
            let Ok(list) = CondaFile::parse(&text, name, false) else {
                return starter.packages.set("conda", name);
            };
            starter.note(format!(
                "`conda` has the names in {name}. They are Debian's, and conda-forge may have others."
            ));
            starter
                .packages
                .set_list("conda", &[vec![python], list.lines].concat());
        }
        (Some((name, _)), _) => starter.packages.set("conda", name),
        (None, Some(python)) => starter.packages.set_list("conda", &[python]),
        (None, None) => {}
    }
}

/// The settings of a Hugging Face Space, from the header of its README.
pub(super) struct Space(OtherYaml);

impl Space {
    fn read(dir: &Path) -> Option<Self> {
        let readme = read(dir, "README.md")?;
        let (header, _) = readme.trim_start().strip_prefix("---")?.split_once("\n---")?;
        OtherYaml::parse(header).filter(|it| it.has_key("sdk")).map(Self)
    }

    /// Returns the requirement for a framework, with its version if the project is a Space that names one.
    pub(super) fn requirement(dir: &Path, package: &str) -> String {
        let space = Self::read(dir).filter(|space| space.0.text("sdk") == Some(package));
        match space.as_ref().and_then(|space| space.version("sdk_version")) {
            Some(version) => format!("{package}=={version}"),
            None => package.to_owned(),
        }
    }

    fn python(&self) -> Option<String> {
        self.version("python_version")
            .map(|version| format!("python={version}"))
    }

    fn version(&self, key: &str) -> Option<&str> {
        let is_version = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
        self.0
            .text(key)
            .filter(is_version)
            .filter(|text| text.starts_with(char::is_numeric))
    }

    fn starter(&self, dir: &Path) -> Option<Starter> {
        const DEFAULT_PORT: u16 = 7860;
        let file = self.0.text("app_file").unwrap_or("app.py");
        let mut starter = match self.0.text("sdk")? {
            "gradio" => match apps::recognize(dir, file) {
                Some(starter) => starter,
                None => apps::gradio(dir, file, &read(dir, file)?),
            },
            "streamlit" => apps::streamlit(dir, file),
            "docker" => {
                let port = self.0.text("app_port").and_then(|port| port.parse().ok());
                dockerfile(dir, "Dockerfile", port.or(Some(DEFAULT_PORT)))
            }
            _ => return None,
        };
        starter.kind += " of a Hugging Face Space";
        Some(starter)
    }
}

/// `build`: the command that builds the image, without its name.
fn image(kind: &str, dir: &Path, build: &str, port: u16) -> Starter {
    let mut starter = Starter::new(kind, dir);
    // Names of images cannot have several separators in a row.
    let image = starter.name.replace('_', "-");
    starter.note(format!("First build the image: {build} {image}"));
    starter.note("For nodes on other hosts, push it to a registry, and write its full name in `image`.");
    starter.stage.set("image", &image);
    starter.stage.set_number("port", port);
    starter
}

fn dockerfile(dir: &Path, name: &str, port: Option<u16>) -> Starter {
    let build = match name {
        "Dockerfile" => "docker build . -t",
        _ => "podman build . -t",
    };
    let mut starter = image(
        &format!("a project with a {name}"),
        dir,
        build,
        port.unwrap_or(8000),
    );
    if port.is_none() {
        starter.note(format!(
            "The {name} exposes no port: set `port` to the one on which the app listens."
        ));
    }
    starter.note("If the app needs a GPU, add `gpus: 1` to the stage.");
    starter.note("The route publishes all paths. If some stop the app or unload its model, as in KServe, list only the others.");
    starter
}

/// Returns the first port that the last stage of a Dockerfile exposes.
fn port_in_dockerfile(text: &str) -> Option<u16> {
    let mut port = None;
    for line in text.to_lowercase().lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("from") => port = None,
            Some("expose") => {
                port = port.or_else(|| words.find_map(|word| word.trim_end_matches("/tcp").parse().ok()));
            }
            _ => {}
        }
    }
    port.filter(|&port| port != 0)
}

fn is_true(value: Option<&str>) -> bool {
    value.is_some_and(|text| ["true", "yes"].contains(&text.to_lowercase().as_str()))
}

fn cog(dir: &Path, text: &str) -> Option<Starter> {
    let config = OtherYaml::parse(text).filter(|it| !it.has_key("stages"))?;
    let mut starter = image("a Cog model", dir, "cog build -t", 5000);
    let concurrency = config.text("concurrency.max").and_then(|max| max.parse().ok());
    starter.stage.set("health", "/health-check");
    starter.stage.set("health_contains", "READY");
    starter
        .stage
        .set_number("max_concurrency", concurrency.unwrap_or(1).max(1));
    starter.stage.set_number("busy_status", 409);
    if is_true(config.text("build.gpu")) {
        starter.stage.set_number("gpus", 1);
    }
    // The route `/` would also publish `/shutdown`.
    starter.route = "/predictions";
    Some(starter)
}

fn truss(dir: &Path, text: &str) -> Option<Starter> {
    let config = OtherYaml::parse(text).filter(|it| !it.has_key("stages"))?;
    // Many programs have a config.yaml, also with the key `model_name`.
    let keys = ["docker_server", "trt_llm", "external_package_dirs"];
    let has_class = read(dir, "model/model.py").is_some_and(|code| code.contains("def predict("));
    let has_settings =
        ["python_version", "resources", "requirements", "model_name"].map(|key| config.has_key(key));
    let is_truss = keys.iter().any(|key| config.has_key(key)) || (has_class && has_settings.contains(&true));
    if !is_truss {
        return None;
    }
    let mut starter = image("a Truss", dir, "truss image build --tag", 8080);
    starter.note("Clients call /v1/models/model:predict.");
    starter.stage.set("health", "/v1/models/model");
    starter.route = "/v1";
    let accelerator = config.text("resources.accelerator");
    if accelerator.is_some() || is_true(config.text("resources.use_gpu")) {
        let count = accelerator.and_then(|name| name.split_once(':')?.1.parse().ok());
        starter.stage.set_number("gpus", count.unwrap_or(1));
    }
    Some(starter)
}

/// `code`: the methods of a worker that calls the project's functions.
fn with_worker(kind: &str, dir: &Path, import: &str, code: &[&str], route: &'static str) -> Starter {
    let mut starter = Starter::new(kind, dir);
    add_packages(&mut starter, &[]);
    starter.note("First save these lines as adapter.py. They take and return JSON:");
    starter.note(format!("  {import}"));
    starter.note("  from mosec import Worker");
    starter.note("  class Adapter(Worker):");
    for line in code {
        starter.note(format!("      {line}"));
    }
    starter.stage.set("worker", "adapter:Adapter");
    starter.route = route;
    starter
}

fn endpoint(dir: &Path) -> Starter {
    let code = [
        "def __init__(self):",
        "    self.handler = EndpointHandler('.')",
        "def forward(self, data):",
        "    return self.handler(data)",
    ];
    let (kind, import) = (
        "a handler for Inference Endpoints",
        "from handler import EndpointHandler",
    );
    with_worker(kind, dir, import, &code, "/inference")
}

fn sagemaker(dir: &Path, file: &str) -> Starter {
    let script = read(dir, file).unwrap_or_default();
    let has = |function: &str| script.contains(&format!("def {function}("));
    let mut code = vec![
        "def __init__(self):",
        "    self.model = inference.model_fn('.')",
        "def forward(self, data):",
        match has("predict_fn") {
            true => "    return inference.predict_fn(data, self.model)",
            false => "    return self.model.predict(data).tolist()",
        },
    ];
    if has("input_fn") {
        code.push("def deserialize(self, body):");
        code.push("    return inference.input_fn(body.decode(), 'application/json')");
    }
    if has("output_fn") {
        code.push("def serialize(self, result):");
        code.push("    body = inference.output_fn(result, 'application/json')");
        code.push("    body = body[0] if isinstance(body, tuple) else body");
        code.push("    return body.encode() if isinstance(body, str) else body");
    }
    // `code` is also a module of the standard library.
    let import = match file {
        "inference.py" => "import inference",
        _ => "import sys; sys.path.insert(0, 'code'); import inference",
    };
    with_worker("a script for SageMaker", dir, import, &code, "/invocations")
}
