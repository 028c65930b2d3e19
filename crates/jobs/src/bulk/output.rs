//! Writes results as the lines of OpenAI's output files and error files. Pure.

use bytes::Bytes;
use mosec_files::formats::{is_json, why_not_json};
use mosec_files::json_lines::{escape_line_separators, on_one_line};
use serde_json::json;

use super::exceptions::Exceptions;
use super::part::encode;
use crate::lines::FinishedLine;
use crate::{JobOutcome, JobResponse};

/// Returns the ID of a request from the head of its response.
pub(super) type FindRequestId = fn(&Bytes) -> Option<String>;

#[derive(Default)]
pub(super) struct OutputTexts {
    /// Text for the output file, and for the error file.
    pub(super) texts: [String; 2],
    /// The number of successful responses that are errors here, because they are not text.
    pub(super) binary: i64,
    pub(super) exceptions: Exceptions,
}

pub(super) fn render(lines: Vec<FinishedLine>, request_id: FindRequestId) -> OutputTexts {
    let mut output = OutputTexts::default();
    for line in lines {
        let error = |code, message| {
            (
                true,
                "null".to_owned(),
                json!({"code": code, "message": message}).to_string(),
            )
        };
        let mut warning = String::new();
        let (is_error, response, error) = match &line.outcome {
            JobOutcome::Response(response) => match body_of(response) {
                Some((body, cause)) => {
                    let exception = response
                        .exception()
                        .map(|text| (line.id.clone(), text.to_owned()));
                    output.exceptions.extend(exception);
                    warning.extend(cause.map(|cause| format!(r#","warning":{}"#, encode(&cause))));
                    let code = response.code;
                    let id = encode(&request_id(&response.message.head).unwrap_or_default());
                    (
                        code / 100 != 2,
                        format!(r#"{{"status_code":{code},"request_id":{id},"body":{body}}}"#),
                        "null".into(),
                    )
                }
                None => {
                    output.binary += 1;
                    error(
                        "binary_response",
                        "the response is not text: return JSON, or send single jobs",
                    )
                }
            },
            JobOutcome::Cancelled => error("batch_cancelled", "the request was cancelled before it finished"),
            JobOutcome::Expired => error(
                "batch_expired",
                "the completion window ended before the request finished",
            ),
            JobOutcome::Interrupted => error(
                "job_interrupted",
                "the request was interrupted, and has no attempt left",
            ),
        };
        let id = line.id;
        let custom_id = encode(&line.custom_id);
        let text = &mut output.texts[usize::from(is_error)];
        *text += &format!(
            r#"{{"id":"{id}","custom_id":{custom_id},"response":{response},"error":{error}{warning}}}"#
        );
        text.push('\n');
    }
    output.texts.iter_mut().for_each(escape_line_separators);
    output
}

/// Returns JSON as it is spelled, other text as a string or an error object, and `None` for a binary result. A string may
/// come with a warning.
fn body_of(response: &JobResponse) -> Option<(String, Option<&'static str>)> {
    let body = &response.message.body;
    match str::from_utf8(body) {
        Ok(text) if is_json(text) => Some((on_one_line(text), None)),
        _ if response.code / 100 != 2 => Some((
            json!({"error": {"message": String::from_utf8_lossy(body)}}).to_string(),
            None,
        )),
        text => text.ok().map(|text| (encode(&text), why_not_json(text))),
    }
}
