//! Rules for the lines of [`PythonSource::requirements`](crate::spec::PythonSource::requirements) that several
//! processes apply. The installer on the node reads the rest (ADR 38).

/// Start of a comment that `mosectl` adds, with the time, if a requirement can change while its line stays the same.
/// Nodes then create a new environment, because its name depends on all lines.
pub const REINSTALL_COMMENT: &str = "# installed again at ";

/// Returns whether a line refers to a local file in a way that earlier releases reject.
pub fn refers_to_file(line: &str) -> bool {
    let line = line.trim_start();
    let options = ["-r", "--requirement", "-c", "--constraint", "-e", "--editable"];
    options.iter().any(|option| line.starts_with(option))
        || line.starts_with(['.', '/'])
        || line.contains("file:")
}

/// Returns whether the result of a line may depend on files in the source directory.
pub fn may_use_source(line: &str) -> bool {
    let is_relative = |place: &str| {
        let place = place.trim_start_matches(['=', ' ', '"', '\'']);
        !place.starts_with(['/', '~', '$']) && !place.split(' ').next().unwrap_or_default().contains(':')
    };
    let line = format!(" {line}");
    let mut links = [" -f", " --find-links"]
        .into_iter()
        .flat_map(|option| line.split(option).skip(1));
    let named = line.split_once('@').filter(|(name, _)| !name.contains(':'));
    refers_to_file(&line)
        || line.contains("${PROJECT_ROOT}")
        || links.any(is_relative)
        || named.is_some_and(|(_, place)| is_relative(place))
}

/// Replaces the credentials and the query of each URL in a text by `****`.
///
/// The user name is hidden too, because it is often a token.
pub fn hide_passwords(text: &str) -> String {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let (mut url, next) = after.split_at(after.find(char::is_whitespace).unwrap_or(after.len()));
        result.extend([before, "://"]);
        if let Some(end) = end_of_credentials(url) {
            result.push_str("****");
            url = &url[end..];
        }
        // Another URL may follow without a blank, as in a JSON list.
        let length = url.find(['"', '\'', '`', '#']).unwrap_or(url.len());
        let length = length.min(url.find("://").unwrap_or(url.len()));
        match url[..length].split_once('?') {
            Some((path, _)) => result.extend([path, "?****"]),
            None => result.push_str(&url[..length]),
        }
        rest = &after[after.len() - next.len() - (url.len() - length)..];
    }
    result + rest
}

/// Returns the position of the `@` after the credentials of a URL without its scheme.
fn end_of_credentials(url: &str) -> Option<usize> {
    let authority = url.split('/').next().unwrap_or_default();
    let is_port = |text: &str| text.starts_with(|c: char| c.is_ascii_digit()) && text.parse::<u16>().is_ok();
    // A password with a `/` that is not escaped makes the URL invalid, and so appears in errors.
    let has_password = authority
        .rsplit_once(':')
        .is_some_and(|(_, end)| !is_port(end) && !end.ends_with(']'));
    authority
        .rfind('@')
        .or_else(|| url.find('@').filter(|_| has_password))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_relative_paths_and_files_use_the_source() {
        for line in [
            "-r other.txt",
            "--requirement=x",
            "-e .",
            "-cx",
            "./x.whl",
            "x @ file:///x",
            "x[a] @ vendor/x.whl",
            "-f vendor",
            "--no-index --find-links=./vendor",
        ] {
            assert!(may_use_source(line), "{line}");
        }
        for line in [
            "numpy",
            "x-f>=1",
            "--extra-index-url=https://a:b@example.org",
            "--require-hashes",
            "-f https://example.org/",
            "--find-links /srv/wheels",
            "x @ git+ssh://git@example.org/x@v1",
            "git+https://example.org/x@v1",
        ] {
            assert!(!may_use_source(line), "{line}");
        }
    }

    #[test]
    fn credentials_and_queries_are_hidden() {
        for (text, expected) in [
            (
                "-i https://ci:secret@h:8/simple x",
                "-i https://****@h:8/simple x",
            ),
            ("x @ git+https://token@h/x@v1", "x @ git+https://****@h/x@v1"),
            (
                "https://a:b@c@h/ https://a:b/c@h/",
                "https://****@h/ https://****@h/",
            ),
            (
                "https://h/x.whl?token=1#sha256=0",
                "https://h/x.whl?****#sha256=0",
            ),
            (
                r#"["http://a:b@h","http://c:d@h"]"#,
                r#"["http://****@h","http://****@h"]"#,
            ),
            ("git+https://h:8/x@v1 é", "git+https://h:8/x@v1 é"),
        ] {
            assert_eq!(hide_passwords(text), expected);
        }
    }

    proptest! {
        #[test]
        fn no_text_around_a_url_reveals_its_password(before in "[a-z:/@?\"é ]{0,12}", after in "[a-z:/@?\"é ]{0,12}") {
            let hidden = hide_passwords(&format!("{before} https://user:SECRET@host/{after}"));
            prop_assert!(!hidden.contains("SECRET"), "{hidden}");
        }
    }
}
