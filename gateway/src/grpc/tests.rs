//! Checks the translation with the encoders of prost. `PROPTEST_CASES=1000000` makes this a long run.

use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, StatusCode};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use prost::{Message as _, encoding};
use serde_json::json;
use tonic::{Code, Status};

use super::messages::{InferRequest, Parameter, ParameterValue, Tensor};
use super::translate::{BinaryForm, MAX_OUTLINE_BYTES, decode, to_response};
use super::wire;
use crate::http::errors::{ErrorFormat, X_SHOULD_RETRY};
use crate::http::response;

/// A type, and the same values as typed and as raw contents.
type Sample = (&'static str, Vec<u8>, Vec<u8>);

macro_rules! numbers {
    ($name:literal, $type:ty, $codec:ident, $field:literal) => {
        (vec(any::<$type>(), 0..5), any::<bool>())
            .prop_map(|(values, is_packed)| {
                let wide: Vec<_> = values.iter().map(|&value| widen(value)).collect();
                let mut typed = Vec::<u8>::new();
                match is_packed {
                    true => encoding::$codec::encode_packed($field, &wide, &mut typed),
                    false => encoding::$codec::encode_repeated($field, &wide, &mut typed),
                }
                (
                    $name,
                    typed,
                    Vec::from_iter(values.into_iter().flat_map(<$type>::to_le_bytes)),
                )
            })
            .boxed()
    };
}

fn widen<T>(value: impl Into<T>) -> T {
    value.into()
}

fn sample() -> impl Strategy<Value = Sample> {
    let flags = vec(any::<bool>(), 0..5).prop_map(|values| {
        let mut typed = Vec::<u8>::new();
        encoding::bool::encode_packed(1, &values, &mut typed);
        ("BOOL", typed, Vec::from_iter(values.into_iter().map(u8::from)))
    });
    let texts = vec(vec(any::<u8>(), 0..5), 0..5).prop_map(|values| {
        let mut typed = Vec::<u8>::new();
        encoding::bytes::encode_repeated(8, &values, &mut typed);
        let raw = values
            .into_iter()
            .flat_map(|it| [it.len() as u8, 0, 0, 0].into_iter().chain(it));
        ("BYTES", typed, Vec::from_iter(raw))
    });
    prop_oneof![
        flags,
        texts,
        numbers!("INT8", i8, int32, 2),
        numbers!("INT16", i16, int32, 2),
        numbers!("INT32", i32, int32, 2),
        numbers!("INT64", i64, int64, 3),
        numbers!("UINT8", u8, uint32, 4),
        numbers!("UINT16", u16, uint32, 4),
        numbers!("UINT32", u32, uint32, 4),
        numbers!("UINT64", u64, uint64, 5),
        numbers!("FP32", f32, float, 6),
        numbers!("FP64", f64, double, 7),
    ]
}

/// Each flag says whether the input has raw contents.
fn request(inputs: &[(Sample, bool)]) -> InferRequest {
    let mut request = InferRequest::default();
    for ((datatype, typed, raw), is_raw) in inputs.iter().cloned() {
        request
            .raw_input_contents
            .extend(is_raw.then(|| Bytes::from(raw)));
        request.inputs.push(Tensor {
            name: "x".into(),
            datatype: datatype.into(),
            contents: Vec::from_iter((!is_raw).then(|| Bytes::from(typed))),
            ..Tensor::default()
        });
    }
    request
}

/// Returns the JSON and the data. Checks that the announced sizes are true.
fn translate(message: Vec<u8>) -> Result<(serde_json::Value, Bytes), String> {
    let form = BinaryForm::new(decode(message.into())?)?;
    let size = form.size;
    let (body, json_bytes) = form.write().unwrap();
    assert_eq!((body.len(), json_bytes % 8), (size, 0));
    let head: serde_json::Value = serde_json::from_slice(&body[..json_bytes]).unwrap();
    let sizes = head["inputs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["parameters"]["binary_data_size"].as_u64().unwrap());
    assert_eq!(sizes.sum::<u64>() as usize, size - json_bytes);
    Ok((head, body.slice(json_bytes..)))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(92), ..ProptestConfig::default() })]

    #[test]
    fn typed_and_raw_inputs_return_as_the_same_bytes(inputs in vec((sample(), any::<bool>()), 0..4)) {
        let (head, data) = translate(request(&inputs).encode_to_vec()).unwrap();
        let echo = json!({"outputs": head["inputs"]}).to_string();
        let body = Bytes::from([echo.as_bytes(), &data[..]].concat());
        prop_assert!(to_response(body.slice(..body.len() - 1), echo.len(), String::new()).is_none());
        let response = to_response(body, echo.len(), "7".into()).unwrap();
        prop_assert_eq!(response.id, "7");
        prop_assert_eq!(response.raw_output_contents, Vec::from_iter(inputs.into_iter().map(|(it, _)| it.2)));
    }

    #[test]
    fn a_damaged_message_is_refused_or_has_true_sizes(
        inputs in vec((sample(), any::<bool>()), 1..4),
        changes in vec(any::<(Index, u8)>(), 1..8),
    ) {
        let mut message = request(&inputs).encode_to_vec();
        for (index, byte) in changes {
            *index.get_mut(&mut message) = byte;
            let _ = translate(message.clone());
            let _ = translate(message[..index.index(message.len())].to_vec());
        }
    }
}

