//! Reads libpq's password file, whose lines are `HOST:PORT:DATABASE:USER:PASSWORD`. All functions block.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::{Uid, User};
use tokio_postgres::Config;
use tokio_postgres::config::Host;

/// Returns the password for the only host of `config`.
pub(super) fn read(file: &Path, config: &Config) -> io::Result<String> {
    if file.metadata()?.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "other users have access to it: run `chmod 600` on it",
        ));
    }
    let text = mosec_files::text::read(file)?;
    let user = match config.get_user() {
        Some(user) => user.to_owned(),
        None => User::from_uid(Uid::effective())?
            .map(|user| user.name)
            .unwrap_or_default(),
    };
    let names = match &config.get_hosts()[0] {
        Host::Tcp(name) => vec![name.as_str()],
        Host::Unix(directory) => vec![directory.to_str().unwrap_or_default(), "localhost"],
    };
    let port = config.get_ports()[0].to_string();
    let database = config.get_dbname().unwrap_or(&user);
    text.lines()
        .find_map(|line| {
            names
                .iter()
                .find_map(|name| password_in(line, [name, &port, database, &user]))
        })
        .ok_or_else(|| {
            io::Error::other(format!(
                "it has no line for {}:{port}:{database}:{user}",
                names[0]
            ))
        })
}

fn password_in(mut line: &str, wanted: [&str; 4]) -> Option<String> {
    for value in wanted {
        let (field, rest) = split_field(line);
        line = rest.filter(|_| field == value || line.starts_with("*:"))?;
    }
    Some(split_field(line).0)
}

/// Returns the first field without its escapes, and the text after its colon.
fn split_field(line: &str) -> (String, Option<&str>) {
    let mut field = String::new();
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            ':' => return (field, Some(letters.as_str())),
            '\\' => field.push(letters.next().unwrap_or(letter)),
            _ => field.push(letter),
        }
    }
    (field, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_wildcards_and_escapes() {
        for (line, password) in [
            (r"\:\:1:5432:jobs:me:a\:b\\ #:rest", Some(r"a:b\ #")),
            ("*:*:*:*:*", Some("*")),
            ("#*:*:*:*:a", None),
            (r"\*:*:*:*:a", None),
            ("*:543:*:*:a", None),
            ("*:*:*:me", None),
        ] {
            assert_eq!(
                password_in(line, ["::1", "5432", "jobs", "me"]).as_deref(),
                password,
                "{line}"
            );
        }
    }
}
