//! Finds values that are valid, but probably not what their author meant.

mod free_values;

use mosec_types::units::parse_number;

use crate::problem::{MAX_SHOWN, Problem};
use crate::read::join;
use crate::stage;
use crate::yaml::{Key, Node, Position, Value};

/// Returns the warnings about a manifest, which may be invalid. `syntax`: those of the YAML parser.
pub(super) fn find(manifest: &Node, syntax: &[(Position, &str)]) -> Vec<Problem> {
    let without_key = |&(position, message): &(Position, &str)| Problem {
        position,
        key: String::new(),
        message: message.into(),
    };
    let mut found: Vec<_> = syntax.iter().take(MAX_SHOWN).map(without_key).collect();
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
        check(
            format!("stages[{index}].engine"),
            get(stage, "engine"),
            &free_values::changed_text,
        );
        for name in ["args", "env", "node_selector"] {
            let Some(map) = get(stage, name) else { continue };
            visit_children(&format!("stages[{index}].{name}"), map, &mut |path, key, node| {
                check(path.into(), Some(node), &|node| {
                    free_values::invisible(key, node)
                        .or_else(|| free_values::changed_text(node))
                        .or_else(|| free_values::final_line_break(node))
                        .or_else(|| free_values::argument(key, node).filter(|_| name == "args"))
                });
            });
        }
    }
    found
}

/// Calls `visit` with the path, key and value of everything below `node`.
fn visit_children(path: &str, node: &Node, visit: &mut impl FnMut(&str, Option<&Key>, &Node)) {
    let items = items(node)
        .iter()
        .enumerate()
        .map(|(index, item)| (format!("{path}[{index}]"), None, item));
    let entries = entries(node)
        .iter()
        .map(|(key, value)| (join(path, &key.text), Some(key), value));
    for (path, key, child) in items.chain(entries) {
        visit(&path, key, child);
        visit_children(&path, child, visit);
    }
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

/// Returns whether the value has `$NAME` or `${NAME}`, which shells and Compose replace.
fn has_variable(value: &str) -> bool {
    let is_name = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_uppercase())
            && text
                .chars()
                .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    };
    let mut names = value
        .split(':')
        .filter_map(|part| part.strip_prefix('$')?.split('/').next());
    names.any(is_name) || value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'))
}

fn env_reference(node: &Node) -> Option<String> {
    let mut variables = items(node).iter().chain([node]).flat_map(entries);
    let (name, _) = variables.find(|(_, value)| text(value).is_some_and(has_variable))?;
    let name = &name.text;
    Some(format!(
        "variables in the value of {name} are not replaced, so workers get it with the `$`: write the value itself, \
         use {{secret: NAME}}, or remove {name} here and start the agents with this variable and `--worker-env {name}`"
    ))
}

fn get<'n>(node: &'n Node, name: &str) -> Option<&'n Node> {
    entries(node)
        .iter()
        .find_map(|(key, value)| key.is(name).then_some(value))
}

fn entries(node: &Node) -> &[(Key, Node)] {
    match &node.value {
        Value::Map(entries) => entries,
        _ => &[],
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
