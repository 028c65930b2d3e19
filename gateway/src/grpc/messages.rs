//! The messages of `inference.GRPCInferenceService`. Serde converts them from and to the JSON of the same calls.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Message, Oneof};
use serde::{Deserialize, Deserializer, Serialize};

/// The request of `ModelReady`, `ModelMetadata` and `ModelConfig`.
#[derive(Message)]
pub(super) struct Model {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) version: String,
}

#[derive(Message)]
pub(super) struct ServerMetadata {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) version: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) extensions: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(super) struct ModelMetadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    versions: Vec<String>,
    #[prost(string, tag = "3")]
    platform: String,
    #[prost(message, repeated, tag = "4")]
    inputs: Vec<Tensor>,
    #[prost(message, repeated, tag = "5")]
    outputs: Vec<Tensor>,
}

#[derive(Message, Serialize)]
pub(super) struct InferRequest {
    #[prost(string, tag = "1")]
    #[serde(skip)]
    pub(super) model_name: String,
    #[prost(string, tag = "2")]
    #[serde(skip)]
    pub(super) model_version: String,
    /// Stays in the gateway, so that workers see equal texts and parse them only once.
    #[prost(string, tag = "3")]
    #[serde(skip)]
    pub(super) id: String,
    #[prost(message, repeated, tag = "5")]
    pub(super) inputs: Vec<Tensor>,
    #[prost(message, repeated, tag = "6")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) outputs: Vec<RequestedOutput>,
    #[prost(btree_map = "string, message", tag = "4")]
    pub(super) parameters: BTreeMap<String, Parameter>,
    #[prost(bytes = "bytes", repeated, tag = "7")]
    #[serde(skip)]
    pub(super) raw_input_contents: Vec<Bytes>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(super) struct InferResponse {
    #[prost(string, tag = "1")]
    model_name: String,
    #[prost(string, tag = "2")]
    model_version: String,
    #[prost(string, tag = "3")]
    pub(super) id: String,
    #[prost(btree_map = "string, message", tag = "4")]
    parameters: BTreeMap<String, Parameter>,
    #[prost(message, repeated, tag = "5")]
    pub(super) outputs: Vec<Tensor>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    #[serde(skip)]
    pub(super) raw_output_contents: Vec<Bytes>,
}

/// An input, an output, or the metadata of either.
#[derive(Message, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Tensor {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) datatype: String,
    #[prost(int64, repeated, tag = "3")]
    pub(super) shape: Vec<i64>,
    #[prost(btree_map = "string, message", tag = "4")]
    pub(super) parameters: BTreeMap<String, Parameter>,
    /// The parts of an encoded `InferTensorContents`. Decoded, it could need 16 times the memory.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    #[serde(skip)]
    pub(super) contents: Vec<Bytes>,
}

#[derive(Message, Serialize)]
pub(super) struct RequestedOutput {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(btree_map = "string, message", tag = "2")]
    pub(super) parameters: BTreeMap<String, Parameter>,
}

#[derive(PartialEq, Message, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Parameter {
    #[prost(oneof = "ParameterValue", tags = "1, 2, 3, 4, 5")]
    pub(super) value: Option<ParameterValue>,
}

#[derive(PartialEq, Oneof, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ParameterValue {
    #[prost(int64, tag = "2")]
    Int(i64),
    #[prost(uint64, tag = "5")]
    Unsigned(u64),
    #[prost(double, tag = "4")]
    Float(f64),
    #[prost(bool, tag = "1")]
    Bool(bool),
    #[prost(string, tag = "3")]
    Text(String),
}

#[derive(Message, Deserialize)]
#[serde(transparent)]
pub(super) struct ConfigResponse {
    #[prost(message, optional, tag = "1")]
    config: Option<ModelConfig>,
}

/// The fields of Triton's `ModelConfig` that workers set.
#[derive(Message, Deserialize)]
#[serde(default)]
struct ModelConfig {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    platform: String,
    #[prost(int32, tag = "4")]
    max_batch_size: i32,
    #[prost(message, repeated, tag = "5")]
    input: Vec<ConfigInput>,
    #[prost(message, repeated, tag = "6")]
    output: Vec<ConfigOutput>,
    #[prost(message, optional, tag = "11")]
    dynamic_batching: Option<Empty>,
    #[prost(string, tag = "17")]
    backend: String,
}

#[derive(Message, Deserialize)]
struct Empty {}

#[derive(Message, Deserialize)]
#[serde(default)]
struct ConfigInput {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "2")]
    #[serde(deserialize_with = "type_number")]
    data_type: i32,
    #[prost(int64, repeated, tag = "4")]
    dims: Vec<i64>,
    #[prost(bool, tag = "8")]
    optional: bool,
}

#[derive(Message, Deserialize)]
struct ConfigOutput {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "2")]
    #[serde(deserialize_with = "type_number")]
    data_type: i32,
    #[prost(int64, repeated, tag = "3")]
    dims: Vec<i64>,
}

fn type_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    const TYPES: &str =
        "INVALID BOOL UINT8 UINT16 UINT32 UINT64 INT8 INT16 INT32 INT64 FP16 FP32 FP64 STRING BF16";
    let name = String::deserialize(deserializer)?;
    let number = TYPES
        .split(' ')
        .position(|it| name.strip_prefix("TYPE_") == Some(it));
    Ok(number.unwrap_or(0) as i32)
}
