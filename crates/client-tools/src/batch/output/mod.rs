//! Creates the output from the new results, the `previous` ones, and for a `sheet` also the requests.

mod checksum;
mod previous;
mod sheet;

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mosec_cli::terminal::sanitize;
use mosec_files::json_lines::ReadError;

use self::previous::{Kept, Previous};
use self::sheet::{Rows, Sheet};
use super::input::CHANGED;
use super::journal::{self, Journal, Written};
use super::settings::{Format, Settings};
use super::source::{Item, Items, Source};

pub(super) struct Destination<'a> {
    settings: &'a Settings,
    source: &'a Source,
    /// `None` for JSON lines.
    sheet: Option<Sheet>,
    /// The number of previous results in the latest pass.
    kept: Cell<u64>,
    has_checksum: bool,
}

impl<'a> Destination<'a> {
    pub(super) fn new(settings: &'a Settings, source: &'a Source, notes: &mut Vec<String>) -> Self {
        // Since 0.3.0, JSON lines give JSON lines under any name.
        let named = Format::of_name(&settings.results).filter(|_| !matches!(source, Source::Lines(_)));
        let format = settings.to.or(named).unwrap_or(Format::Jsonl);
        let extension = settings
            .results
            .extension()
            .unwrap_or_default()
            .to_ascii_lowercase();
        match extension.to_str() {
            Some("csv" | "tsv") if format == Format::Jsonl && settings.to.is_none() => {
                notes.push(
                    "warning: the results will be JSON lines despite their name: for a table, add --to csv"
                        .into(),
                );
            }
            Some(kind @ ("xlsx" | "xls" | "parquet")) => notes.push(format!(
                "warning: the results will not be {kind} despite their name: for a table, end it with .csv"
            )),
            Some("gz") => notes.push("warning: the results will not be compressed despite their name".into()),
            _ => {}
        }
        let sheet = (format != Format::Jsonl).then(|| Sheet::new(settings, source, format, notes));
        Self {
            settings,
            source,
            sheet,
            kept: Cell::new(0),
            has_checksum: false,
        }
    }

    /// Fails if `--retry-failed` would keep the results of other requests.
    pub(super) fn check_previous(&mut self, notes: &mut Vec<String>) -> Result<()> {
        if self.settings.retry_failed && self.needs_checksum() {
            self.has_checksum = checksum::verify(self.source, &self.settings.results)?;
            if !self.has_checksum {
                notes.push(format!(
                    "warning: without {}, results are kept by line number, even if the input has changed",
                    checksum::path(&self.settings.results).display()
                ));
            }
        }
        Ok(())
    }

    /// Other outputs have the cells or the name of each request.
    fn needs_checksum(&self) -> bool {
        self.sheet.is_none() && !matches!(self.source, Source::Directory(_))
    }

    /// Returns the requests that must run.
    pub(super) fn missing(&self) -> Result<Items<'_>> {
        Ok(Box::new(self.pairs()?.filter_map(|pair| {
            pair.map(|(item, kept)| kept.is_none().then_some(item))
                .transpose()
        })))
    }

    /// Gives the complete results their name, and returns their counts.
    pub(super) fn publish(&self, journal: &mut Journal) -> Result<Written> {
        let output = &self.settings.results;
        journal.results()?;
        let mut complete = journal.dir.join(journal::RESULTS);
        if self.sheet.is_some() || self.settings.retry_failed {
            let new = std::mem::replace(&mut complete, journal.dir.join(journal::OUTPUT));
            self.write(&new, &complete)
                .with_context(|| format!("cannot write {}", output.display()))?;
            ensure!(!self.source.has_changed(), CHANGED);
        }
        match self.settings.retry_failed {
            true => std::fs::set_permissions(&complete, output.metadata()?.permissions())?,
            false => journal::ensure_absent(output)?,
        }
        // The results are complete without a checksum, and a retry warns if it is missing.
        let _ = std::fs::remove_file(checksum::path(output));
        let mut written = journal.publish(&complete, output)?;
        if written.failed > 0 && self.needs_checksum() {
            let _ = checksum::save(self.source, output);
        }
        written.lines += self.kept.get();
        if let Source::Table(table) = self.source {
            written.places().for_each(|text| table.add_row_number(text));
        }
        Ok(written)
    }

    /// Says where the output has the errors.
    pub(super) fn locate_errors(&self) -> String {
        let output = sanitize(&self.settings.results.to_string_lossy());
        match self.sheet {
            Some(_) => format!("{output} has the reasons in the column \"error\""),
            None => format!("their lines in {output} have the field \"error\""),
        }
    }

    fn write(&self, new: &Path, path: &Path) -> Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        match self.sheet {
            Some(sheet) => sheet.write(&|sheet| self.rows(sheet, new), &mut file)?,
            None => {
                for result in self.results(new)? {
                    if let (_, Kept::Line(line)) = result? {
                        writeln!(file, "{line}")?;
                    }
                }
            }
        }
        Ok(file.into_inner()?.sync_all()?)
    }

    fn rows<'b>(&'b self, sheet: Sheet, new: &'b Path) -> Result<Rows<'b>> {
        Ok(Box::new(self.results(new)?.map(move |result| match result? {
            (_, Kept::Row(cells)) => Ok(cells),
            (item, Kept::Line(line)) => {
                let mut cells = sheet.request(self.source, &item);
                sheet.add_result(&line, &mut cells);
                Ok(cells)
            }
        })))
    }

    /// Returns each request with its previous result, or else with the next line of the file `new`.
    fn results(&self, new: &Path) -> Result<impl Iterator<Item = Result<(Item, Kept)>>> {
        let mut lines = BufReader::new(File::open(new)?).lines();
        Ok(self.pairs()?.map(move |pair| match pair? {
            (item, Some(kept)) => Ok((item, kept)),
            (item, None) => Ok((item, Kept::Line(lines.next().context(CHANGED)??))),
        }))
    }

    fn pairs(&self) -> Result<impl Iterator<Item = Result<(Item, Option<Kept>), ReadError>>> {
        let mut previous = match self.settings.retry_failed {
            true => Previous::open(&self.settings.results, self.sheet)?,
            false => Previous::None,
        };
        let mut items = self.source.items()?.fuse();
        self.kept.set(0);
        let mut next = move || -> Result<_, ReadError> {
            // After an invalid line, the others are only checked.
            let Some(item) = items
                .next()
                .transpose()
                .inspect_err(|_| previous = Previous::None)?
            else {
                previous.finish().map_err(io::Error::other)?;
                return Ok(None);
            };
            let kept = previous
                .take(self.source, &item, self.has_checksum)
                .map_err(io::Error::other)?;
            self.kept.set(self.kept.get() + u64::from(kept.is_some()));
            Ok(Some((item, kept)))
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }
}
