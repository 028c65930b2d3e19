//! Finds a field in a complete `multipart/form-data` body (RFC 7578), without copying its files. Pure.

use memchr::memmem;

/// Parts with more headers are skipped. RFC 7578 defines three.
const MAX_PART_HEADERS: usize = 16;

/// Returns the boundary if the content type is that of a form.
pub(crate) fn boundary(content_type: &str) -> Option<&str> {
    let (kind, _) = content_type.split_once(';')?;
    parameter(content_type, "boundary").filter(|_| kind.trim().eq_ignore_ascii_case("multipart/form-data"))
}

/// Returns the values of all complete parts with this name.
pub(super) fn values<'a>(body: &'a [u8], boundary: &str, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let delimiter = format!("\r\n--{boundary}").into_bytes();
    let ends = memmem::find_iter(body, &delimiter).into_owned();
    // The first delimiter needs no line break before it.
    let mut start = body.starts_with(&delimiter[2..]).then_some(delimiter.len() - 2);
    let parts = ends.filter_map(move |end| body.get(start.replace(end + delimiter.len())?..end));
    parts.filter_map(move |part| value_of(part, name))
}

/// Returns the content of a part if it has this name. `part` begins with the rest of its delimiter's line.
fn value_of<'a>(part: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let part = part.get(memchr::memchr(b'\n', part)? + 1..)?;
    let mut headers = [httparse::EMPTY_HEADER; MAX_PART_HEADERS];
    let httparse::Status::Complete((length, headers)) = httparse::parse_headers(part, &mut headers).ok()?
    else {
        return None;
    };
    let disposition = headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-disposition"))?;
    let found = parameter(std::str::from_utf8(disposition.value).ok()?, "name")?;
    part.get(length..).filter(|_| found == name)
}

/// Returns a parameter of a header such as `form-data; name="a"`, without its quotes.
fn parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut is_quoted = false;
    let parameters = header.split(move |character| {
        is_quoted ^= character == '"';
        character == ';' && !is_quoted
    });
    let mut pairs = parameters.filter_map(|parameter| parameter.split_once('='));
    let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn only_forms_have_a_boundary() {
        assert_eq!(boundary("multipart/form-data;boundary=a"), Some("a"));
        assert_eq!(
            boundary(r#"Multipart/Form-Data; charset=utf-8; Boundary="a=b""#),
            Some("a=b")
        );
        assert_eq!(boundary("multipart/form-data"), None);
        assert_eq!(boundary("application/json; boundary=a"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn files_and_cuts_never_change_the_value(
            preamble in "(text\r\n)?",
            file in "(\r\n|--X|x--XY|content-disposition: form-data; name=model|\0){0,9}",
            // .NET sends a content type first, and no quotes.
            head in r#"(Content-Type: text/plain\r\n)?[cC]ontent-Disposition: form-data; ?name=(model|"model")"#,
            position in 0..3usize,
            cut in 0..600usize,
        ) {
            let file = format!("content-disposition: form-data; filename=\"; name=model;\"; name=f\r\n\r\n{file}");
            let mut parts = vec![file; 2];
            parts.insert(position, format!("{head}\r\n\r\na/b"));
            let body = format!("{preamble}--XY\r\n{}\r\n--XY--\r\n", parts.join("\r\n--XY\r\n")).into_bytes();
            prop_assert_eq!(Vec::from_iter(values(&body, "XY", "model")), [b"a/b"]);
            prop_assert!(values(&body[..cut.min(body.len())], "XY", "model").all(|value| value == b"a/b"));
        }
    }
}
