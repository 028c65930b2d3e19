//! Compares this build's frames with the ones that the encoder of each release has produced.

#[expect(dead_code, reason = "the tests do not call `main`")]
#[path = "../examples/frames.rs"]
mod frames;

use std::fs;
use std::path::Path;

use bytes::Bytes;
use mosec_link::frame::{DEFAULT_MAX_BODY_BYTES, Frame, FrameError, Header};

// Positions in the header. They are the same in all versions.
const VERSION_AT: usize = 4;
const KIND_AT: usize = 5;

struct Release {
    commit: String,
    /// The name of each kind, and the bytes of its frame.
    frames: Vec<(String, Vec<u8>)>,
}

impl Release {
    fn read(dir: &Path) -> Self {
        let path = dir.join("frames.txt");
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Self {
            commit: dir.file_name().unwrap_or_default().to_string_lossy().into(),
            frames: text.lines().map(parse_line).collect(),
        }
    }

    fn link_version(&self) -> u8 {
        self.frames[0].1[VERSION_AT]
    }
}

fn parse_line(line: &str) -> (String, Vec<u8>) {
    let (kind, hex) = line.split_once(' ').expect("a line has a kind and a frame");
    (kind.into(), hex::decode(hex).expect("a frame is hexadecimal"))
}

/// Returns the releases with this build's link version, and the other ones.
fn releases() -> (Vec<Release>, Vec<Release>) {
    let version = frames::encode(&Frame::Heartbeat)[VERSION_AT];
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases/data");
    let dirs = fs::read_dir(data).expect("the data of the releases exists");
    let releases = dirs.map(|dir| Release::read(&dir.expect("the directory is readable").path()));
    releases.partition(|release| release.link_version() == version)
}

fn decode(bytes: &[u8]) -> Result<Frame, FrameError> {
    let (header, body) = bytes.split_first_chunk().ok_or(FrameError::Truncated)?;
    let header = Header::decode(header, DEFAULT_MAX_BODY_BYTES)?;
    assert_eq!(header.body_bytes, body.len());
    header.decode_body(&Bytes::copy_from_slice(body))
}

#[test]
fn frames_of_this_link_version_keep_their_bytes_and_values() {
    let (releases, _) = releases();
    assert!(
        !releases.is_empty(),
        "no release uses this link version, so no cluster can be upgraded one process at a time"
    );
    let samples = frames::samples();
    for Release { commit, frames } in releases {
        // Later kinds follow the released ones, and need a later ALPN name.
        assert!(
            frames.len() <= samples.len(),
            "{commit} has other kinds of frames"
        );
        for ((kind, bytes), sample) in frames.iter().zip(&samples) {
            assert_eq!(decode(bytes).as_ref(), Ok(sample), "{kind} of {commit}");
            assert_eq!(&frames::encode(sample), bytes, "{kind} of {commit}");
        }
    }
}

#[test]
fn every_kind_has_a_sample() {
    let samples = frames::samples();
    let mut bytes = frames::encode(&Frame::Heartbeat);
    for number in 0..=u8::MAX {
        bytes[KIND_AT] = number;
        let is_known = decode(&bytes) != Err(FrameError::Kind(number));
        let has_sample = samples.iter().any(|frame| frame.kind() as u8 == number);
        assert_eq!(is_known, has_sample, "kind {number}");
    }
}

#[test]
fn frames_of_other_link_versions_are_rejected_with_their_version() {
    let (_, releases) = releases();
    assert!(!releases.is_empty());
    for release in releases {
        let expected = Err(FrameError::Version(release.link_version()));
        for (kind, bytes) in &release.frames {
            assert_eq!(decode(bytes), expected, "{kind} of {}", release.commit);
        }
    }
}
