//! Adds the fix to the problems of values that are usual in other tools.

use crate::problem::Problem;
use crate::yaml::{Node, Value};

const PATH_PARAMETERS: &str = "end the path before the parameter. An engine gets all paths below its route, \
    and a worker can get the value in the body";

pub(crate) fn add_to(problem: &mut Problem, tree: &Node) {
    let Problem { key, message, .. } = problem;
    if !message.starts_with("expected") {
        return;
    }
    let name = key.rsplit('.').next().unwrap_or_default();
    // The first search ends at the map if a single item has no brackets.
    let text = match &tree.closest_node(key).closest_node(name).value {
        Value::Scalar(scalar) => scalar.text.as_str(),
        Value::Null => "",
        Value::List(_) | Value::Map(_) => return,
    };
    let may_stop =
        matches!(&tree.value, Value::Map(all) if all.iter().any(|(key, _)| key.is("idle_timeout")));
    let has_amount = text.starts_with(|c: char| c != '-') && text.contains(|c: char| matches!(c, '1'..='9'));
    let fix = match name {
        "idle_timeout" if !has_amount => "to keep the pipeline running, remove the key".to_owned(),
        "max_replicas" if !has_amount => "for a fixed number of replicas, remove the key".to_owned(),
        "replicas" if text == "0" && may_stop => {
            // The specification's own advice is to set `idle_timeout`.
            message.truncate(message.find(':').unwrap_or(message.len()));
            "write 1, because `idle_timeout` already stops all replicas of an unused pipeline".to_owned()
        }
        "path" if text.contains('{') && key.starts_with("routes") => PATH_PARAMETERS.to_owned(),
        "repo" => match text.split_once('@') {
            Some((repo, revision)) if !repo.contains(':') => {
                format!("write {{repo: {repo:?}, revision: {revision:?}}}")
            }
            _ => return,
        },
        _ => return,
    };
    *message = format!("{message}: {fix}");
}
