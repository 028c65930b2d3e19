//! Reads the typed values of a tensor from their encoded message, without allocating. Pure.

use prost::encoding::{WireType, decode_key, decode_varint};

use super::messages::Tensor;

const MALFORMED: &str = "the message is not valid protobuf";

/// Removes the first field of a message. Returns its number, and its value without a length.
pub(super) fn take_field<'a>(message: &mut &'a [u8]) -> Result<(u32, &'a [u8]), &'static str> {
    let (number, kind) = decode_key(message).or(Err(MALFORMED))?;
    let length = match kind {
        WireType::Varint => 1 + message.iter().take(10).take_while(|&&byte| byte >= 0x80).count(),
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => prost::decode_length_delimiter(&mut *message).or(Err(MALFORMED))?,
        WireType::StartGroup | WireType::EndGroup => return Err(MALFORMED),
    };
    Ok((number, message.split_off(..length).ok_or(MALFORMED)?))
}

/// Passes the `contents` of a tensor to `write` in the binary form. Values may be packed or not.
pub(super) fn convert(tensor: &Tensor, mut write: impl FnMut(&[u8])) -> Result<(), String> {
    let Tensor { name, datatype, .. } = tensor;
    let (expected, field, width) = match datatype.as_str() {
        "BOOL" => (1, "bool", 1),
        "INT8" => (2, "int", 1),
        "INT16" => (2, "int", 2),
        "INT32" => (2, "int", 4),
        "INT64" => (3, "int64", 8),
        "UINT8" => (4, "uint", 1),
        "UINT16" => (4, "uint", 2),
        "UINT32" => (4, "uint", 4),
        "UINT64" => (5, "uint64", 8),
        "FP32" => (6, "fp32", 4),
        "FP64" => (7, "fp64", 8),
        "BYTES" => (8, "bytes", 0),
        _ => (0, "raw_input", 0),
    };
    for mut rest in tensor.contents.iter().map(|part| &part[..]) {
        while !rest.is_empty() {
            let (number, mut values) = take_field(&mut rest)?;
            if number != expected {
                return Err(format!(
                    "input '{name}': expected the values of {datatype} in {field}_contents"
                ));
            }
            if field == "bytes" {
                write(&(values.len() as u32).to_le_bytes());
            }
            if matches!(field, "fp32" | "fp64" | "bytes") {
                write(std::mem::take(&mut values));
            }
            while !values.is_empty() {
                let bits = decode_varint(&mut values).or(Err(MALFORMED))?;
                let (value, range) = match field {
                    "bool" => (i64::from(bits != 0), 0..=1),
                    "int" => (
                        i64::from(bits as i32),
                        -(1 << (8 * width - 1))..=(1 << (8 * width - 1)) - 1,
                    ),
                    "uint" => (i64::from(bits as u32), 0..=(1 << (8 * width)) - 1),
                    _ => (bits as i64, i64::MIN..=i64::MAX),
                };
                if !range.contains(&value) {
                    return Err(format!(
                        "input '{name}': expected values in the range of {datatype}, found {value}"
                    ));
                }
                write(&value.to_le_bytes()[..width]);
            }
        }
    }
    Ok(())
}
