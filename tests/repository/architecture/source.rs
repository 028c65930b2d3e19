//! Finds the imports of a source file. Any path in the code counts as one, also in macros, but not in tests or comments.
//!
//! Modules and their items are written like files: `crate::keys::Keys` of the gateway is `gateway/src/keys/Keys`.

use std::path::{Path, PathBuf};

use proc_macro2::TokenTree::{self, Group, Ident, Punct};
use proc_macro2::{Delimiter, Spacing, TokenStream};

#[derive(Default)]
pub(crate) struct Source {
    /// Relative to the root of the workspace.
    pub(crate) file: PathBuf,
    pub(crate) module: PathBuf,
    /// The `src` directory of the crate.
    pub(crate) crate_root: PathBuf,
    /// A path that starts with another crate is below the module that uses it, such as `gateway/src/keys/tokio/spawn`.
    pub(crate) imports: Vec<PathBuf>,
    /// Modules that this file declares only for tests.
    pub(crate) test_modules: Vec<PathBuf>,
    /// Whether `#[path]` names a file nearby. Helpers that the tests of several crates share may use it.
    pub(crate) has_path_attribute: bool,
}

impl Source {
    pub(crate) fn parse(file: &Path, text: &str) -> anyhow::Result<Self> {
        let tokens = text.parse();
        let tokens = tokens.map_err(|error| anyhow::anyhow!("cannot parse {}: {error}", file.display()))?;
        let mut module = file.with_extension("");
        if module.ends_with("mod") || module.ends_with("lib") {
            module.pop();
        }
        let crate_root = file.ancestors().find(|dir| dir.ends_with("src"));
        let mut source = Self {
            file: file.into(),
            module: module.clone(),
            crate_root: crate_root.unwrap_or(file).into(),
            has_path_attribute: text
                .lines()
                .any(|line| line.trim_start().starts_with("#[path") && !line.contains("../../")),
            ..Self::default()
        };
        source.scan(tokens, &module);
        Ok(source)
    }

    fn scan(&mut self, tokens: TokenStream, module: &Path) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = &tokens[..];
        loop {
            rest = match rest {
                [] => return,
                [Punct(hash), Group(attribute), rest @ ..]
                    if hash.as_char() == '#' && is_for_tests(attribute) =>
                {
                    let (item, rest) = rest.split_at(item_length(rest));
                    if let [.., Ident(keyword), Ident(name), _] = item
                        && keyword == "mod"
                    {
                        self.test_modules.push(module.join(name.to_string()));
                    }
                    rest
                }
                [Ident(keyword), Ident(name), Group(body), rest @ ..] if keyword == "mod" => {
                    self.scan(body.stream(), &module.join(name.to_string()));
                    rest
                }
                // The path in `pub(in crate::state)` is not an import.
                [Ident(keyword), Group(_), rest @ ..] if keyword == "pub" => rest,
                [Ident(_), next @ ..] if strip_separator(next).is_some() => {
                    self.read_path(module.into(), rest)
                }
                [Group(group), rest @ ..] => {
                    self.scan(group.stream(), module);
                    rest
                }
                [_, rest @ ..] => rest,
            };
        }
    }

    /// Records the path at the start of `tokens`, or all paths of `a::{b, c}`. Returns the tokens after it.
    fn read_path<'a>(&mut self, mut path: PathBuf, tokens: &'a [TokenTree]) -> &'a [TokenTree] {
        let rest = match tokens {
            [Group(list), rest @ ..] => {
                let list = Vec::from_iter(list.stream());
                for branch in list.split_inclusive(|token| is_punct(token, ',')) {
                    self.read_path(path.clone(), branch);
                }
                return rest;
            }
            [Ident(name), rest @ ..] => {
                match name.to_string().as_str() {
                    "crate" => path.clone_from(&self.crate_root),
                    "super" => _ = path.pop(),
                    "self" => {}
                    name => path.push(name),
                }
                match strip_separator(rest) {
                    Some(rest) => return self.read_path(path, rest),
                    None => rest,
                }
            }
            // `*` or the arguments of a generic item.
            rest => rest,
        };
        self.imports.push(path);
        rest
    }
}

fn is_for_tests(attribute: &proc_macro2::Group) -> bool {
    let text = attribute.stream().to_string().replace(' ', "");
    text == "cfg(test)" || text.starts_with("cfg(all(test,")
}

/// Returns the number of tokens in the first item, statement or field.
fn item_length(tokens: &[TokenTree]) -> usize {
    let mut may_contain_commas = false;
    let end = tokens.iter().position(|token| match token {
        Ident(word) => {
            may_contain_commas |= ["fn", "impl", "struct", "enum", "type"]
                .iter()
                .any(|keyword| word == keyword);
            false
        }
        Group(group) => group.delimiter() == Delimiter::Brace,
        token => is_punct(token, ';') || (is_punct(token, ',') && !may_contain_commas),
    });
    end.map_or(tokens.len(), |end| end + 1)
}

/// Returns the tokens after `::`, if they start with it.
fn strip_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    match tokens {
        [Punct(first), second, rest @ ..] if first.as_char() == ':' && first.spacing() == Spacing::Joint => {
            is_punct(second, ':').then_some(rest)
        }
        _ => None,
    }
}

fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, Punct(punct) if punct.as_char() == expected)
}

#[test]
fn imports_are_found_everywhere_except_in_tests_and_comments() -> anyhow::Result<()> {
    for (text, expected) in [
        ("use crate::{c::{self, D as E}, f::*,};", "c c/D f"),
        ("use super::C; use self::d::E;", "a/C a/b/d/E"),
        ("fn f(x: crate::C) { m!(super::super::d::<u8>()) }", "C d"),
        ("mod inner { use super::super::C; }", "a/C"),
        (
            "/// [`crate::C`]\npub(in crate::a) const D: &str = \"crate::E\"; // crate::F",
            "",
        ),
        ("#[cfg(test)] mod tests { use crate::C; } use crate::D;", "D"),
        (
            "#[cfg(all(test, unix))] fn f<A, B>() { crate::c() } use crate::D;",
            "D",
        ),
        ("struct S { #[cfg(test)] c: crate::C, d: crate::D }", "D"),
        ("#[cfg(not(test))] use crate::C;", "C"),
    ] {
        let source = Source::parse(Path::new("src/a/b.rs"), text)?;
        let expected: Vec<_> = expected
            .split_whitespace()
            .map(|path| Path::new("src").join(path))
            .collect();
        assert_eq!(source.imports, expected, "{text}");
    }
    Ok(())
}
