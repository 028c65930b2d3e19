//! Converts the messages of `ModelInfer` from and to the binary form of HTTP: JSON, followed by the tensors. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::contents::{convert, take_field};
use super::messages::{InferRequest, InferResponse, Parameter, ParameterValue, Tensor};

/// Maximum size of a message without the values of its tensors. Decoded, this part can be 60 times as large.
pub(super) const MAX_OUTLINE_BYTES: usize = 64 * 1024;
const SIZE: &str = "binary_data_size";

/// Decodes a request without copying its tensors.
pub(super) fn decode(message: Bytes) -> Result<InferRequest, String> {
    let mut budget = MAX_OUTLINE_BYTES;
    check_outline(&message, false, &mut budget)?;
    InferRequest::decode(message).map_err(|error| error.to_string())
}

fn check_outline(mut message: &[u8], is_input: bool, budget: &mut usize) -> Result<(), &'static str> {
    while !message.is_empty() {
        let before = message.len();
        let exempt = match (take_field(&mut message)?, is_input) {
            ((5, input), false) => check_outline(input, true, budget).map(|()| input.len())?,
            ((7, values), false) | ((5, values), true) => values.len(),
            _ => 0,
        };
        let rest = budget.checked_sub(before - message.len() - exempt);
        *budget =
            rest.ok_or("the names, shapes and parameters exceed 64 KiB: send large values as inputs")?;
    }
    Ok(())
}

/// A request whose size in the binary form is known, so that the caller can reserve the memory.
pub(super) struct BinaryForm {
    json: Vec<u8>,
    /// Each input with its raw contents, if it has any.
    inputs: Vec<(Tensor, Bytes)>,
    pub(super) size: usize,
}

impl BinaryForm {
    pub(super) fn new(mut request: InferRequest) -> Result<Self, String> {
        let raw = raw_of_inputs(&request)?;
        let mut size = 0;
        for (input, raw) in request.inputs.iter_mut().zip(&raw) {
            let mut bytes = raw.len();
            convert(input, |value| bytes += value.len())?;
            set(
                &mut input.parameters,
                SIZE,
                ParameterValue::Unsigned(bytes as u64),
            );
            size += bytes;
        }
        for output in &mut request.outputs {
            set(&mut output.parameters, "binary_data", ParameterValue::Bool(true));
        }
        for (name, parameter) in &request.parameters {
            if let Some(ParameterValue::Float(number)) = parameter.value
                && !number.is_finite()
            {
                return Err(format!(
                    "parameter '{name}': expected a finite number, found {number}"
                ));
            }
        }
        set(
            &mut request.parameters,
            "binary_data_output",
            ParameterValue::Bool(true),
        );
        let mut json = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
        // A worker would have to copy an array that is not aligned.
        json.resize(json.len().next_multiple_of(8), b' ');
        size += json.len();
        let inputs = request.inputs.into_iter().zip(raw).collect();
        Ok(Self { json, inputs, size })
    }

    /// Returns the body, and the length of its JSON.
    pub(super) fn write(self) -> Result<(Bytes, usize), String> {
        let mut body = Vec::with_capacity(self.size);
        body.extend_from_slice(&self.json);
        for (input, raw) in &self.inputs {
            body.extend_from_slice(raw);
            convert(input, |value| body.extend_from_slice(value))?;
        }
        Ok((body.into(), self.json.len()))
    }
}

/// Assigns the raw contents to the inputs without typed ones. KServe's client mixes both kinds.
fn raw_of_inputs(request: &InferRequest) -> Result<Vec<Bytes>, String> {
    let inputs = &request.inputs;
    let found = request.raw_input_contents.len();
    let is_raw = |input: &Tensor| {
        input
            .contents
            .iter()
            .all(|it| it.is_empty() && found == inputs.len())
    };
    let expected = inputs.iter().filter(|input| is_raw(input)).count();
    // The worker explains why it cannot use inputs without any data, such as those in shared memory.
    if found != expected && found != 0 {
        return Err(format!(
            "expected {expected} raw_input_contents, one for each input without `contents`, found {found}"
        ));
    }
    let mut raw = request.raw_input_contents.iter().cloned();
    Ok(inputs
        .iter()
        .map(|input| is_raw(input).then(|| raw.next()).flatten().unwrap_or_default())
        .collect())
}

fn set(parameters: &mut BTreeMap<String, Parameter>, name: &str, value: ParameterValue) {
    parameters.insert(name.into(), Parameter { value: Some(value) });
}

/// Converts the result of a worker. Returns `None` unless it has the binary form.
pub(super) fn to_response(mut body: Bytes, json_bytes: usize, id: String) -> Option<InferResponse> {
    let mut take = |bytes: usize| (bytes <= body.len()).then(|| body.split_to(bytes));
    let mut response: InferResponse = serde_json::from_slice(&take(json_bytes)?).ok()?;
    for output in &mut response.outputs {
        let ParameterValue::Int(size) = output.parameters.remove(SIZE)?.value? else {
            return None;
        };
        response.raw_output_contents.push(take(size.try_into().ok()?)?);
    }
    response.id = id;
    body.is_empty().then_some(response)
}
