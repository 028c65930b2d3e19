//! Finds the imports of Python code without running it.

use std::collections::BTreeSet;
use std::path::Path;

use super::read;

/// Returns the modules that the code may import. `from a import b` gives `a` and `a.b`.
pub(super) fn modules(code: &str) -> Vec<String> {
    let names = |list: &str| {
        let names = list.trim_start_matches([' ', '(']).split(',');
        Vec::from_iter(names.filter_map(|name| Some(name.split_whitespace().next()?.to_owned())))
    };
    let mut found = Vec::new();
    for statement in code
        .lines()
        .flat_map(|line| line.split('#').take(1).flat_map(|it| it.split(';')))
    {
        let statement = statement.trim();
        if let Some(list) = statement.strip_prefix("import ") {
            found.extend(names(list));
        } else if let Some((module, list)) = statement
            .strip_prefix("from ")
            .and_then(|it| it.split_once(" import"))
        {
            let module = module.trim();
            found.push(module.to_owned());
            found.extend(names(list).iter().map(|name| format!("{module}.{name}")));
        }
    }
    found
}

pub(super) fn has_import(code: &str, package: &str) -> bool {
    let modules = modules(code);
    modules
        .iter()
        .any(|module| module.split('.').next() == Some(package))
}

/// Returns whether a script imports `mosec`, itself or through other files of the project.
pub(super) fn reaches_mosec(dir: &Path, script: &str) -> bool {
    let (mut open, mut seen) = (vec![script.to_owned()], BTreeSet::new());
    while let Some(file) = open.pop() {
        let Some(code) = read(dir, &file) else { continue };
        if has_import(&code, "mosec") {
            return true;
        }
        let package = file.rsplit_once('/').map_or(".", |(package, _)| package);
        for module in modules(&code) {
            let path = module.trim_start_matches('.').replace('.', "/");
            let path = match module.starts_with('.') {
                true => format!("{package}/{path}"),
                false => path,
            };
            let files = [format!("{path}.py"), format!("{path}/__init__.py")].into_iter();
            // The real path ends cycles, also through links.
            open.extend(files.filter(|file| dir.join(file).canonicalize().is_ok_and(|it| seen.insert(it))));
        }
    }
    false
}
