//! Finds values that are valid, but probably not what their author meant.

use mosec_types::units::parse_number;

use super::problem::{MAX_SHOWN, Problem};
use super::stage;
use super::yaml::{Node, Value};

/// Returns the warnings about a manifest, which may be invalid.
pub(super) fn find(manifest: &Node) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut check = |key: String, node: Option<&Node>, find: &dyn Fn(&Node) -> Option<String>| {
        if found.len() < MAX_SHOWN
            && let Some(node) = node
            && let Some(message) = find(node)
        {
            found.push(Problem {
                position: node.position,
                key,
                message,
            });
        }
    };
    check(
        "max_request_size".into(),
        get(manifest, "max_request_size"),
        &|node| missing_unit(node, 1 << 10),
    );
    check(
        "requirements".into(),
        get(manifest, "requirements"),
        &split_requirement,
    );
    for (index, stage) in get(manifest, "stages").map_or(&[][..], items).iter().enumerate() {
        for key in stage::size_keys() {
            check(format!("stages[{index}].{key}"), get(stage, key), &|node| {
                missing_unit(node, 1 << 20)
            });
        }
        check(format!("stages[{index}].env"), get(stage, "env"), &kubernetes_env);
        check(format!("stages[{index}].env"), get(stage, "env"), &env_reference);
    }
    found
}

/// Finds a size without a unit that is below `plausible_bytes`.
fn missing_unit(node: &Node, plausible_bytes: u64) -> Option<String> {
    let bytes: u64 = parse_number(text(node)?).ok()?;
    let message = format!("{bytes} means {bytes} bytes: add a unit, as in {bytes}MiB or {bytes}GiB");
    (1..plausible_bytes).contains(&bytes).then_some(message)
}

/// Finds `[numpy>=1,<2]`, in which YAML takes the comma for the end of an item.
fn split_requirement(node: &Node) -> Option<String> {
    items(node).windows(2).find_map(|pair| {
        let (first, second) = (text(&pair[0])?, text(&pair[1])?);
        second.starts_with(['<', '>', '=', '!', '~']).then(|| {
            format!("a comma separates the lines {first:?} and {second:?}: use quotes, as in [\"{first},{second}\"]")
        })
    })
}

/// Finds `[{name: A, value: b}]`. Leaves out the value, which may be secret.
fn kubernetes_env(node: &Node) -> Option<String> {
    let variable = items(node).first()?;
    let name = text(get(variable, "name")?)?;
    get(variable, "value").or_else(|| get(variable, "valueFrom"))?;
    Some(format!(
        "a list has one map for each replica, so this sets the variables `name` and `value`: write {{{name}: VALUE}} instead"
    ))
}

/// Finds `$NAME` and `${NAME}`, which shells and Compose replace.
fn env_reference(node: &Node) -> Option<String> {
    let is_name = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_uppercase())
            && text
                .chars()
                .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    };
    let is_reference = |value: &str| {
        let plain = value
            .strip_prefix('$')
            .and_then(|rest| rest.split(['/', ':']).next());
        plain.is_some_and(is_name) || value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'))
    };
    let mut variables = items(node).iter().chain([node]).flat_map(|map| match &map.value {
        Value::Map(entries) => &entries[..],
        _ => &[],
    });
    let (name, _) = variables.find(|(_, value)| text(value).is_some_and(is_reference))?;
    let name = &name.text;
    Some(format!(
        "variables in the value of {name} are not replaced, so workers get it with the `$`: write the value itself, \
         use {{secret: NAME}}, or remove {name} here and start the agents with this variable and `--worker-env {name}`"
    ))
}

fn get<'n>(node: &'n Node, name: &str) -> Option<&'n Node> {
    match &node.value {
        Value::Map(entries) => entries
            .iter()
            .find(|(key, _)| key.is(name))
            .map(|(_, value)| value),
        _ => None,
    }
}

fn items(node: &Node) -> &[Node] {
    match &node.value {
        Value::List(items) => items,
        _ => &[],
    }
}

fn text(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar(scalar) => Some(&scalar.text),
        _ => None,
    }
}
