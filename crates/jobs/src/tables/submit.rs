//! Adds jobs to their queues.

use std::collections::HashMap;

use super::space::Space;
use super::{bodies, find};
use crate::counters::{self, Counter};
use crate::error::{Error, Result};
use crate::job::{Job, Message, NewJob, Status, Submitted, hash, new_id};
use crate::sql::{SqlValue, Tx, first_int, millis, params};

/// A job with its ID, which stays the same if a commit has to be repeated.
pub(crate) struct Submission {
    id: String,
    pub(crate) key: Option<String>,
    pub(crate) job: NewJob,
}

impl Submission {
    pub(crate) fn new(job: NewJob) -> Self {
        let key = job
            .idempotency
            .as_ref()
            .map(|given| hash(&[job.owner.as_bytes(), job.route.as_bytes(), given.key.as_bytes()]));
        Self {
            id: new_id("job_"),
            key,
            job,
        }
    }

    fn content(&self) -> Option<String> {
        self.job.idempotency.as_ref().map(|given| given.content.clone())
    }
}

/// Jobs with the hashes of their content, by idempotency key or else by ID.
type Known = HashMap<String, (Job, Option<String>)>;

/// Returns one answer for each submission. `is_repeated` means that an earlier commit may have stored them.
pub(crate) async fn submit(
    tx: &mut Tx,
    mut space: Space,
    submissions: &[&Submission],
    is_repeated: bool,
) -> Result<Vec<Result<Submitted>>> {
    let mut known = find_known(tx, submissions, is_repeated).await?;
    let mut rows = NewRows::new(tx).await?;
    let mut lengths = HashMap::new();
    let mut answers = Vec::new();
    let mut files = Vec::new();
    for submission in submissions {
        let Submission { id, key, job } = submission;
        let name = key.as_ref().unwrap_or(id);
        answers.push(if let Some((job, content)) = known.get(name) {
            let submitted = Submitted {
                job: job.clone(),
                is_new: job.id == *id,
            };
            (*content == submission.content())
                .then_some(submitted)
                .ok_or(Error::KeyReused)
        } else if let Some(refusal) = space.refusal(tx, &job.owner, job.request.size()).await? {
            Err(refusal)
        } else if bodies::is_lost(tx, &job.request).await? {
            Err(Error::unavailable(
                "the upload of the request has paused for too long",
            ))
        } else {
            let job = add(tx, &mut rows, &mut lengths, submission).await?;
            files.extend(submission.job.request.file_id().map(|id| (id, rows.last_seq)));
            known.insert(name.clone(), (job.clone(), submission.content()));
            Ok(Submitted { job, is_new: true })
        });
    }
    rows.insert(
        tx,
        "id, lane, ticket, keep, idempotency_key, content_hash, webhook, custom_id",
    )
    .await?;
    for (id, seq) in files {
        bodies::attach(tx, id, seq, "job").await?;
    }
    Ok(answers)
}

async fn find_known(tx: &mut Tx, submissions: &[&Submission], is_repeated: bool) -> Result<Known> {
    let keys: Vec<SqlValue> = submissions
        .iter()
        .filter_map(|each| each.key.as_ref())
        .map(SqlValue::from)
        .collect();
    let by_key = find::select_jobs("idempotency_key IS NOT NULL AND idempotency_key IN {list}");
    let mut rows = tx.query_list(&by_key, params![], &keys).await?;
    if is_repeated {
        let ids: Vec<SqlValue> = submissions.iter().map(|each| SqlValue::from(&each.id)).collect();
        let by_id = find::select_jobs("batch IS NULL AND id IN {list}");
        rows.extend(tx.query_list(&by_id, params![], &ids).await?);
    }
    Ok(rows
        .iter()
        .map(|row| (row.text(11), (find::read_job(row), row.opt_text(12))))
        .collect())
}

/// `lengths` has the length of each queue that `rows` adds to.
async fn add(
    tx: &mut Tx,
    rows: &mut NewRows,
    lengths: &mut HashMap<String, u64>,
    submission: &Submission,
) -> Result<Job> {
    let Submission { id, key, job } = submission;
    let ticket = counters::get(tx, Counter::Tickets, &job.route).await?;
    counters::add(tx, Counter::Tickets, &job.route, 1);
    let position = match lengths.get(&job.route) {
        Some(length) => *length,
        None => first_int(
            &tx.query(&find::select_position("$1", "$2"), params![&job.route, ticket])
                .await?,
        ) as u64,
    };
    lengths.insert(job.route.clone(), position + 1);
    let more = params![
        id,
        0_i64,
        ticket,
        job.keep,
        key.as_ref(),
        submission.content(),
        job.webhook.as_ref(),
        job.request.file_id()
    ];
    rows.push(tx, job, job.request.clone(), more);
    Ok(Job {
        id: id.clone(),
        route: job.route.clone(),
        status: Status::Queued,
        position: Some(position),
        progress: None,
        attempt: 0,
        code: None,
        created: tx.now(),
        started: None,
        finished: None,
        expires: tx.now() + millis(job.expires_in),
    })
}

/// Collects the rows of single jobs or of lines.
pub(crate) struct NewRows {
    pub(crate) last_seq: i64,
    jobs: Vec<Vec<SqlValue>>,
    messages: Vec<Vec<SqlValue>>,
}

impl NewRows {
    pub(crate) async fn new(tx: &mut Tx) -> Result<Self> {
        let last = "SELECT seq FROM mosec_jobs WHERE seq > 0 ORDER BY seq DESC LIMIT 1";
        Ok(Self {
            last_seq: first_int(&tx.query(last, params![]).await?),
            jobs: Vec::new(),
            messages: Vec::new(),
        })
    }

    /// `more` has the values for the columns that `insert` gets.
    pub(crate) fn push(&mut self, tx: &mut Tx, job: &NewJob, request: Message, more: Vec<SqlValue>) {
        self.last_seq += 1;
        counters::add(tx, Counter::Unfinished, &job.route, 1);
        counters::add_bytes(tx, &job.owner, request.size() as i64);
        let expires = tx.now() + millis(job.expires_in);
        let mut row = params![
            self.last_seq,
            &job.route,
            &job.owner,
            job.max_attempts,
            tx.now(),
            expires
        ];
        row.extend(more);
        self.jobs.push(row);
        self.messages
            .push(params![self.last_seq, request.size(), request.head, request.body]);
    }

    pub(crate) async fn insert(self, tx: &mut Tx, more: &str) -> Result<()> {
        let jobs = format!(
            "INSERT INTO mosec_jobs (seq, route, owner, max_attempts, created, expires, {more}) VALUES {{rows}}"
        );
        tx.query_rows(&jobs, self.jobs).await?;
        let messages = "INSERT INTO mosec_messages (seq, size, head, body) VALUES {rows}";
        tx.query_rows(messages, self.messages).await.map(drop)
    }
}
