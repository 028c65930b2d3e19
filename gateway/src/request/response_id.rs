//! IDs of stored responses that name their replica, such as `resp_abc-mosec-7-0-2` (ADR 22). Pure.

use mosec_dispatch::json::{self, Edit, Object};
use mosec_dispatch::pin::Owner;
use serde_json::Value;

use crate::http::edited_body::Editor;

pub(super) const SEPARATOR: &str = "-mosec-";
const PREVIOUS: &str = "previous_response_id";

/// Returns whether a path belongs to OpenAI's Responses API.
pub(super) fn is_api_path(path: &str) -> bool {
    path.ends_with("/responses") || path.contains("/responses/")
}

/// Returns a path such as `/v1/responses/ID/cancel` with the engine's own ID, and the owner.
pub(super) fn split_path(path: &str) -> Option<(String, Owner)> {
    let (base, rest) = path.rsplit_once("/responses/")?;
    let (id, action) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (id, owner) = split(id)?;
    Some((format!("{base}/responses/{id}{action}"), owner))
}

/// Returns the edit that restores the engine's own `previous_response_id`, and the owner.
pub(super) fn split_body(request: &Object<'_>) -> Option<(Edit, Owner)> {
    let id: String = request.get(PREVIOUS)?;
    let (id, owner) = split(&id)?;
    Some((request.set(PREVIOUS, Value::from(id)), owner))
}

fn split(id: &str) -> Option<(&str, Owner)> {
    let (id, owner) = id.rsplit_once(SEPARATOR)?;
    Some((id, Owner::parse(owner)?))
}

fn add_owner(owner: Owner, object: &Object<'_>, field: &str) -> Option<Edit> {
    let id: String = object.get(field)?;
    Some(object.set(field, Value::from(format!("{id}{SEPARATOR}{owner}"))))
}

/// Adds the owner to the IDs in its response.
impl Editor for Owner {
    fn edit(&mut self, message: &[u8], json: &[u8], out: &mut Vec<u8>) {
        let edits = Object::parse(json).map(|outer| {
            // Events contain the response.
            let response = outer.object("response").unwrap_or(outer);
            ["id", "response_id", PREVIOUS].map(|field| add_owner(*self, &response, field))
        });
        out.extend(json::apply(message, edits.into_iter().flatten().flatten()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::edited_body::Messages;

    #[test]
    fn only_the_ids_of_responses_get_their_owner() {
        let (path, owner) = split_path("/v1/responses/r-1-mosec-7-0-2/cancel").unwrap();
        assert_eq!(path, "/v1/responses/r-1/cancel");
        for (has_events, text) in [
            (
                false,
                r#"{"x":NaN, "previous_response_id":"a@","output":[{"id":"b"}],"id": "c@"}"#,
            ),
            (
                true,
                "event: a\r\ndata: {\"response\":\r\ndata: {\"id\":\"a@\",\"previous_response_id\":null}}\r\n\r\n",
            ),
            (
                true,
                ": {\"id\":\"a\"}\n\ndata:{\"item\":{\"id\":\"a\"}}\n\ndata: {\"id\":\"cut",
            ),
        ] {
            let mut messages = Messages::new(owner, has_events);
            let mut out = Vec::from_iter(
                text.replace('@', "")
                    .bytes()
                    .flat_map(|byte| messages.push(&[byte])),
            );
            out.extend(messages.finish());
            assert_eq!(String::from_utf8(out).unwrap(), text.replace('@', "-mosec-7-0-2"));
        }
    }

    #[test]
    fn other_ids_have_no_owner() {
        for id in [
            "resp_1",
            "a-mosec-",
            "a-mosec-1-2",
            "a-mosec-1-2-3-4",
            "a-mosec-1-99999-3",
        ] {
            assert_eq!(split(id), None, "{id}");
        }
    }
}
