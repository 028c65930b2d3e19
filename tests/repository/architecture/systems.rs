//! Checks that one module has all that differs between Linux and macOS (ADR 93).

use crate::workspace::source_files;

const MODULE: &str = "crates/os/src/";
/// The compiler for macOS finds the missing functions, but accepts these.
const WORDS: [&str; 5] = [
    "target_os",
    "target_vendor",
    "consts::OS",
    "\"/proc/",
    "(\"/proc\"",
];

#[test]
fn only_one_module_depends_on_the_system() -> anyhow::Result<()> {
    let mut found = Vec::new();
    for file in source_files()? {
        let path = file.to_string_lossy();
        let in_crate = path.rsplit("/src/").next().unwrap_or_default();
        if path.contains(MODULE) || in_crate.split('/').any(|name| name.starts_with("test")) {
            continue;
        }
        let text = std::fs::read_to_string(&file)?;
        let before_tests = text
            .split_once("\nmod tests {")
            .and_then(|(start, _)| start.rsplit_once("\n\n"));
        let source = before_tests
            .map_or(text.as_str(), |(source, _attributes)| source)
            .lines();
        let has_word = |line: &&str| WORDS.iter().any(|word| line.contains(word));
        found.extend(
            source
                .filter(has_word)
                .map(|line| format!("{path}: {}", line.trim())),
        );
    }
    assert!(found.is_empty(), "move this to {MODULE}: {found:#?}");
    Ok(())
}
