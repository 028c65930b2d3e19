//! Finds the lists of packages that a project has.

use mosec_manifest::conda_file::CondaFile;

use super::space::Space;
use super::{Starter, read};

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
