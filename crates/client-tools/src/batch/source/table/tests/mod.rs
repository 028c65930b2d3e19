mod conventions;
mod guesses;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;
use crate::batch::settings::Quotes;

fn open(bytes: &[u8], settings: &Settings, schema: &Schema, notes: &mut Vec<String>) -> Result<Table> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, bytes)?;
    Table::open(
        Stream::open(file.path(), settings.encoding)?,
        settings,
        schema,
        notes,
    )
}

fn read(bytes: &[u8], settings: &Settings, schema: &Schema) -> Result<Vec<Item>> {
    let table = open(bytes, settings, schema, &mut Vec::new())?;
    Ok(table.items()?.collect::<Result<_, _>>()?)
}

/// Returns the requests, or the error.
fn convert(text: &str, schema: &Schema) -> String {
    match read(text.as_bytes(), &Settings::default(), schema) {
        Ok(items) => items.into_iter().map(|item| item.json).collect(),
        Err(error) => error.to_string(),
    }
}

/// Returns a schema that requires the field `v`, and rejects others.
fn typed(field: Value) -> Schema {
    route(json!({"properties": {"v": field}, "required": ["v"], "additionalProperties": false}))
}

fn route(schema: Value) -> Schema {
    let body = json!({"content": {"application/json": {"schema": {"$ref": "#/In"}}}});
    Schema::of_route(
        &json!({"paths": {"/": {"post": {"requestBody": body}}}, "In": schema}),
        "/",
    )
}

#[test]
fn the_forms_of_a_table_give_the_same_requests() {
    for text in [
        "id,text,n\n007,\"a, b\",1",
        "\u{feff}\"id\";\"text\";n\r\n007;a, b;1\r\n;;\r\n\u{1a}",
        "id\ttext\tn\r007\ta, b\t1\r",
        "sep=;\nid ;text ;n;\n  \n007;a, b;1;",
        "Report, May;;\nid;text;n\n007;a, b;1",
        "Report\nExported:,today\n\nid,text,n\n007,\"a, b\",1",
        "id, text, n\n007, \"a, b\", 1",
        "id,text,n\r\r\n007,\"a, b\",1\r\r\n",
    ] {
        assert_eq!(
            convert(text, &Schema::default()),
            r#"{"id":"007","text":"a, b","n":"1"}"#,
            "{text:?}"
        );
    }
}

