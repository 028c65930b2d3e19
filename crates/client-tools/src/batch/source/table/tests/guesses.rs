//! Tables that have several readings, or that contradict the usual one.

use clap::{Args as _, Command, FromArgMatches as _};

use super::*;

struct Reading {
    /// The requests with apostrophes for quotes, or the error.
    requests: String,
    /// The notes and warnings, except those that list the columns.
    messages: String,
    mark_of_results: char,
}

/// `arguments` are the name of the input and the flags.
fn run(arguments: &str, text: &str, schema: &Schema) -> Reading {
    let words = ["batch"].into_iter().chain(arguments.split(' ')).chain(["out"]);
    let matches = Settings::augment_args(Command::new("batch")).get_matches_from(words);
    let settings = Settings::from_arg_matches(&matches).unwrap();
    let (mut notes, mut mark_of_results) = (Vec::new(), '?');
    let requests = open(text.as_bytes(), &settings, schema, &mut notes).and_then(|table| {
        mark_of_results = table.decimal_mark_for_results(&mut notes);
        let requests = table.items()?.map(|item| item.map(|item| item.json));
        Ok(requests.collect::<Result<String, _>>()?)
    });
    notes.retain(|note| !note.starts_with("the header on line"));
    Reading {
        requests: requests
            .unwrap_or_else(|error| error.to_string())
            .replace('"', "'"),
        messages: notes.join("\n").replace('"', "'"),
        mark_of_results,
    }
}

/// Each case has arguments, a table, and parts of its requests and messages. An empty part permits no warning.
fn check(schema: &Schema, cases: &[(&str, &str, &str, &str)]) {
    for (arguments, text, requests, message) in cases {
        let found = run(arguments, text, schema);
        let has_message = match *message {
            "" => !found.messages.contains("warning"),
            message => found.messages.contains(message),
        };
        assert!(
            found.requests.contains(requests) && has_message,
            "{arguments} with {text:?}:\n{}\n{}",
            found.requests,
            found.messages
        );
    }
}

fn products() -> Schema {
    let fields = json!({"text": {"type": "string"}, "price": {"type": "number"}, "tax": {"type": "number"}});
    route(json!({"properties": fields, "required": ["text"]}))
}

#[test]
fn quotes_that_may_be_text_are_named_or_chosen() {
    let speech = "text\n\"a\nb\nc\"\nd";
    let joined = r"{'text':'a\nb\nc'}{'text':'d'}";
    let apart = r"{'text':'\'a'}{'text':'b'}{'text':'c\''}{'text':'d'}";
    let pairs = "id\ttext\n1\t\"a\n2\tb\"";
    check(
        &products(),
        &[
            ("in.tsv", speech, joined, "warning: quotes join lines 2 to 4"),
            ("in.csv", speech, joined, "warning: quotes join lines 2 to 4"),
            ("in.tsv --quotes enclosing", speech, joined, ""),
            (
                "in.tsv",
                "text\na\n\" \"",
                "{'text':'a'}",
                "removed, first on line 3",
            ),
            ("in.tsv --quotes literal", speech, apart, ""),
            (
                "in --from tsv",
                "text\n\"a\" b\nc",
                r"{'text':'\'a\' b'}{'text':'c'}",
                "quotes are read as text",
            ),
            ("in.csv", "text\n\"a\" b\nc", "add --quotes literal", ""),
            (
                "in.tsv",
                "text\n\"a\nb\"\n\"\"\"c\"\"\"",
                r"{'text':'a\nb'}{'text':'\'c\''}",
                "",
            ),
            (
                "in.tsv",
                pairs,
                r"'\'a'}{'id':'2'",
                "warning: quotes are read as text, because they would join lines 2 to 3",
            ),
            ("in.tsv --quotes enclosing", pairs, r"'a\n2\tb'", ""),
            (
                "in.tsv",
                "id\ttext\n1\t\"a\n\n2\tb\"",
                r"'a\n\n2\tb'",
                "warning: quotes join lines 2 to 4",
            ),
            (
                "in.csv",
                "id,text\n1,\"a\n2,b\"",
                r"'a\n2,b'",
                "warning: quotes join lines 2 to 3",
            ),
            ("in.csv", "id,text\n1,\"a\n2,b\"\n3,\"c, d\"", r"'a\n2,b'", ""),
            (
                "in.tsv",
                "id\ttext\n1\t\"a\"",
                "'text':'a'",
                "warning: quotes around cells are removed, first on line 2",
            ),
            ("in.tsv", "\"id\"\t\"text\"\n1\t\"a\"", "'text':'a'", ""),
            ("in.tsv", "id\ttext\n1\t\"a\"\n2\t\"b\nc\"", "'text':'a'", ""),
        ],
    );
}

