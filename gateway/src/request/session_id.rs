//! IDs and cookies of sessions, which name their process as those of stored responses name their replica (ADR 86). Pure.

use std::collections::BTreeSet;

use hyper::HeaderMap;
use hyper::header::{COOKIE, HeaderValue};
use hyper::http::request::Parts;
use memchr::memmem;
use mosec_dispatch::AffinityKey;
use mosec_dispatch::json::{self, Edit};
use mosec_dispatch::pin::{self, Owner};
use mosec_types::spec::{Affinity, Sessions};

use super::response_id::SEPARATOR;
use crate::http::edited_body::Editor;
use crate::routing::route::Route;

const PROCESS_DIGITS: usize = 16;
/// Limits the search for the start of a link.
const MAX_LINK_BYTES: usize = 512;

/// Returns the owner of the session that the head of a request names.
pub(super) fn in_head(route: &Route, head: &Parts) -> Option<Owner> {
    let in_header = match route.sessions()? {
        Sessions::Cookie => return parse(find_cookie(&head.headers, &cookie_name(route))?),
        Sessions::Header(name) => head.headers.get(name).and_then(|value| split(value.as_bytes())),
        Sessions::Field(_) => None,
    };
    Some(
        in_header
            .or_else(|| split(head.uri.path_and_query()?.as_str().as_bytes()))?
            .1,
    )
}

/// Each stage has its own cookie, because apps share a host, and a proxy may change their paths.
pub(super) fn cookie_name(route: &Route) -> String {
    format!(
        "mosec-{:08x}",
        pin::short_hash(&pin::scope(&route.pipeline, route.last_stage))
    )
}

/// Header of a stored job with its affinity key, because the value may be a credential that must not be stored. A client
/// that sends it gains nothing, since it can choose any value.
pub(crate) const STORED_AFFINITY: &str = "mosec-affinity";

/// Returns the affinity key of a request, unless it is in the body.
#[inline]
pub(crate) fn affinity_key(route: &Route, headers: &HeaderMap) -> Option<AffinityKey> {
    let value = match route.affinity()? {
        Affinity::Header(name) => headers.get(name).map(HeaderValue::as_bytes),
        Affinity::Cookie(name) => find_cookie(headers, name),
        Affinity::Model => route.model.as_deref().map(str::as_bytes),
        Affinity::Prompt | Affinity::Prefix => None,
    };
    let stored = || {
        Some(AffinityKey(
            headers.get(STORED_AFFINITY)?.to_str().ok()?.parse().ok()?,
        ))
    };
    value.map(AffinityKey::of).or_else(stored)
}

pub(super) fn find_cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let values = headers.get_all(COOKIE).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b';'))
        .find_map(|cookie| {
            cookie
                .trim_ascii()
                .strip_prefix(name.as_bytes())?
                .strip_prefix(b"=")
        })
}

/// Returns the edits that restore the engine's own IDs in a header, URL or body, and the owner of the first one.
pub(super) fn split(text: &[u8]) -> Option<(Vec<Edit>, Owner)> {
    let mut found = memmem::find_iter(text, SEPARATOR).filter_map(|start| {
        let rest = &text[start + SEPARATOR.len()..];
        // The process follows three numbers. Other text may follow it, as in `ID-out.zip`.
        let length = memchr::memchr_iter(b'-', rest).nth(2)? + 1 + PROCESS_DIGITS;
        let edit = (start..start + SEPARATOR.len() + length, String::new());
        Some((edit, parse(rest.get(..length)?)?))
    });
    let (first, owner) = found.next()?;
    Some(([first].into_iter().chain(found.map(|it| it.0)).collect(), owner))
}

fn parse(text: &[u8]) -> Option<Owner> {
    Owner::parse(str::from_utf8(text).ok()?).filter(|owner| owner.process.is_some())
}

/// Adds an owner to the texts of a field, at any depth.
pub(super) struct FieldEditor {
    pub(super) name: String,
    /// Starts of the URLs that lead back to the route. An ID in other URLs, such as those of S3, must not change.
    pub(super) links: Vec<String>,
    pub(super) owner: Owner,
}

impl FieldEditor {
    /// Adds the owner to the end of a link below the route, because the head leaves before the body names the ID.
    pub(super) fn edit_location(&self, location: &mut HeaderValue) {
        let url = location.to_str().unwrap_or_default();
        let is_below =
            self.links.iter().any(|link| url.starts_with(link)) && !self.links.iter().any(|link| url == link);
        if is_below
            && !url.contains('#')
            && let Ok(edited) = format!("{url}{SEPARATOR}{}", self.owner).try_into()
        {
            *location = edited;
        }
    }