#[test]
fn unusual_tables_are_read_or_their_problem_is_named() {
    for (text, expected) in [
        ("\"v\"\n\"a\"", r#"{"v":"a"}"#),
        ("v\na, b\nc", r#"{"v":"a, b"}{"v":"c"}"#),
        (
            "a\tb\n\"x\t1\n5\"\t2",
            r#"{"a":"\"x","b":"1"}{"a":"5\"","b":"2"}"#,
        ),
        (",v\n0,a", r#"{"column 1":"0","v":"a"}"#),
        ("a\tb\n\"x\" y\t\"z", r#"{"a":"\"x\" y","b":"\"z"}"#),
        (
            "a,b\n\n1,\"x\n2,y",
            "the row on line 3 has a cell that starts with a quote",
        ),
        (
            "a,b\n1,\"x\n2,\"y\"\n",
            "the row on line 2 has a cell that starts with a quote",
        ),
        ("a,b\n1,2\n1,x, y", "line 3 has 3 instead of 2 cells"),
        ("a,b\n1,x\ny", "line 3 has 1 instead of 2 cells"),
        ("a,b\n1,2\n\u{feff}a,b", "line 3 repeats the header"),
        ("sep=;\na;b\n1;2\na;b", "line 4 (row 3 in a spreadsheet) repeats"),
        ("a,a\n1,2", "the header on line 1 has \"a\" twice"),
        ("v\na, b\nc, d", "line 1 (\"v\") may be the header or a title"),
        (
            "Report\n\nv\na",
            "line 1 (\"Report\") may be the header or a title",
        ),
        ("a,b\n", "it has no rows"),
        ("\n", "it is empty"),
    ] {
        let found = convert(text, &Schema::default());
        assert!(found.starts_with(expected), "{text:?}: {found}");
    }
}

#[test]
fn the_schema_or_a_flag_shows_the_header() {
    for (text, line) in [
        ("v\na, b\nc, d", 1),
        ("Report\n\nv\na, b", 3),
        ("Report\nv\na, b", 2),
    ] {
        let settings = Settings {
            header_line: Some(line),
            ..Settings::default()
        };
        assert_eq!(
            read(text.as_bytes(), &settings, &Schema::default()).unwrap()[0].json,
            r#"{"v":"a, b"}"#
        );
        assert!(convert(text, &typed(json!({}))).starts_with(r#"{"v":"a, b"}"#));
    }
    assert!(convert("a\n1\n2\nv\n3", &typed(json!({}))).contains("requires \"v\""));
}

#[test]
fn cells_get_the_type_of_their_field() {
    for (kind, cell, expected) in [
        ("string", "007", ":\"007\"}"),
        ("integer string", "007", ":\"007\"}"),
        ("integer", " 007 ", ":7}"),
        ("integer", "-18446744073709551617.0", ":-18446744073709551617}"),
        ("integer", "1.000", "write a whole number"),
        ("integer", "1E+15", "write a whole number"),
        ("integer", "", "line 2 has \"\" in the column \"V\""),
        (
            "integer",
            "",
            "no value, delete the row, or give the field a default",
        ),
        ("integer null", "#N/A", "no value, leave the cell empty"),
        (
            "number",
            "1\r\n\"b\nc\";2\r\n\r\nd;#N/A",
            "line 6 (row 5 in a spreadsheet) has \"#N/A\"",
        ),
        ("integer null", "", ":null}"),
        ("number", "\u{2212},50", ":-0.50}"),
        ("number", "1,5E-3", ":1.5E-3}"),
        ("number", "1.234", "if it marks thousands"),
        ("number", "1.234\nb;0,5", "if it marks thousands"),
        ("number", "1,234\nb;0,5", ":1.234}"),
        ("number", "1.234,5", "write a number"),
        ("number", "NaN", "write a number"),
        ("number", "e5", "write a number"),
        ("boolean", "TRUE", ":true}"),
        ("array", "\"[1,\n2]\"", ":[1,2]}"),
        ("array", "[1], \"admin\": [2]", "write a list"),
    ] {
        let options = Vec::from_iter(kind.split(' ').map(|kind| json!({"type": kind})));
        let found = convert(&format!("other;V\na;{cell}"), &typed(json!({"anyOf": options})));
        assert!(
            found.contains(expected) && !found.contains("other"),
            "{cell:?}: {found}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn written_cells_and_their_lines_are_read_back(
        rows in prop::collection::vec(["x[a,;\t\"\n é]{0,6}", "[0,;\t\"\n |模]{0,6}"], 1..6),
        separator in select(&b",;\t"[..]),
        line_end in select(&["\n", "\r\n", "\r"][..]),
        is_utf16 in any::<bool>(),
    ) {
        // TSV with line breaks may also be valid without quotes.
        let settings = Settings { quotes: (separator == b'\t').then_some(Quotes::Enclosing), ..Settings::default() };
        let mut writer = csv::WriterBuilder::new().delimiter(separator).from_writer(Vec::new());
        writer.write_record(["a", "b"])?;
        rows.iter().try_for_each(|row| writer.write_record(row))?;
        let text = String::from_utf8(writer.into_inner()?)?.replace('\n', line_end);
        let bytes = if is_utf16 { text.encode_utf16().flat_map(u16::to_le_bytes).collect() } else { text.into_bytes() };
        let (items, mut line) = (read(&bytes, &settings, &Schema::default()).unwrap(), 2);
        prop_assert_eq!(items.len(), rows.len());
        for (item, row) in items.iter().zip(&rows) {
            prop_assert_eq!((item.line, &item.cells[..]), (line, &row[..]));
            line += 1 + row.concat().matches('\n').count();
        }
    }

    #[test]
    fn any_text_gives_json_or_an_error(text in "[v1,;\t\"\n\r :]{0,20}") {
        for item in read(text.as_bytes(), &Settings::default(), &Schema::default()).unwrap_or_default() {
            prop_assert!(mosec_files::formats::is_json(&item.json));
        }
    }
}