#[test]
fn a_number_gets_the_decimal_mark_of_its_column() {
    let sheet = "text,price\na,\"12,5\"\nb,1.250";
    let refused = "line 3 has '1.250' in the column 'price': remove the separator";
    let late = format!("text\tprice\na\t1\nb\t1.250\n{}d\t0,5", "c\t1\n".repeat(1100));
    let unknown =
        "warning: '1.250' in the column 'price' on line 2 is sent with three decimals, but no other";
    check(
        &products(),
        &[
            ("in.csv", sheet, refused, ""),
            ("in.csv --decimal-mark .", sheet, "'price':1.250", ""),
            ("in.tsv", &late, refused, ""),
            ("in.csv", "text;tax;price\na;0.5;0,5\nb;1;1.250", refused, ""),
            (
                "in.csv",
                "text;tax;price\na;0.5;0,5\nb;1.125;1,250",
                "'tax':1.125,'price':1.250",
                "",
            ),
            ("in.csv", "text;tax;price\na;0,5;1,250", "'price':1.250", ""),
            (
                "in.csv --decimal-mark ,",
                "text;price\na;1,250",
                "'price':1.250",
                "",
            ),
            ("in.csv --decimal-mark ,", "text,price\na,1\nb,1.250", refused, ""),
            ("in.csv", "text,price\na,1.250\nb,2.500", "'price':1.250", ""),
            ("in.csv", "text,price\na,1.250\nb,980", "'price':1.250", unknown),
            ("in.tsv", "text\tprice\na\t1.250", "'price':1.250", unknown),
            ("in.tsv", "text\tprice\na\t1.250\nb\t0.875", "'price':1.250", ""),
            (
                "in.csv",
                "text,tax,price\na,\"0,5\",1.250",
                "'price':1.250",
                "'0,5' in the column 'tax' on line 2 has another",
            ),
            (
                "in.csv",
                "text,kg,price\na,\"0,5\",1.250",
                "'price':1.250",
                "'0,5' in the column 'kg' on line 2 has another",
            ),
            (
                "in.tsv",
                "text\tprice\na\t0.5\nb\t2,14",
                "'price':2.14",
                "and '2,14' on line 3 are both sent with decimals",
            ),
        ],
    );
}

#[test]
fn text_changes_the_decimal_mark_of_results_only_with_a_warning() {
    for (text, mark, message) in [
        (
            "text\tlabels\na\t4\nb\t2,14",
            ',',
            "warning: the results get the decimal mark ',' because of '2,14'",
        ),
        ("text\tlabels\na\t2,14\nb\t1,2,3", '.', ""),
        ("text\tlabels\tprice\na\t2,14\t1", '.', ""),
        ("text\tprice\na\t0,5", ',', ""),
        ("text,labels\na,\"2,14\"", '.', ""),
        (
            "text;version\na;1.2",
            '.',
            "warning: the results get the decimal mark '.' because of '1.2'",
        ),
        (
            "text;version\na;1.2\nb;1.2.3",
            ',',
            "because the table has semicolons",
        ),
    ] {
        let found = run("in.csv", text, &products());
        assert_eq!(found.mark_of_results, mark, "{text:?}");
        assert!(found.messages.contains(message), "{text:?}: {}", found.messages);
        assert_eq!(found.messages.is_empty(), message.is_empty(), "{text:?}");
    }
}

