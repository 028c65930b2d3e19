//! Hot path. Reads the lines of a request's headers whose names begin with `@`. Pure.
//!
//! These lines are facts that one process passes to another. No header of a client can have such a name.

/// Returns the value of the first line with this name, wherever the line stands.
pub(super) fn find<'a>(headers: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut lines = headers.split(|&byte| byte == b'\n');
    lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))
}

/// Like [`find`], for a value that is a number.
pub(super) fn find_number<T: std::str::FromStr>(headers: &[u8], name: &str) -> Option<T> {
    str::from_utf8(find(headers, name)?).ok()?.parse().ok()
}
