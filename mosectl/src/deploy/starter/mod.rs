//! Recognizes a project that was written for another server, and writes a manifest to begin with.
//!
//! [`apps`] knows the web frameworks, and [`projects`] the files of other platforms. Both only read files, and run nothing.

mod apps;
mod imports;
mod packages;
mod projects;
mod space;
mod text;

use std::path::{Path, PathBuf};

use mosec_cli::failure::{Exit, Failure};
use mosec_types::PipelineName;

use self::text::Section;
use super::extension::extension_of;
use super::script::derive_pipeline_name;

/// A recognized project, and the parts of its manifest.
#[derive(Debug)]
pub(crate) struct Starter {
    /// Such as `a Gradio app`.
    kind: String,
    /// Absolute path of the project.
    pub(crate) dir: PathBuf,
    pub(crate) name: String,
    /// Whether running the script would start its own server, and so never end.
    starts_itself: bool,
    /// Steps that the user must take first. These lines become comments.
    notes: Vec<String>,
    packages: Section,
    stage: Section,
    route: &'static str,
}

impl Starter {
    fn new(kind: &str, dir: &Path) -> Self {
        let name = derive_pipeline_name(&dir.join("app.py"));
        Self {
            kind: kind.to_owned(),
            dir: dir.to_owned(),
            name: name.as_ref().map_or("app", PipelineName::as_str).to_owned(),
            starts_itself: false,
            notes: Vec::new(),
            packages: Section::default(),
            stage: Section::default(),
            route: "/",
        }
    }

    /// Recognizes a directory, or a file that does not use this server.
    pub(crate) fn find(path: &Path) -> Option<Self> {
        // The name of a directory such as `..` is in its real path.
        if path.is_dir() {
            let dir = path.canonicalize().ok()?;
            return projects::find(&dir).or_else(|| apps::find(&dir));
        }
        let name = path.file_name()?.to_str()?;
        let dir = std::path::absolute(path).ok()?.parent()?.canonicalize().ok()?;
        if extension_of(path) != "py" {
            return projects::of_file(&dir, name);
        }
        if imports::reaches_mosec(&dir, name) {
            return None;
        }
        apps::of_script(&dir, name).or_else(|| projects::of_file(&dir, name))
    }

    pub(crate) fn starts_itself(&self) -> bool {
        self.starts_itself
    }

    /// Returns the manifest. `source`: the project's directory, unless the manifest is in it.
    pub(crate) fn to_yaml(&self, source: Option<&str>) -> String {
        let mut top = Section::default();
        top.set("pipeline", &self.name);
        if let Some(source) = source {
            top.set("source", source);
        }
        let mut yaml = String::from_iter(self.notes.iter().map(|note| text::comment(note)));
        yaml += &top.to_yaml("");
        yaml += &self.packages.to_yaml("");
        yaml += "stages:\n  - name: app\n";
        yaml += &self.stage.to_yaml("    ");
        yaml += &format!("routes: [{{path: {}}}]", self.route);
        if self.route == "/" {
            yaml += "  # beside other apps, add a `host`, or write {path: /app, strip: /app}";
        }
        yaml + "\n"
    }

    /// Returns the error for a command that has got `path`.
    pub(super) fn into_failure(self, path: &Path, exit: Exit) -> Failure {
        let error = anyhow::anyhow!("{} is {}, which needs a manifest", path.display(), self.kind);
        Failure::new(exit, error).hint(format!(
            "save this as {}, check it, and deploy that file:\n\n{}",
            self.dir.join("pipeline.yaml").display(),
            self.to_yaml(None).trim_end()
        ))
    }

    fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }
}

/// Returns the text of a file in the project, if it has one.
fn read(dir: &Path, name: &str) -> Option<String> {
    let path = dir.join(name);
    path.is_file()
        .then(|| mosec_files::text::read_with_guess(&path).ok())?
}