#[test]
fn no_row_becomes_a_header_or_a_title_unnoticed() {
    let kinds = "kind,content\ntext,a\ntext,b";
    let skipped = "warning: line 1 ('kind, content') is skipped as a title";
    check(
        &products(),
        &[
            (
                "in.csv",
                kinds,
                "line 2 has 'text', which is a field of the route, but also a value",
                "",
            ),
            ("in.csv", "Report\n\ntext\na", "{'text':'a'}", ""),
            ("in.csv --header-line 2", kinds, "{'text':'text','a':'b'}", ""),
            (
                "in.csv",
                "kind,content\ntext,a\nimage,b",
                "{'text':'image','a':'b'}",
                skipped,
            ),
            (
                "in.csv",
                "kind,content\nx,a\ny,b\n\ntext,c\nz,d",
                "{'text':'z','c':'d'}",
                skipped,
            ),
            (
                "in.csv",
                "kind,,content\ntext,a,b\nx,c,d",
                "{'text':'x'",
                "is skipped as a title",
            ),
            (
                "in.csv",
                "Report\nExported:,today\n\nid,text\n1,a",
                "{'id':'1','text':'a'}",
                "",
            ),
            (
                "in.csv",
                "Text\nid,text\n1,a",
                "{'text':'id,text'}",
                "--header-line 1 or --header-line 2",
            ),
        ],
    );
    let values =
        "warning: line 1 ('1, a') is the header and gets no result, but it looks like a row of values";
    check(
        &Schema::default(),
        &[
            ("in.csv", "1,a\n2,b", "{'1':'2','a':'b'}", values),
            ("in.csv --header-line 1", "1,a\n2,b", "{'1':'2','a':'b'}", ""),
            (
                "in.csv",
                "good,a\ngood,b",
                "{'good':'good','a':'b'}",
                "looks like a row of values",
            ),
        ],
    );
    let optional = route(json!({"properties": {"text": {"type": "string"}}}));
    check(
        &optional,
        &[("in.csv", "a\nb", "{'a':'b'}", "it names no field of the route")],
    );
}

#[test]
fn a_separator_that_is_one_of_two_is_named() {
    check(
        &Schema::default(),
        &[
            (
                "in.csv",
                "a;b,c\nx;y,z",
                "{'a':'x','b,c':'y,z'}",
                "separated at ';', but the separator may be ','",
            ),
            ("in.csv", "\"a;b\",\"c\"\nx;y,z", "{'a;b':'x;y','c':'z'}", ""),
            ("in.csv", "sep=,\na;b,c\nx;y,z", "{'a;b':'x;y','c':'z'}", ""),
            ("in.csv", "sep=:\na:b\nx:y", "{'a':'x','b':'y'}", ""),
            ("in.tsv", "a\tb,c\nx\ty,z", "{'a':'x','b,c':'y,z'}", ""),
            (
                "in.tsv",
                "a,b\nx,y",
                "{'a':'x','b':'y'}",
                r"but the separator may be '\t'",
            ),
            (
                "in.csv",
                "a, b\nx,   y",
                "{'a':'x','b':'y'}",
                "spaces at the start of cells are removed",
            ),
        ],
    );
}

