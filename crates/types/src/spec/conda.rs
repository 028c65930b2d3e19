//! Rules for the lines of [`PythonSource::conda`](crate::spec::PythonSource::conda) (ADR 85).

use std::ops::Range;

use super::requirements::hide_passwords;

/// Start of a line with a channel.
pub const CHANNEL: &str = "--channel ";
/// Start of a line with a path in the source directory. `mosectl` replaces it, unless it names an explicit lock file.
pub const FILE: &str = "--file ";
/// Start of `# [linux]` or `# [osx]` after a package, which only the nodes with this system install.
pub const SELECTOR: &str = " # [";
/// Minor versions of Python 3 that can import `mosec`.
pub const WORKER_PYTHONS: Range<u32> = 11..100;

/// Packages of conda-forge, their other names in Debian, and the programs and libraries that errors mention.
const COMMON: [(&str, &[&str], &[&str]); 15] = [
    ("libgl", &["libgl1", "libgl1-mesa-glx"], &["libGL.so.1"]),
    (
        "libglib",
        &["libglib2.0-0", "libglib2.0-0t64"],
        &["libglib-2.0.so.0", "libgthread-2.0.so.0"],
    ),
    ("xorg-libsm", &["libsm6"], &["libSM.so.6"]),
    ("xorg-libxext", &["libxext6"], &["libXext.so.6"]),
    (
        "xorg-libxrender",
        &["libxrender1", "libxrender-dev"],
        &["libXrender.so.1"],
    ),
    ("libgomp", &["libgomp1"], &["libgomp.so.1"]),
    ("libmagic", &["libmagic1", "libmagic-dev"], &["libmagic"]),
    ("sox", &["libsox-dev", "libsox-fmt-all"], &["sox"]),
    ("ffmpeg", &[], &["ffmpeg", "ffprobe"]),
    (
        "tesseract",
        &["tesseract-ocr", "tesseract-ocr-eng", "libtesseract-dev"],
        &["tesseract"],
    ),
    ("poppler", &["poppler-utils"], &["pdfinfo", "pdftoppm"]),
    (
        "libsndfile",
        &["libsndfile1", "libsndfile1-dev"],
        &["libsndfile.so", "sndfile"],
    ),
    (
        "portaudio",
        &["libportaudio2", "portaudio19-dev"],
        &["PortAudio", "portaudio.h"],
    ),
    ("zbar", &["libzbar0"], &["zbar"]),
    (
        "cxx-compiler",
        &["build-essential", "g++"],
        &["cc", "gcc", "g++", "C compiler", "C++ compiler"],
    ),
];

/// Returns the package of conda-forge for a common package of Debian that has another name.
pub fn from_debian(name: &str) -> Option<&'static str> {
    let row = COMMON.iter().find(|(_, names, _)| names.contains(&name));
    row.map(|(package, ..)| *package)
}

/// Returns the remedy if an error says that a common program or library is missing.
pub fn hint(error: &str) -> Option<String> {
    const BEFORE: [&str; 3] = ["No such file or directory: '", "to find ", "No working "];
    const AFTER: [&str; 7] = [
        ": cannot open shared",
        ": No such file",
        "' failed: No such file",
        ": not found",
        " was not found",
        " library not found",
        " is not installed",
    ];
    let is_missing = |name: &&str| {
        error.match_indices(name).any(|(at, _)| {
            let (before, after) = (&error[..at], &error[at + name.len()..]);
            let is_word =
                !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric);
            is_word
                && (BEFORE.iter().any(|it| before.ends_with(it))
                    || AFTER.iter().any(|it| after.starts_with(it)))
        })
    };
    let (package, ..) = COMMON.iter().find(|(.., names)| names.iter().any(is_missing))?;
    Some(format!(
        "on a cluster, add `conda=[\"{package}\"]` to Server(), or `conda: [{package}]` to the manifest"
    ))
}

/// Returns the versions that a line such as `conda-forge::python>=3.12` asks for, if it is about Python.
pub fn python_versions(line: &str) -> Option<&str> {
    let rest = line.rsplit("::").next()?.trim().strip_prefix("python")?;
    rest.starts_with([' ', '=', '<', '>', '!', '~']).then_some(rest)
}

