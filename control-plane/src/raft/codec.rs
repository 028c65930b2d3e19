//! Encodes records for the disk and for messages between members, with a format number and a checksum.
//!
//! Layout: format (1 byte), CRC-32 (4 bytes, little endian), JSON. The format is the lowest one that supports
//! everything in the record, see [`mosec_scheduler::state::format`].

use mosec_scheduler::state::format::FIRST;
use mosec_scheduler::state::{Format, FormatError, Formats};
use serde::Serialize;
use serde::de::DeserializeOwned;

const HEADER_BYTES: usize = 5;

/// Why a record could not be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the record is truncated: it ends after {0} bytes")]
    Short(usize),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the record's checksum does not match: the data is corrupt")]
    Checksum,
    #[error("failed to convert the record to or from JSON")]
    Json(#[from] serde_json::Error),
}

/// Encodes a value of a type that is the same in all formats.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_as(FIRST, value)
}

/// Encodes `value` as a record of `format`. The caller must choose a format that supports the value.
pub fn encode_as<T: Serialize + ?Sized>(format: Format, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut record = vec![0; HEADER_BYTES];
    serde_json::to_writer(&mut record, value)?;
    record[0] = format.0;
    let checksum = checksum(format, &record[HEADER_BYTES..]);
    record[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(record)
}

/// Decodes a value of a type that is the same in all formats.
pub fn decode<T: DeserializeOwned>(record: &[u8]) -> Result<T, CodecError> {
    let first = Formats {
        min: FIRST,
        max: FIRST,
    };
    decode_as(first, record)
}

/// Decodes a record, unless its format is later than `formats`. Earlier formats stay readable.
pub fn decode_as<T: DeserializeOwned>(formats: Formats, record: &[u8]) -> Result<T, CodecError> {
    let (format, json) = check(record)?;
    formats.can_read(format)?;
    Ok(serde_json::from_slice(json)?)
}

/// Verifies a record's checksum, and returns its format and its JSON.
pub fn check(record: &[u8]) -> Result<(Format, &[u8]), CodecError> {
    let Some(([format, checksum @ ..], json)) = record.split_first_chunk::<HEADER_BYTES>() else {
        return Err(CodecError::Short(record.len()));
    };
    let format = Format(*format);
    if u32::from_le_bytes(*checksum) != self::checksum(format, json) {
        return Err(CodecError::Checksum);
    }
    Ok((format, json))
}

/// Returns the checksum of a record. The checksum covers the format number, so that a damaged number is not mistaken
/// for a later format. For compatibility, checksums of records in the first format cover only the JSON.
fn checksum(format: Format, json: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    if format != FIRST {
        hasher.update(&[format.0]);
    }
    hasher.update(json);
    hasher.finalize()
}

/// Returns the format of a record without verifying the checksum. Only reads the first byte, so the first part of a
/// record is enough.
pub fn format_of(record: &[u8]) -> Format {
    record.first().map_or(FIRST, |&format| Format(format))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn records_round_trip_and_damage_is_detected(text in ".{0,40}", at in any::<usize>(), bit in 0u8..8, format in 1u8..=3) {
            let formats = Formats { min: FIRST, max: Format(3) };
            let record = encode_as(Format(format), &text).unwrap();
            prop_assert_eq!(decode_as::<String>(formats, &record).unwrap(), text);
            let mut damaged = record.clone();
            let at = at % damaged.len();
            damaged[at] ^= 1 << bit;
            prop_assert!(matches!(decode_as::<String>(formats, &damaged), Err(CodecError::Checksum)));
            prop_assert!(decode_as::<String>(formats, &record[..at]).is_err());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode::<serde_json::Value>(&bytes);
        }
    }
}