#[test]
fn wrong_contents_are_explained() {
    for (datatype, typed, expected) in [
        ("INT8", vec![0x10, 0x80, 1], "range of INT8, found 128"),
        ("UINT8", vec![0x20, 0x80, 2], "range of UINT8, found 256"),
        ("INT64", vec![0x10, 1], "values of INT64 in int64_contents"),
        ("FP16", vec![0x10, 1], "values of FP16 in raw_input_contents"),
        ("INT32", vec![0x12, 9, 1], "not valid protobuf"),
    ] {
        let error =
            translate(request(&[((datatype, typed, Vec::new()), false)]).encode_to_vec()).unwrap_err();
        assert!(error.ends_with(expected), "{error}");
    }
    let mut both = request(&[(("INT8", vec![0x10, 1], Vec::new()), false)]);
    both.raw_input_contents.push(vec![1_u8].into());
    assert!(
        translate(both.encode_to_vec())
            .unwrap_err()
            .starts_with("expected 0 raw_input_contents")
    );
}

#[test]
fn only_the_values_of_tensors_may_be_large() {
    let large = (
        "INT8",
        [0x10, 1].repeat(MAX_OUTLINE_BYTES),
        vec![1; MAX_OUTLINE_BYTES],
    );
    let mut message = request(&[(large.clone(), true), (large, false)]);
    assert_eq!(
        translate(message.encode_to_vec()).unwrap().1,
        vec![1_u8; 2 * MAX_OUTLINE_BYTES]
    );
    message.inputs[0].shape = vec![1; MAX_OUTLINE_BYTES];
    let empty_fields = |key: u8| [key, 0].repeat(MAX_OUTLINE_BYTES);
    for message in [message.encode_to_vec(), empty_fields(0x2a), empty_fields(0x3a)] {
        assert!(translate(message).unwrap_err().contains("exceed 64 KiB"));
    }
}

#[test]
fn parameters_keep_their_values() {
    let convert = |value| {
        let mut message = request(&[]);
        message
            .parameters
            .insert("p".into(), Parameter { value: Some(value) });
        translate(message.encode_to_vec())
            .ok()
            .map(|(head, _)| head["parameters"]["p"].clone())
    };
    assert_eq!(convert(ParameterValue::Unsigned(u64::MAX)), Some(json!(u64::MAX)));
    assert_eq!(convert(ParameterValue::Int(i64::MIN)), Some(json!(i64::MIN)));
    assert_eq!(convert(ParameterValue::Bool(false)), Some(json!(false)));
    assert_eq!(convert(ParameterValue::Text("\"é".into())), Some(json!("\"é")));
    assert_eq!(convert(ParameterValue::Float(f64::NAN)), None);
}

#[test]
fn a_timeout_has_a_unit() {
    let parse = |text: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", text.as_bytes().try_into().unwrap());
        wire::timeout(&headers)
    };
    for (text, millis) in [
        ("2000000n", 2),
        ("3000u", 3),
        ("4m", 4),
        ("5S", 5000),
        ("1M", 60_000),
        ("1H", 3_600_000),
    ] {
        assert_eq!(parse(text), Some(Duration::from_millis(millis)));
    }
    assert_eq!(parse("99999999H"), Some(Duration::from_nanos(u64::MAX)));
    assert_eq!(["", "m", "5", "-1S", "5s", "5é"].map(parse), [None; 6]);
}

#[test]
fn an_error_keeps_its_text_and_is_repeated_only_if_that_is_safe() {
    for (is_final, code) in [(false, Code::Unavailable), (true, Code::Aborted)] {
        let text = "é %41\r\nx: y";
        let mut error = ErrorFormat::Tensors.apply(response::text(StatusCode::SERVICE_UNAVAILABLE, text), "");
        if is_final {
            error
                .headers_mut()
                .insert(X_SHOULD_RETRY, "false".parse().unwrap());
        }
        let status = Status::from_header_map(wire::to_status(error).headers()).unwrap();
        assert_eq!((status.code(), status.message()), (code, text));
    }
}

#[tokio::test]
async fn a_response_is_the_same_whether_its_tensors_are_copied_or_not() {
    for sizes in [
        &[][..],
        &[0],
        &[64],
        &[600_000],
        &[8, 70_000],
        &[70_000, 8],
        &[70_000, 80_000],
    ] {
        let mut message = super::messages::InferResponse::default();
        message.id = "a".into();
        message.raw_output_contents = sizes
            .iter()
            .map(|&size| (0..size).map(|at: usize| at as u8).collect())
            .collect();
        let expected = message.encode_to_vec();
        let response = wire::respond_with_tensors(message, HeaderMap::new())
            .ok()
            .unwrap();
        let body = http_body_util::BodyExt::collect(response.into_body())
            .await
            .unwrap()
            .to_bytes();
        assert_eq!(body[1..5], (expected.len() as u32).to_be_bytes());
        assert!(body[5..] == expected, "{sizes:?}");
    }
}