/// Returns whether versions in the notation of conda or pip include a release of Python 3.`minor`. Unknown notations do.
pub fn allows_python(versions: &str, minor: u32) -> bool {
    let holds = |clause: &str, version: [u32; 3]| {
        let number = clause.trim_start_matches([' ', '=', '<', '>', '!', '~']);
        let operator = clause[..clause.len() - number.len()].trim();
        let parts = number
            .split(['=', ' ', '*'])
            .next()
            .unwrap_or_default()
            .split('.');
        let given: Vec<u32> = parts.map_while(|part| part.parse().ok()).collect();
        let padded = [0, 1, 2].map(|index| given.get(index).copied().unwrap_or(0));
        match operator {
            _ if given.is_empty() => true,
            "<" => version < padded,
            "<=" => version <= padded,
            ">" => version > padded,
            ">=" => version >= padded,
            "!=" => !version.starts_with(&given),
            "~=" => version >= padded && version.starts_with(&given[..given.len() - 1]),
            _ => version.starts_with(&given),
        }
    };
    let allows =
        |all: &str| (0..40).any(|patch| all.split(',').all(|clause| holds(clause, [3, minor, patch])));
    versions.split('|').any(allows)
}

/// Checks one line. `has_workers`: whether a stage of the pipeline is not an engine.
///
/// # Errors
///
/// Returns a description of the problem.
pub fn check_line(line: &str, has_workers: bool) -> Result<(), String> {
    let mut shown = hide_passwords(line);
    if let Some((url, _token)) = shown.split_once("/t/").filter(|(url, _)| url.contains("http")) {
        shown = format!("{url}/t/****");
    }
    let name = line.strip_prefix(CHANNEL).unwrap_or(line);
    let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric() || "_/".contains(c));
    let is_too_old = |versions| {
        !WORKER_PYTHONS
            .into_iter()
            .any(|minor| allows_python(versions, minor))
    };
    let (expected, fix) = if shown != line {
        (
            "a URL without credentials",
            "move them to the .condarc of the agents",
        )
    } else if !is_name && !line.starts_with(FILE) {
        (
            "a package or `--channel NAME`",
            "write it as in \"ffmpeg>=7,<8\", with the quotes",
        )
    } else if has_workers && python_versions(line).is_some_and(is_too_old) {
        (
            "Python 3.11 or later for workers",
            "raise the version, or run the service as an engine",
        )
    } else {
        return Ok(());
    };
    Err(format!("expected {expected}, found {shown:?}: {fix}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn versions_are_read_in_both_notations() {
        for (versions, expected) in [
            ("=3.10", &[10][..]),
            ("=3.1", &[]),
            ("=3.10.14=hd12c33a_0_cpython", &[10]),
            (" 3.11.* *_cpython", &[11]),
            ("==3.12.*", &[12]),
            (" >= 3.8, <3.11", &[10]),
            (">3.11", &[11, 12]),
            ("<=3.11", &[10, 11]),
            ("~=3.11", &[11, 12]),
            ("~=3.11.4", &[11]),
            ("!=3.11.*", &[10, 12]),
            ("=3.10|3.12", &[10, 12]),
            ("=2.7", &[]),
            ("=3", &[10, 11, 12]),
            ("", &[10, 11, 12]),
        ] {
            let found = Vec::from_iter((10..13).filter(|&minor| allows_python(versions, minor)));
            assert_eq!(found, expected, "{versions}");
        }
    }

    #[test]
    fn only_engines_may_have_an_old_python() {
        assert!(check_line("conda-forge::python=3.8", true).is_err());
        assert_eq!(check_line("python=3.8", false), Ok(()));
        assert_eq!(check_line("python-dateutil=2.9", true), Ok(()));
    }

    #[test]
    fn credentials_and_options_are_rejected() {
        for line in [
            "--channel https://a:SECRET@h/c",
            "https://h/t/SECRET/c::x",
            "--prefix /x",
            "--channel -x",
            "<2",
        ] {
            assert!(!check_line(line, true).unwrap_err().contains("SECRET"), "{line}");
        }
    }

    #[test]
    fn only_missing_programs_and_libraries_get_a_hint() {
        for (error, package) in [
            (
                "libGL.so.1: cannot open shared object file: No such file or directory",
                "[libgl]",
            ),
            ("[Errno 2] No such file or directory: 'ffprobe'", "[ffmpeg]"),
            (
                "tesseract is not installed or it's not in your PATH",
                "[tesseract]",
            ),
            (
                "Failed to find C compiler. Please specify via CC",
                "[cxx-compiler]",
            ),
            (
                "command 'x86_64-linux-gnu-gcc' failed: No such file or directory",
                "[cxx-compiler]",
            ),
        ] {
            assert!(hint(error).unwrap().contains(package), "{error}");
        }
        for error in [
            "ffmpeg failed: a.wav: No such file or directory",
            "nvcc: not found",
        ] {
            assert_eq!(hint(error), None);
        }
    }

    proptest! {
        #[test]
        fn no_line_causes_a_panic(line in "(python)?[ =<>!~,|.*0-9céC]{0,12}") {
            let _ = (check_line(&line, true), hint(&line));
        }
    }
}
