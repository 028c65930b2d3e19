//! Recognizes the projects of other platforms by their files.

use std::path::Path;

use mosec_manifest::other_yaml::OtherYaml;

use super::imports::has_import;
use super::packages::add_packages;
use super::space::Space;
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
        "README.md" => space(dir),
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

fn space(dir: &Path) -> Option<Starter> {
    const DEFAULT_PORT: u16 = 7860;
    let Space(header) = Space::read(dir)?;
    let file = header.text("app_file").unwrap_or("app.py");
    let mut starter = match header.text("sdk")? {
        "gradio" => match apps::recognize(dir, file) {
            Some(starter) => starter,
            None => apps::gradio(dir, file, &read(dir, file)?),
        },
        "streamlit" => apps::streamlit(dir, file),
        "docker" => {
            let port = header.text("app_port").and_then(|port| port.parse().ok());
            dockerfile(dir, "Dockerfile", port.or(Some(DEFAULT_PORT)))
        }
        _ => return None,
    };
    starter.kind += " of a Hugging Face Space";
    Some(starter)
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
