//! Recognizes the apps of Python's web frameworks, which run as engines.

use std::path::Path;

use super::imports::has_import;
use super::packages::add_packages;
use super::space::Space;
use super::text::argument;
use super::{Starter, read};

/// Usual names of an app's main file.
const MAIN_FILES: [&str; 9] = [
    "app.py",
    "main.py",
    "server.py",
    "api.py",
    "service.py",
    "streamlit_app.py",
    "wsgi.py",
    "app/main.py",
    "app/__init__.py",
];

#[derive(Clone, Copy)]
enum Interface {
    Asgi,
    Wsgi,
}

/// The class of each framework's apps. Its package has the same name in lower case.
const FRAMEWORKS: [(&str, Interface); 6] = [
    ("FastAPI", Interface::Asgi),
    ("Starlette", Interface::Asgi),
    ("Litestar", Interface::Asgi),
    ("Quart", Interface::Asgi),
    ("Flask", Interface::Wsgi),
    ("Bottle", Interface::Wsgi),
];

pub(super) fn find(dir: &Path) -> Option<Starter> {
    MAIN_FILES.iter().find_map(|file| recognize(dir, file))
}

/// Recognizes a script. If it is in a package, the project is the directory above that.
pub(super) fn of_script(dir: &Path, name: &str) -> Option<Starter> {
    let root = dir.ancestors().find(|dir| !dir.join("__init__.py").is_file())?;
    recognize(root, dir.join(name).strip_prefix(root).ok()?.to_str()?)
}

/// `file`: path of the main file in `dir`.
pub(super) fn recognize(dir: &Path, file: &str) -> Option<Starter> {
    let code = read(dir, file)?;
    let has_gradio = has_import(&code, "gradio");
    if has_gradio && code.contains(".launch(") {
        return Some(gradio(dir, file, &code));
    }
    if has_import(&code, "streamlit") {
        return Some(streamlit(dir, file));
    }
    bentoml(dir, file, &code)
        .or_else(|| web_app(dir, file, &code))
        .or_else(|| has_gradio.then(|| gradio(dir, file, &code)))
}

pub(super) fn gradio(dir: &Path, file: &str, code: &str) -> Starter {
    let mut starter = Starter::new("a Gradio app", dir);
    starter.starts_itself = code.contains(".launch(");
    for name in ["server_port", "server_name", "share=True"] {
        if code.contains(name) {
            starter.note(format!(
                "Remove {name} from launch(), so that only the gateway reaches the app."
            ));
        }
    }
    add_packages(&mut starter, &[Space::requirement(dir, "gradio")]);
    let command = format!("env GRADIO_SERVER_PORT={{port}} python {}", argument(file));
    starter.stage.set("engine", &command);
    starter.stage.set("sessions", "cookie");
    starter
}

pub(super) fn streamlit(dir: &Path, file: &str) -> Starter {
    let mut starter = Starter::new("a Streamlit app", dir);
    add_packages(&mut starter, &[Space::requirement(dir, "streamlit")]);
    let flags = "--server.address 127.0.0.1 --server.port {port} --server.headless true";
    starter
        .stage
        .set("engine", &format!("streamlit run {} {flags}", argument(file)));
    starter.stage.set("sessions", "cookie");
    starter
}

fn bentoml(dir: &Path, file: &str, code: &str) -> Option<Starter> {
    let (_, decorated) = code.rsplit_once("@bentoml.service")?;
    let class = decorated.lines().find_map(|line| line.strip_prefix("class "))?;
    let mut starter = Starter::new("a BentoML service", dir);
    add_packages(&mut starter, &["bentoml".into()]);
    let service = argument(&format!("{}:{}", module_of(file), identifier(class)));
    let command = format!("bentoml serve {service} --host 127.0.0.1 --port {{port}} --do-not-track");
    starter.stage.set("engine", &command);
    starter.stage.set("health", "/readyz");
    Some(starter)
}

fn web_app(dir: &Path, file: &str, code: &str) -> Option<Starter> {
    let (class, interface, app) = FRAMEWORKS.iter().find_map(|&(class, interface)| {
        let app = find_app(code, class).filter(|_| has_import(code, &class.to_lowercase()))?;
        Some((class, interface, app))
    })?;
    let mut starter = Starter::new(&format!("a {class} app"), dir);
    let starts = ["uvicorn.run(".to_owned(), format!("{}.run(", app.variable)];
    starter.starts_itself = starts.iter().any(|call| code.contains(call));
    let name = format!("{}:{}", module_of(file), app.factory.unwrap_or(app.variable));
    let (server, arguments) = match (interface, app.factory) {
        (Interface::Asgi, None) => ("uvicorn", format!("{} --uds {{socket}}", argument(&name))),
        (Interface::Asgi, Some(_)) => (
            "uvicorn",
            format!("{} --factory --uds {{socket}}", argument(&name)),
        ),
        (Interface::Wsgi, factory) => {
            let name = argument(&(name + factory.map_or("", |_| "()")));
            (
                "gunicorn",
                format!("{name} --bind 127.0.0.1:{{port}} --threads 8 --timeout 0"),
            )
        }
    };
    add_packages(&mut starter, &[class.to_lowercase(), server.to_owned()]);
    starter.stage.set("engine", &format!("{server} {arguments}"));
    if has_import(code, "gradio") {
        starter.stage.set("sessions", "cookie");
    }
    Some(starter)
}

/// The place in a module where an app is created.
struct App<'a> {
    variable: &'a str,
    /// The function that creates it, unless the module has it in `variable`.
    factory: Option<&'a str>,
}

fn find_app<'a>(code: &'a str, class: &str) -> Option<App<'a>> {
    let assigned_from = |line: &'a str, callee: &str| {
        let (target, value) = line.split_once('=')?;
        let called = value.split_once('(')?.0.trim().rsplit('.').next()?;
        Some(identifier(target.trim_start())).filter(|name| called == callee && !name.is_empty())
    };
    let in_module = |callee: &str| {
        let mut lines = code.lines().filter(|line| !line.starts_with([' ', '\t']));
        let variable = lines.find_map(|line| assigned_from(line, callee))?;
        Some(App {
            variable,
            factory: None,
        })
    };
    if let Some(app) = in_module(class) {
        return Some(app);
    }
    let mut factory = None;
    for line in code.lines() {
        if line.starts_with(char::is_alphabetic) {
            factory = line.strip_prefix("def ").map(identifier);
        }
        let returned = line.contains(&format!("return {class}(")).then_some("app");
        if let Some(function) = factory
            && let Some(variable) = assigned_from(line, class).or(returned)
        {
            return in_module(function).or(Some(App { variable, factory }));
        }
    }
    None
}

/// Returns the name at the start of a text.
fn identifier(text: &str) -> &str {
    let is_end = |c: char| !c.is_alphanumeric() && c != '_';
    text.split(is_end).next().unwrap_or_default()
}

fn module_of(file: &str) -> String {
    let path = file.rsplit_once('.').map_or(file, |(path, _)| path);
    path.trim_end_matches("/__init__").replace('/', ".")
}
