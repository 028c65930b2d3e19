//! Uploads the parts of the input, follows their batches, and downloads the results.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::api::{Api, ApiError, Batch};
use super::bar::Bar;
use super::input::{Input, PART_BYTES, Part};
use super::journal::{Journal, SentPart};
use super::results;
use super::retry::Retry;

/// The server works on one part while another is transferred.
const ACTIVE_PARTS: usize = 2;
const POLL_PAUSE: Duration = Duration::from_millis(250);

/// The server has rejected a file or an endpoint, so that the batch can never finish.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Invalid(String);

pub(super) struct Transfer<'a> {
    api: &'a Api,
    journal: &'a mut Journal,
    input: Input<'a>,
    /// The next part, if its upload has failed.
    unsent: Option<Part>,
    bar: &'a mut Bar,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(api: &'a Api, journal: &'a mut Journal, input: Input<'a>, bar: &'a mut Bar) -> Self {
        Self {
            api,
            journal,
            input,
            unsent: None,
            bar,
        }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            match self.step().await {
                Ok(()) if self.journal.state.finished == self.input.hashes.len() => return Ok(()),
                Ok(()) => {
                    retry = Retry::default();
                    tokio::time::sleep(POLL_PAUSE).await;
                }
                Err(error) if error.downcast_ref().is_some_and(ApiError::is_unknown_id) => {
                    return Err(self.report_loss(error).await);
                }
                Err(error) => {
                    if error.is::<Invalid>() {
                        withdraw(self.api, self.journal).await?;
                    }
                    retry.wait(error, self.bar).await?;
                }
            }
        }
    }

    async fn report_loss(&mut self, error: anyhow::Error) -> anyhow::Error {
        let context = "the server no longer has the unfinished lines, or has them for another key: the same command sends them again";
        withdraw(self.api, self.journal)
            .await
            .err()
            .unwrap_or_else(|| error.context(context))
    }

    /// Results come first, because a full store accepts the next part only after they are deleted.
    async fn step(&mut self) -> Result<()> {
        if let Some(batch) = self.poll().await?.filter(Batch::is_finished) {
            self.collect(batch).await?;
        }
        delete_unused(self.api, self.journal).await?;
        let first = self.journal.state.finished;
        for index in first..self.input.hashes.len().min(first + ACTIVE_PARTS) {
            self.submit(index).await.map_err(name_needed_room)?;
        }
        Ok(())
    }

    /// Shows the progress, and returns the batch of the first unfinished part.
    async fn poll(&mut self) -> Result<Option<Batch>> {
        let state = &self.journal.state;
        let (mut done, mut failed, mut first) = (state.written.lines, state.written.failed, None);
        for id in state.parts[state.finished..]
            .iter()
            .map_while(|part| part.batch.as_ref())
        {
            let batch = self.api.batch(id).await?;
            done += batch.request_counts.completed + batch.request_counts.failed;
            failed += batch.request_counts.failed;
            first.get_or_insert(batch);
        }
        self.bar.show(done, failed, self.input.requests);
        Ok(first)
    }

    async fn submit(&mut self, index: usize) -> Result<()> {
        if index == self.journal.state.parts.len() {
            let part = match &self.unsent {
                Some(part) => part,
                None => self.unsent.insert(self.input.part(index)?),
            };
            self.journal.state.parts.push(SentPart {
                hash: self.input.hashes[index].clone(),
                first_line: part.first_line,
                file: self.api.upload(&part.text).await?,
                batch: None,
            });
            self.unsent = None;
            self.journal.save()?;
        }
        let part = &mut self.journal.state.parts[index];
        if part.batch.is_none() {
            part.batch = match self.api.create(&part.file).await {
                Err(ApiError::Rejected {
                    status: 400, message, ..
                }) if index == 0 => return Err(Invalid(message).into()),
                created => Some(created?),
            };
            self.journal.state.unused_files.push(part.file.clone());
            self.journal.save()?;
        }
        Ok(())
    }

    async fn collect(&mut self, batch: Batch) -> Result<()> {
        let journal = &mut *self.journal;
        if batch.status == "failed" || batch.request_counts.total == 0 {
            return Err(anyhow!(explain(
                &batch,
                &journal.state.parts[journal.state.finished]
            )));
        }
        let output = self
            .api
            .download(batch.output_file_id.as_deref(), &journal.dir)
            .await?;
        let errors = self
            .api
            .download(batch.error_file_id.as_deref(), &journal.dir)
            .await?;
        let expected = journal.state.written.lines + batch.request_counts.total;
        results::merge(output, errors, &journal.results()?, &mut journal.state.written)
            .with_context(|| format!("cannot write the results to {}", journal.dir.display()))?;
        ensure!(
            journal.state.written.lines == expected,
            "the download of the results is incomplete: run the command again"
        );
        journal.state.finished += 1;
        journal.state.unused_files.extend(batch.files());
        journal.save()
    }
}

/// Even an empty store can be too small, because it holds a part twice while its batch is created.
fn name_needed_room(error: anyhow::Error) -> anyhow::Error {
    if !error.downcast_ref().is_some_and(ApiError::is_store_full) {
        return error;
    }
    let mib = 2 * ((PART_BYTES >> 20) + 1);
    error.context(format!(
        "the next part of the input needs up to {mib} MiB of the job store"
    ))
}

/// Returns why a batch has not started, with the number that the line has in the input.
fn explain(batch: &Batch, part: &SentPart) -> Invalid {
    let error = &batch.errors["data"][0];
    let line = error["line"].as_u64().unwrap_or(1);
    let in_input = format!("line {}", line + part.first_line as u64 - 1);
    Invalid(match error["message"].as_str() {
        Some(message) => message.replacen(&format!("line {line}"), &in_input, 1),
        None => format!("the batch that starts on {in_input} is {}", batch.status),
    })
}

/// Removes the unfinished parts from the server and from the journal.
pub(super) async fn withdraw(api: &Api, journal: &mut Journal) -> Result<()> {
    let state = &mut journal.state;
    for part in state.parts[state.finished..].iter().rev() {
        state.unused_files.push(part.file.clone());
        let id = &match &part.batch {
            Some(id) => id.clone(),
            // The server may have created a batch whose ID has not arrived.
            None => match api.create(&part.file).await {
                Ok(id) => id,
                Err(error) if error.is_store_full() || !error.is_temporary() => continue,
                Err(error) => return Err(error.into()),
            },
        };
        loop {
            match api.cancel(id).await {
                Ok(batch) if !batch.is_finished() => tokio::time::sleep(POLL_PAUSE).await,
                Err(error) if error.is_unknown_id() => break,
                batch => {
                    state.unused_files.extend(batch?.files());
                    break;
                }
            }
        }
    }
    state.parts.truncate(state.finished);
    journal.save()?;
    delete_unused(api, journal).await
}

async fn delete_unused(api: &Api, journal: &mut Journal) -> Result<()> {
    while let Some(file) = journal.state.unused_files.last() {
        api.delete(file).await?;
        journal.state.unused_files.pop();
    }
    Ok(())
}
