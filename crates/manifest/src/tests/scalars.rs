//! Tests the scalars of YAML 1.1 and 1.2: each has the value that its author expects, or causes a message.

use super::*;

fn stage(keys: &str) -> Result<Manifest, String> {
    let text = format!("pipeline: p # é\nstages:\n- name: a\n  worker: m:C\n  {keys}\n");
    Manifest::parse(&text, "p.yaml", Path::new("/srv")).map_err(|error| error.to_string())
}

/// Returns the JSON of an argument, and the warnings.
fn argument(value: &str) -> (String, String) {
    let manifest = stage(&format!("args:\n    x: {value}\n  replicas: 1")).expect(value);
    let json = manifest.spec.stages[0].args.as_deref().unwrap();
    (
        json[r#"{"x":"#.len()..json.len() - 1].to_owned(),
        manifest.warnings.join("\n"),
    )
}

#[test]
fn clear_arguments_cause_no_warning() {
    for (value, json) in [
        (
            "[True, FALSE, !!bool 'true', ~, Null]",
            "[true,false,true,null,null]",
        ),
        (
            "['no', \"0123\", !!str off, none, y]",
            r#"["no","0123","off","none","y"]"#,
        ),
        (
            "[0, -7, +1, 10_000, 0x1F, 0o17, 0b11, !!int '5']",
            "[0,-7,1,10000,31,15,3,5]",
        ),
        (
            "[.5, 0.70, 2.00, 1e-3, 1e3, !!float 1]",
            "[0.5,0.7,2.0,0.001,1000.0,1.0]",
        ),
        (
            "-123456789012345678901234567890",
            "-123456789012345678901234567890",
        ),
        (
            "[16:9, 2026-01-31, 1.2.3, a#b, =]",
            r#"["16:9","2026-01-31","1.2.3","a#b","="]"#,
        ),
        ("[&a 'no', *a, !!binary aGk=]", r#"["no","no","hi"]"#),
        ("{'0': a, on: b} # comment", r#"{"0":"a","on":"b"}"#),
        ("|\n      Say ${WORD}.\n      - a", r#""Say ${WORD}.\n- a\n""#),
        (r#""\u200b""#, "\"\u{200b}\""),
    ] {
        assert_eq!(argument(value), (json.to_owned(), String::new()), "{value}");
    }
}

#[test]
fn words_that_look_like_other_types_stay_texts_and_cause_a_warning() {
    for (values, fix) in [
        ("no No NO off OFF n fALSE", "write false"),
        ("yes Yes on Y", "write true"),
        ("None nil", "write null"),
        ("inf -Infinity NaN", "a finite number"),
        ("0X1F 0_17 1_000.5 −1", "plain decimal digits"),
        ("0,5 1,000 (224,224)", "a list"),
        ("“small”", "typographic quotes"),
        ("small\u{200b} small\u{a0}", "invisible character U+"),
        ("$HOME/a ${A}", "variables are not replaced"),
    ] {
        for value in values.split(' ') {
            let (json, warning) = argument(value);
            assert_eq!(json, format!("\"{value}\""));
            assert!(
                warning.starts_with("p.yaml:6:8: stages[0].args.x: ") && warning.contains(fix),
                "{value}: {warning}"
            );
        }
    }
}

#[test]
fn arguments_that_lose_characters_cause_a_warning() {
    for (value, expected, part) in [
        ("0123", "123", "write 123, or \"0123\" in quotes"),
        ("-089", "-89", "write -89"),
        ("[1,000]", "[1,0]", "args.x[1]: the worker gets the number 0"),
        ("3.10", "3.1", "\"3.10\" in quotes"),
        ("{version: 0.10}", r#"{"version":0.1}"#, "\"0.10\" in quotes"),
        ("12345e2", "1234500.0", "\"12345e2\" in quotes"),
        ("2026_01", "202601", "\"2026_01\" in quotes"),
        ("+4930123456", "4930123456", "in quotes"),
        ("#fff", "null", "gets None"),
        ("{a:1}", r#"{"a:1":null}"#, "space after the colon"),
        (
            "{a: Hi, you}",
            r#"{"a":"Hi","you":null}"#,
            "args.x.you: has no value",
        ),
        ("Room #1", "\"Room\"", "starts a comment"),
        ("!env HOME", "\"HOME\"", "YAML tag"),
        ("!!python/tuple [1]", "[1]", "YAML tag"),
        ("&copy 2026", "2026", "YAML anchor"),
        ("\n    - a\n     - b", r#"["a - b"]"#, "align the items"),
        (r#""\bcat""#, r#""\bcat""#, "single quotes"),
        ("{0: cat}", r#"{"0":"cat"}"#, "gets \"0\" instead of 0"),
        ("{secret: hf}", r#"{"secret":"hf"}"#, "only replaced in `env`"),
        ("[&m {a: 01}, {<<: *m}]", r#"[{"a":1},{"a":1}]"#, "args.x[1].a: "),
    ] {
        let (json, warning) = argument(value);
        assert!(
            json == expected && warning.contains(part),
            "{value}: {json} {warning}"
        );
    }
}

#[test]
fn variables_and_labels_keep_their_text() {
    for value in "no True 0123 0x1F 1_000 3.10 +1 12e4567 .inf .NaN 1:30 2026-01-31".split(' ') {
        let manifest = stage(&format!("env: &m {{A: {value}}}\n  node_selector: *m")).unwrap();
        let stage = &manifest.spec.stages[0];
        assert_eq!([&stage.env[0]["A"], &stage.node_selector["A"]], [value; 2]);
        assert_eq!(manifest.warnings, [""; 0]);
    }
}

#[test]
fn warnings_about_variables_leave_out_their_values() {
    for value in [
        "hidden #1",
        "!hidden a",
        "“hidden”",
        "hidden\u{200b}",
        "|\n      hidden",
    ] {
        let warnings = stage(&format!("env:\n    A: {value}")).unwrap().warnings;
        assert!(
            warnings.len() == 1 && !warnings[0].contains("hidden"),
            "{value}: {warnings:?}"
        );
    }
}

#[test]
fn errors_about_special_characters_mention_quotes() {
    let values = [
        "[*.json]",
        "*",
        "@a",
        "%d",
        ">=1",
        "a: b",
        "-",
        "[INST] a",
        "[a[b]]",
        "{{ a }}",
        "{~: 1}",
        "'it's'",
        r#""\d""#,
        r#""C:\Users""#,
        "!a!b",
        ".inf",
        "12e4567",
        "{a: ${B}}",
    ];
    for value in values {
        let error = stage(&format!("args:\n    x: {value}")).unwrap_err();
        assert!(
            error.starts_with("p.yaml:6:") && error.contains("quotes"),
            "{value}: {error}"
        );
    }
    assert!(stage("env: {DEVICES: 0,1}").unwrap_err().contains("quotes"));
    assert!(stage("args:\n\ta: 1").unwrap_err().contains("indent with spaces"));
}

#[test]
fn unknown_keys_lead_to_the_right_name_or_place() {
    for (key, advice) in [
        ("num", "did you mean \"replicas\"?"),
        ("workers", "did you mean \"replicas\"?"),
        ("batch_timeout", "did you mean \"max_wait\"?"),
        ("\nname", "did you mean \"pipeline\"?"),
        ("\nreplicas", "move it into a stage"),
        ("requirements", "move it to the top level"),
    ] {
        let error = stage(&format!("{key}: 2")).unwrap_err();
        assert!(error.contains(&format!("unknown key, {advice}")), "{error}");
    }
}