    /// Returns the ends of an ID in links such as `/status/ID`.
    fn find_in_links(&self, json: &[u8], id: &str) -> Vec<usize> {
        let is_in_link = |&at: &usize| {
            let before = &json[at.saturating_sub(MAX_LINK_BYTES)..at];
            let text = memchr::memrchr(b'"', before).map_or(&[][..], |quote| &before[quote + 1..]);
            matches!(text, [.., b'/' | b'='])
                && matches!(json[at + id.len()..], [b'"' | b'/' | b'?' | b'&' | b'.', ..])
                && self.links.iter().any(|link| text.starts_with(link.as_bytes()))
        };
        memmem::find_iter(json, id)
            .filter(is_in_link)
            .map(|at| at + id.len())
            .collect()
    }
}

impl Editor for FieldEditor {
    fn edit(&mut self, message: &[u8], json: &[u8], out: &mut Vec<u8>) {
        let key = format!("\"{}\"", self.name);
        let parameter = format!("{}=", self.name);
        let in_fields = memmem::find_iter(json, &key).filter_map(|start| {
            let mut rest = &json[start + key.len()..];
            json::skip(&mut rest, b':')?;
            let id = json::read::<String>(&mut rest)
                .filter(|id| !id.is_empty() && split(id.as_bytes()).is_none())?;
            Some((json.len() - rest.len() - 1, id))
        });
        let (mut ends, ids): (BTreeSet<usize>, Vec<String>) = in_fields.unzip();
        ends.extend(
            ids.first()
                .into_iter()
                .flat_map(|id| self.find_in_links(json, id)),
        );
        // The older transport of MCP begins with an event whose data is the URL of the session.
        let is_url = matches!(json.trim_ascii_start(), [b'/', ..] | [b'h', b't', b't', b'p', ..]);
        let in_url = is_url
            .then(|| memmem::find_iter(json, &parameter).find(|&at| matches!(json[..at], [.., b'?' | b'&'])))
            .flatten()
            .map(|start| {
                start
                    + json[start..]
                        .iter()
                        .take_while(|byte| !b"&# \r\n".contains(byte))
                        .count()
            });
        let edits = ends
            .into_iter()
            .chain(in_url)
            .map(|end| (end..end, format!("{SEPARATOR}{}", self.owner)));
        out.extend(json::apply(message, edits));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::edited_body::Messages;

    const SUFFIX: &str = "-mosec-7-0-2-0123456789abcdef";

    #[test]
    fn only_the_field_gets_its_owner_and_loses_it_again() {
        let (_, owner) = split(SUFFIX.as_bytes()).unwrap();
        for (has_events, text) in [
            (
                false,
                r#"[{"id" : "a\"@","x":NaN,"y":{"id":"b@"}},"id",{"id":1},{"id":""}]"#,
            ),
            (false, r#"{"text":"{\"id\":\"a\"} /x?id=1","uid":"a","id":"é@"}"#),
            (
                true,
                "event: endpoint\r\ndata: /messages/?id=ab@\r\n\r\n: ping\r\n\r\n",
            ),
            (
                true,
                "data: http://a/b?uid=0&id=1@&c=2\n\ndata: {\"id\":\"a@\"}\n\ndata: {\"id\":\"cut",
            ),
        ] {
            let plain = text.replace('@', "");
            let mut messages = Messages::new(
                FieldEditor {
                    name: "id".into(),
                    links: Vec::new(),
                    owner,
                },
                has_events,
            );
            let mut out = Vec::from_iter(plain.bytes().flat_map(|byte| messages.push(&[byte])));
            out.extend(messages.finish());
            assert_eq!(str::from_utf8(&out).unwrap(), text.replace('@', SUFFIX));
            let (edits, found) = split(&out).unwrap();
            assert_eq!((json::apply(&out, edits), found), (plain.into_bytes(), owner));
        }
    }

    #[test]
    fn a_suffix_must_be_complete_but_may_be_inside_a_name() {
        for length in 0..SUFFIX.len() {
            assert_eq!(split(&SUFFIX.as_bytes()[..length]), None);
        }
        let path = format!("/a{SUFFIX}-1.zip").into_bytes();
        assert_eq!(json::apply(&path, split(&path).unwrap().0), b"/a-1.zip");
    }
}