#[test]
fn rows_that_may_be_divided_wrongly_or_decoded_twice_are_named() {
    check(
        &products(),
        &[
            (
                "in.csv",
                "text,price,note\na,12,5,",
                "'price':12,",
                "warning: line 2 has more separators than the header",
            ),
            ("in.csv", "text,price,\na,12,", "'price':12}", ""),
            ("in.tsv", "text\n1\ta", r"'1\ta'", "warning: line 2 has a tab"),
            (
                "in.tsv",
                "text\na\rb\nc",
                "{'text':'a'}{'text':'b'}",
                "warning: line 3 follows another kind of line end",
            ),
            (
                "in.csv",
                "text\na\n\"\"\nb",
                "{'text':'a'}{'text':'b'}",
                "get no result, first on line 3",
            ),
            (
                "in.csv",
                "text\r\r\na\r\r\nb\r\r\n",
                "{'text':'a'}{'text':'b'}",
                "",
            ),
            ("in.csv", "text\ra\rb\r\r", "{'text':'a'}{'text':'b'}", ""),
            (
                "in.csv --encoding windows-1252",
                "text\ncafé",
                "cafÃ©",
                "which looks like UTF-8",
            ),
        ],
    );
}

#[test]
fn a_union_takes_text_only_if_its_type_permits_that_text() {
    let (integer, text) = (json!({"type": "integer"}), json!({"type": "string"}));
    let list = json!({"type": "array"});
    // The forms of msgspec and Pydantic, and a form with one schema.
    for field in [
        json!({"anyOf": [integer, {"enum": ["auto", "007"]}]}),
        json!({"anyOf": [integer, {"type": "string", "const": "auto"}, {"const": "007"}]}),
        json!({"type": ["integer", "string"], "enum": [5, "auto", "007"]}),
    ] {
        check(
            &typed(field),
            &[
                (
                    "in.csv",
                    "v\n5\nauto\n007\nother",
                    "{'v':5}{'v':'auto'}{'v':'007'}{'v':'other'}",
                    "",
                ),
                ("in.csv", "v\n1.000", "write a whole number", ""),
                ("in.csv --field v=5", "w\nx", "{'v':5}", "names no field"),
            ],
        );
    }
    for (options, cell, expected, message) in [
        (
            json!([{"type": "boolean"}, {"enum": ["no"]}]),
            "true\nno",
            "{'v':true}{'v':'no'}",
            "",
        ),
        (
            json!([{"type": "number"}, {"enum": ["auto"]}]),
            "0,5",
            "{'v':0.5}",
            "",
        ),
        (
            json!([list, {"enum": ["all"]}]),
            "[1]\nall",
            "{'v':[1]}{'v':'all'}",
            "",
        ),
        (json!([{"enum": [1, "auto"]}]), "1", "{'v':1}", ""),
        (json!([{"enum": ["a", "b"]}]), "5", "{'v':'5'}", ""),
        (
            json!([integer, {"type": "string", "format": "date"}]),
            "5\n2024-01-02",
            "{'v':5}{'v':'2024-01-02'}",
            "",
        ),
        (
            json!([integer, text]),
            "5",
            "{'v':'5'}",
            "is sent as text, although its field also accepts a number",
        ),
        (json!([list, text]), "[1]", "{'v':'[1]'}", "also accepts a list"),
        (json!([list, text]), "[sic]", "{'v':'[sic]'}", ""),
    ] {
        let schema = typed(json!({"anyOf": options}));
        check(&schema, &[("in.csv", &format!("v\n{cell}"), expected, message)]);
    }
}

#[test]
fn the_schema_of_an_older_journal_gives_the_same_requests() {
    let saved = json!({
        "fields": {"v": {"types": ["integer", "string"], "is_required": true}},
        "is_closed": true, "by_model": {}, "upload": null, "returns_files": false,
    });
    assert_eq!(
        convert("v\n5", &serde_json::from_value(saved).unwrap()),
        r#"{"v":"5"}"#
    );
}

#[test]
fn a_column_that_almost_has_the_name_of_a_missing_field_is_named() {
    check(
        &products(),
        &[
            (
                "in.csv",
                "text,prices\na,1",
                "'prices'",
                "no column has its field 'price'",
            ),
            ("in.csv", "text,prices,price\na,1,2", "'price':2", ""),
            ("in.csv", "text,tag\na,b", "'tag'", ""),
        ],
    );
}
