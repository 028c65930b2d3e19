//! Writes random tables in each convention. Each must be read with the values that were written, or get a message.

use std::cell::RefCell;
use std::io::Write as _;

use encoding_rs::WINDOWS_1252;
use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::collection::vec;
use proptest::sample::subsequence;
use proptest::test_runner::TestRunner;

use super::*;

const CASES: u32 = 1000;
/// Texts consist of these. They resemble separators, quotes, numbers and the names of fields.
const FRAGMENTS: [&str; 17] = [
    "a", "b c", "café", "text", "Price", "007", "2,14", "1.250", "\"", "\"", "\"so\"", ",", ";", "|", " ",
    "\t", "\n",
];
/// The route has a field for each column except `labels`.
const COLUMNS: [&str; 8] = ["text", "note", "price", "count", "good", "size", "tags", "labels"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Quoting {
    IfNeeded,
    Always,
    /// Only for TSV. Its cells then have no tabs and line breaks.
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Top {
    Header,
    SeparatorLine,
    TitleAndGap,
    /// A spreadsheet fills the row of the title with empty cells.
    FilledTitle,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bytes {
    Utf8,
    Utf8WithBom,
    Utf16Le,
    Utf16Be,
    Windows1252,
    Gzip,
}

#[derive(Clone, Debug)]
struct Convention {
    separator: char,
    is_spaced: bool,
    quoting: Quoting,
    line_end: &'static str,
    top: Top,
    bytes: Bytes,
    decimal_mark: char,
    groups_thousands: bool,
    /// The words for false and true.
    booleans: [&'static str; 2],
    /// Whether the route has types.
    is_typed: bool,
}

/// The values of a row, for all columns.
#[derive(Clone, Debug)]
struct Record {
    text: String,
    note: String,
    /// The whole part and the decimals.
    price: (i32, String),
    count: i128,
    good: bool,
    /// `None` is "auto".
    size: Option<u8>,
    tags: Vec<u8>,
}

#[derive(Clone, Debug)]
struct Sample {
    convention: Convention,
    columns: Vec<&'static str>,
    records: Vec<Record>,
}

/// The JSON of each field of a request.
type Request = BTreeMap<String, String>;

#[test]
fn a_table_is_read_as_it_was_written_or_gets_a_message() {
    // For each trait of a convention: the tables that were right without a warning, and all tables.
    let counts = RefCell::new(BTreeMap::<String, (u32, u32)>::new());
    run(|sample| {
        let mut notes = Vec::new();
        let found = sample.read(&sample.settings(), &mut notes);
        let has_warning = notes.iter().any(|note| note.starts_with("warning: "));
        if let Ok(found) = &found
            && !has_warning
        {
            prop_assert_eq!(found, &sample.requests(), "{:?}", sample.text());
        }
        for name in sample.traits() {
            let mut counts = counts.borrow_mut();
            let (right, all) = counts.entry(name).or_default();
            *right += u32::from(found.is_ok() && !has_warning);
            *all += 1;
        }
        Ok(())
    });
    // A reader that always objects would pass the check above.
    for (name, (right, all)) in counts.into_inner() {
        assert!(
            right * 2 > all,
            "only {right} of {all} tables with {name} are read without a message"
        );
    }
}

#[test]
fn a_table_whose_convention_is_stated_is_always_read_as_it_was_written() {
    run(|mut sample| {
        // No flag permits separators for thousands.
        sample.convention.groups_thousands = false;
        let settings = Settings {
            header_line: Some(1 + sample.lines_above_header().len()),
            decimal_mark: Some(sample.convention.decimal_mark),
            quotes: Some(match sample.convention.quoting {
                Quoting::Never => Quotes::Literal,
                Quoting::IfNeeded | Quoting::Always => Quotes::Enclosing,
            }),
            ..sample.settings()
        };
        let found = sample
            .read(&settings, &mut Vec::new())
            .map_err(|error| error.to_string());
        prop_assert_eq!(found, Ok(sample.requests()), "{:?}", sample.text());
        Ok(())
    });
}

#[test]
fn results_get_decimal_commas_only_from_a_table_that_has_them_or_with_a_message() {
    run(|mut sample| {
        sample.convention.decimal_mark = '.';
        sample.convention.groups_thousands = false;
        if let Ok(table) = open(
            &sample.bytes(),
            &sample.settings(),
            &sample.schema(),
            &mut Vec::new(),
        ) {
            let mut notes = Vec::new();
            let mark = table.decimal_mark_for_results(&mut notes);
            prop_assert!(mark == '.' || !notes.is_empty(), "{:?}", sample.text());
            let shows_points = sample.convention.separator == ',' && sample.columns.len() > 1;
            prop_assert!(
                !shows_points || (mark == '.' && notes.is_empty()),
                "{:?}",
                sample.text()
            );
        }
        Ok(())
    });
}

fn run(test: impl Fn(Sample) -> Result<(), TestCaseError>) {
    let is_long = std::env::var_os("MOSEC_TEST_LONG").is_some();
    let config = ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        cases: if is_long { 10 * CASES } else { CASES },
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    if let Err(error) = TestRunner::new(config).run(&samples(), test) {
        panic!("{error}");
    }
}

prop_compose! {
    fn conventions()(
        separator in select(&[',', ';', '\t', '|'][..]),
        is_spaced in prop::bool::weighted(0.1),
        quoting in select(&[Quoting::IfNeeded, Quoting::Always, Quoting::Never, Quoting::Never][..]),
        line_end in select(&["\n", "\r\n", "\r"][..]),
        top in select(&[Top::Header, Top::Header, Top::SeparatorLine, Top::TitleAndGap, Top::FilledTitle][..]),
        bytes in select(&[
            Bytes::Utf8, Bytes::Utf8WithBom, Bytes::Utf16Le, Bytes::Utf16Be, Bytes::Windows1252, Bytes::Gzip,
        ][..]),
        decimal_mark in select(&['.', ','][..]),
        groups_thousands in prop::bool::weighted(0.25),
        booleans in select(&[["false", "true"], ["FALSE", "TRUE"], ["no", "Yes"], ["0", "1"]][..]),
        is_typed in prop::bool::weighted(0.8),
    ) -> Convention {
        let is_tsv = separator == '\t';
        Convention {
            separator,
            is_spaced: is_spaced && !is_tsv,
            quoting: if quoting == Quoting::Never && !is_tsv { Quoting::IfNeeded } else { quoting },
            line_end,
            top,
            bytes,
            decimal_mark,
            groups_thousands,
            booleans,
            is_typed,
        }
    }
}

prop_compose! {
    fn records()(
        text in vec(select(&FRAGMENTS[..]), 1..4),
        note in vec(select(&FRAGMENTS[..]), 0..3),
        price in (prop_oneof![-999..999, 1000..20_000], "|[0-9]{1,3}"),
        count in prop_oneof![-999..5000_i128, any::<i128>()],
        good in any::<bool>(),
        size in any::<Option<u8>>(),
        tags in vec(0..28_u8, 1..4),
    ) -> Record {
        Record { text: text.concat(), note: note.concat(), price, count, good, size, tags }
    }
}

prop_compose! {
    fn samples()(
        mut convention in conventions(),
        columns in prop_oneof![
            Just(vec!["text"]),
            subsequence(&COLUMNS[..], 2..6).prop_shuffle(),
            subsequence(&COLUMNS[..4], 1..4).prop_shuffle(),
        ],
        mut records in vec(records(), 1..7),
    ) -> Sample {
        // The following changes exclude files that equal an ordinary one with other values, byte for byte.
        if convention.top == Top::FilledTitle && columns.len() < 3 {
            convention.top = Top::TitleAndGap;
        }
        convention.is_spaced &= columns.len() > 1;
        if convention.separator == ',' && convention.groups_thousands {
            // With only numbers such as 1.250, this would be CSV with three decimals.
            records[0].price.0 %= 1000;
        }
        for text in records.iter_mut().flat_map(|record| [&mut record.text, &mut record.note]) {
            if convention.quoting == Quoting::Never {
                // Doubled quotes would make it a table with quoted cells.
                *text = text.replace(['\t', '\n'], " ").replace('"', "\"x").replace("\"x ", "\" ");
                if text.ends_with("\"x") {
                    text.pop();
                }
            }
            if text.trim().is_empty() {
                text.clear();
            }
        }
        // A row without any value is no request.
        for record in records.iter_mut().filter(|_| columns.iter().all(|name| ["text", "note"].contains(name))) {
            if record.text.is_empty() || columns == ["note"] && record.note.is_empty() {
                (record.text, record.note) = ("a".into(), "b".into());
            }
        }
        Sample { convention, columns, records }
    }
}

impl Sample {
    fn read(&self, settings: &Settings, notes: &mut Vec<String>) -> Result<Vec<Request>> {
        let table = open(&self.bytes(), settings, &self.schema(), notes)?;
        let mut requests = Vec::new();
        for item in table.items()? {
            let json = item?.json;
            let fields = mosec_files::json_lines::fields(&json).unwrap().into_iter();
            requests.push(Request::from_iter(
                fields.map(|(name, value)| (name.to_string(), value.get().into())),
            ));
        }
        Ok(requests)
    }

    /// Returns the arguments of a user who knows only the name and the encoding of the file.
    fn settings(&self) -> Settings {
        Settings {
            input: if self.convention.separator == '\t' {
                "in.tsv"
            } else {
                "in.csv"
            }
            .into(),
            encoding: (self.convention.bytes == Bytes::Windows1252).then_some(WINDOWS_1252),
            ..Settings::default()
        }
    }

    fn schema(&self) -> Schema {
        if !self.convention.is_typed {
            return Schema::default();
        }
        let fields = json!({
            "text": {"type": "string"},
            "note": {"anyOf": [{"type": "string"}, {"type": "null"}]},
            "price": {"type": "number"},
            "count": {"type": "integer"},
            "good": {"type": "boolean"},
            "size": {"anyOf": [{"type": "integer"}, {"enum": ["auto"]}]},
            "tags": {"type": "array"},
        });
        let required = Vec::from_iter(self.columns.iter().filter(|name| **name != "labels"));
        route(json!({"properties": fields, "required": required}))
    }

    fn requests(&self) -> Vec<Request> {
        let request = |record| {
            let fields = self
                .columns
                .iter()
                .map(|name| (name.to_string(), self.json(record, name)));
            fields.collect()
        };
        self.records.iter().map(request).collect()
    }

    fn json(&self, record: &Record, column: &str) -> String {
        let (whole, decimals) = &record.price;
        match (self.convention.is_typed, column) {
            (true, "note") if record.note.is_empty() => "null".into(),
            (true, "price") if decimals.is_empty() => whole.to_string(),
            (true, "price") => format!("{whole}.{decimals}"),
            (true, "count") => record.count.to_string(),
            (true, "good") => record.good.to_string(),
            (true, "size") => record.size.map_or(json!("auto"), Value::from).to_string(),
            (true, "tags") => json!(record.tags).to_string(),
            _ => json!(self.cell(record, column)).to_string(),
        }
    }

    fn cell(&self, record: &Record, column: &str) -> String {
        let (convention, (whole, decimals)) = (&self.convention, &record.price);
        match column {
            "text" => record.text.clone(),
            "note" => record.note.clone(),
            "price" if decimals.is_empty() => convention.whole_number(i128::from(*whole)),
            "price" => {
                let whole = convention.whole_number(i128::from(*whole));
                format!("{whole}{}{decimals}", convention.decimal_mark)
            }
            "count" => convention.whole_number(record.count),
            "good" => convention.booleans[usize::from(record.good)].into(),
            "size" => record.size.map_or("auto".into(), |size| size.to_string()),
            "tags" => json!(record.tags).to_string(),
            _ => json!(record.tags).to_string().replace(['[', ']'], ""),
        }
    }

    fn lines_above_header(&self) -> Vec<String> {
        let separator = self.convention.separator.to_string();
        match self.convention.top {
            Top::Header => vec![],
            Top::SeparatorLine => vec![format!("sep={separator}")],
            Top::TitleAndGap => vec!["Report for May".into(), String::new()],
            Top::FilledTitle => vec![format!("Report{}", separator.repeat(self.columns.len() - 1))],
        }
    }

    fn text(&self) -> String {
        let mut lines = self.lines_above_header();
        lines.push(
            self.convention
                .line(self.columns.iter().map(|name| name.to_string())),
        );
        for record in &self.records {
            let cells = self.columns.iter().map(|name| self.cell(record, name));
            lines.push(self.convention.line(cells));
        }
        lines.join(self.convention.line_end) + self.convention.line_end
    }

    fn bytes(&self) -> Vec<u8> {
        let text = self.text();
        let with_bom = format!("\u{feff}{text}");
        match self.convention.bytes {
            Bytes::Utf8 => text.into_bytes(),
            Bytes::Utf8WithBom => with_bom.into_bytes(),
            Bytes::Utf16Le => with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Bytes::Utf16Be => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            Bytes::Windows1252 => WINDOWS_1252.encode(&text).0.into_owned(),
            Bytes::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(text.as_bytes()).unwrap();
                encoder.finish().unwrap()
            }
        }
    }

    /// Names the choices of its convention, and its columns. Separators for thousands should get a message.
    fn traits(&self) -> Vec<String> {
        let convention = &self.convention;
        if convention.groups_thousands {
            return Vec::new();
        }
        let mut traits = vec![
            format!("the separator {:?}", convention.separator),
            format!("is_spaced = {}", convention.is_spaced),
            format!("the quoting {:?}", convention.quoting),
            format!("the line end {:?}", convention.line_end),
            format!("the top {:?}", convention.top),
            format!("the bytes {:?}", convention.bytes),
            format!("the decimal mark {:?}", convention.decimal_mark),
            format!("the booleans {:?}", convention.booleans),
            format!("is_typed = {}", convention.is_typed),
            format!("{} columns", self.columns.len()),
        ];
        traits.extend(self.columns.iter().map(|name| format!("the column {name}")));
        traits
    }
}

impl Convention {
    fn line(&self, cells: impl Iterator<Item = String>) -> String {
        let spell = |cell: String| {
            let has_special = cell.contains([self.separator, '"', '\n']);
            let is_quoted = match self.quoting {
                Quoting::IfNeeded => has_special || (self.is_spaced && cell.starts_with(' ')),
                Quoting::Always => true,
                Quoting::Never => false,
            };
            match is_quoted {
                true => format!("\"{}\"", cell.replace('"', "\"\"")),
                false => cell,
            }
        };
        let space = if self.is_spaced { " " } else { "" };
        Vec::from_iter(cells.map(spell)).join(&format!("{}{space}", self.separator))
    }

    fn whole_number(&self, number: i128) -> String {
        let mut text = number.to_string();
        if self.groups_thousands {
            let separator = if self.decimal_mark == '.' { ',' } else { '.' };
            let first_digit = usize::from(number < 0);
            for position in (first_digit + 1..text.len()).rev().skip(2).step_by(3) {
                text.insert(position, separator);
            }
        }
        text
    }
}
