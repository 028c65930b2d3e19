//! Creates, finds, stops and finishes batches.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::files::{self, Page};
use super::input::Problem;
use super::part::{decode, encode};
use super::routes::Routes;
use crate::sql::{Row, Tx, params};
use crate::tables::webhooks;
use crate::{Result, Store, counters};

/// OpenAI's clients repeat a request without an idempotency key, so an equal one within this time is a repetition.
const REPEAT_MS: i64 = 60_000;
/// Added to `last_check` of a retry. Gateways of 0.3.0 would run all lines, so they must see it as being checked.
pub(super) const RETRY_MARK: i64 = 1 << 62;
const SELECT: &str = "SELECT id, owner, request, output_file, error_file, checked, fed, written, ending, \
    created, expires, started, stopped, finished, \
    (SELECT value FROM mosec_counters WHERE kind = 'succeeded' AND name = id), \
    (SELECT value FROM mosec_counters WHERE kind = 'failed' AND name = id) \
    FROM mosec_batches";

/// The settings of a batch. They are stored as JSON, like its [`Ending`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BatchRequest {
    pub input_file: String,
    pub endpoint: String,
    /// `window_ms`, as the client has spelled it.
    pub completion_window: String,
    pub window_ms: i64,
    pub keep_ms: i64,
    pub metadata: Option<BTreeMap<String, String>>,
    pub idempotency_key: Option<String>,
    /// [`Routes::hash_of_heads`], unless the client marks repetitions with a key.
    pub heads: Option<String>,
    /// If set, only the lines that have failed in that batch run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<String>,
    /// Left out if there is none, because gateways of all releases compare the JSON to find a repetition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
}

/// The reason why a batch does not run all its lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    Failed(Vec<Problem>),
    Cancelled,
    Expired,
}

#[derive(Debug)]
pub struct BulkBatch {
    pub id: String,
    pub owner: String,
    pub request: BatchRequest,
    output_file: String,
    error_file: String,
    checked: u64,
    pub(super) fed: u64,
    pub(super) written: u64,
    pub ending: Option<Ending>,
    pub created: i64,
    pub expires: i64,
    /// The time at which all lines were found valid.
    pub started: Option<i64>,
    /// The time of the `ending`.
    pub stopped: Option<i64>,
    pub finished: Option<i64>,
    pub succeeded: u64,
    /// Includes the lines that were cancelled or have expired.
    pub failed: u64,
}

impl BulkBatch {
    /// Returns the status in OpenAI's API.
    pub fn status(&self) -> &'static str {
        match (&self.ending, self.finished) {
            (None, Some(_)) => "completed",
            (Some(Ending::Failed(_)), Some(_)) => "failed",
            (Some(Ending::Expired), Some(_)) => "expired",
            (Some(Ending::Cancelled), Some(_)) => "cancelled",
            (Some(Ending::Cancelled), None) => "cancelling",
            _ if self.started.is_none() => "validating",
            (Some(_), None) => "finalizing",
            (None, None) => "in_progress",
        }
    }

    pub fn total(&self) -> u64 {
        self.started.map_or(0, |_| self.checked)
    }

    /// Returns the IDs of the output file and the error file. Each exists only at the end, and if it has lines.
    pub fn visible_files(&self) -> [Option<&str>; 2] {
        self.files()
            .map(|(id, lines)| (self.finished.is_some() && lines > 0).then_some(id))
    }

    pub(crate) fn files(&self) -> [(&str, u64); 2] {
        [
            (&self.output_file, self.succeeded),
            (&self.error_file, self.failed),
        ]
    }

    pub(super) fn unfed(&self) -> u64 {
        self.checked - self.fed
    }
}

/// A batch as operators see it.
pub(crate) struct Listed {
    pub(crate) batch: BulkBatch,
    pub(crate) routes: Routes,
    /// The size of its results and of its copy of the input.
    pub(crate) bytes: u64,
}

impl Store {
    /// Creates a batch, or returns that of a repeated request. Returns `None` if the input file does not exist.
    pub fn create_batch<'a>(
        &'a self,
        owner: &'a str,
        request: &'a BatchRequest,
        routes: &'a Routes,
    ) -> BoxFuture<'a, Result<Option<BulkBatch>>> {
        Box::pin(async move {
            let mut tx = self.db().write().await?;
            let now = tx.now();
            let json = encode(request);
            let input = &request.input_file;
            let sql = format!(
                "{SELECT} WHERE input_file = $1 AND owner = $2 AND request = $3 ORDER BY id DESC LIMIT 1"
            );
            if let Some(same) = first(&tx.query(&sql, params![input, owner, &json]).await?)?
                && (request.idempotency_key.is_some()
                    || request.retry_of.is_some()
                    || (same.ending.is_none() && now - same.created < REPEAT_MS))
            {
                return Ok(Some(same));
            }
            let Some(file) = files::find(&mut tx, input, owner).await? else {
                return Ok(None);
            };
            // The parts are a copy of the file.
            self.check_quota(&mut tx, owner, file.bytes, true).await?;
            counters::add_bytes(&mut tx, owner, file.bytes as i64 + row_bytes(&json));
            let id = files::ordered_id("batch_", now);
            let output = files::create(&mut tx, owner, "batch_output", i64::MAX).await?;
            let errors = files::create(&mut tx, owner, "batch_output", i64::MAX).await?;
            let sql = "INSERT INTO mosec_batches (id, owner, request, input_file, output_file, error_file, reserved_bytes, \
            created, expires, routes, last_check) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
            tx.query(
                sql,
                params![
                    &id,
                    owner,
                    json,
                    input,
                    output,
                    errors,
                    file.bytes,
                    now,
                    now + request.window_ms,
                    encode(routes),
                    if request.retry_of.is_some() { RETRY_MARK } else { 0 }
                ],
            )
            .await?;
            let batch = find(&mut tx, &id, owner).await?;
            tx.commit().await?;
            Ok(batch)
        })
    }

    /// Returns a batch. One without an owner is found by anyone who has its ID.
    pub async fn batch(&self, id: &str, owner: &str) -> Result<Option<BulkBatch>> {
        first(&self.db().read(&by_id(), params![id, owner]).await?)
    }

    pub async fn batches(&self, owner: &str, page: &Page) -> Result<Vec<BulkBatch>> {
        let sql = format!("{SELECT} WHERE owner = $1 {}", page.clause());
        let rows = self
            .db()
            .read(&sql, params![owner, page.cursor(), page.limit])
            .await?;
        rows.iter().map(from_row).collect()
    }

    /// Returns the newest batches of all owners between two IDs, except those that only wait for the cleanup.
    pub(crate) async fn batches_between(
        &self,
        (low, high): (String, String),
        limit: usize,
    ) -> Result<Vec<Listed>> {
        let sql = format!(
            "SELECT b.*, routes, CASE WHEN b.finished IS NULL THEN reserved_bytes END,
                (SELECT bytes FROM mosec_files WHERE id = b.output_file), (SELECT bytes FROM mosec_files WHERE id = b.error_file)
            FROM ({SELECT} WHERE id > $1 AND id < $2 AND coalesce(kept_until, 1) > coalesce(finished, 0) ORDER BY id DESC LIMIT $3) AS b
            JOIN mosec_batches USING (id) ORDER BY b.id DESC"
        );
        let listed = |row: &Row| {
            Ok(Listed {
                batch: from_row(row)?,
                routes: Routes::from_stored(&row.text(16)),
                bytes: (17..20).map(|column| row.count(column)).sum(),
            })
        };
        self.db()
            .read(&sql, params![low, high, limit])
            .await?
            .iter()
            .map(listed)
            .collect()
    }

    /// Frees the results of a stopped or finished batch. The cleanup removes the batch as soon as it is finished.
    pub(crate) async fn discard_batch(&self, batch: &BulkBatch) -> Result<()> {
        let mut tx = self.db().write().await?;
        // A gateway of 0.3.0 may have finished it.
        mark_mended(&mut tx, batch).await?;
        for (file, _) in batch.files() {
            files::discard(&mut tx, file).await?;
        }
        let request = encode(&BatchRequest {
            keep_ms: 0,
            ..batch.request.clone()
        });
        for row in tx
            .query(
                "SELECT request FROM mosec_batches WHERE id = $1",
                params![&batch.id],
            )
            .await?
        {
            counters::add_bytes(
                &mut tx,
                &batch.owner,
                row_bytes(&request) - row_bytes(&row.text(0)),
            );
        }
        let sql = "UPDATE mosec_batches SET request = $2, kept_until = finished WHERE id = $1";
        tx.query(sql, params![&batch.id, request]).await?;
        tx.commit().await
    }

    /// Returns the finished batch that has this error file, unless the file is deleted.
    pub(crate) async fn batch_of_error_file(&self, id: &str, owner: &str) -> Result<Option<BulkBatch>> {
        let file = self.file(id, owner).await?;
        let Some((batch, _kind)) = file.as_ref().and_then(|file| file.name.rsplit_once('_')) else {
            return Ok(None);
        };
        Ok(self.batch(batch, owner).await?.filter(|it| it.error_file == id))
    }

    /// Sets [`Routes::kept_errors`]. Does nothing if the file is already deleted, because they may then be incomplete.
    pub(crate) async fn set_kept_errors(
        &self,
        batch: &BulkBatch,
        errors: Vec<(String, u64, String)>,
    ) -> Result<()> {
        let mut tx = self.db().write().await?;
        let sql = "SELECT routes FROM mosec_batches WHERE id = $1 \
            AND EXISTS (SELECT 1 FROM mosec_files WHERE id = error_file AND is_visible = 1)";
        if let Some(row) = tx.query(sql, params![&batch.id]).await?.pop() {
            let mut routes = Routes::from_stored(&row.text(0));
            routes.kept_errors = errors;
            set_routes(&mut tx, &batch.id, &routes).await?;
        }
        tx.commit().await
    }

    /// Lets a batch end early, unless it is already ending or finished.
    pub fn stop_batch<'a>(
        &'a self,
        id: &'a str,
        owner: &'a str,
        ending: &'a Ending,
    ) -> BoxFuture<'a, Result<Option<BulkBatch>>> {
        Box::pin(async move {
            let mut tx = self.db().write().await?;
            let sql = "UPDATE mosec_batches SET ending = $3, stopped = $4 \
            WHERE id = $1 AND owner IN ($2, '') AND ending IS NULL AND finished IS NULL";
            tx.query(sql, params![id, owner, encode(ending), tx.now()])
                .await?;
            let batch = find(&mut tx, id, owner).await?;
            tx.commit().await?;
            Ok(batch)
        })
    }
}

/// Publishes the files of a batch that has neither parts nor jobs left, and commits.
pub(super) async fn finish(mut tx: Tx, batch: &BulkBatch) -> Result<()> {
    // An operator may have discarded it since it was read.
    let Some(batch) = find(&mut tx, &batch.id, &batch.owner).await? else {
        return Ok(());
    };
    let now = tx.now();
    let kept_until = tx.now().saturating_add(batch.request.keep_ms);
    let sql = "UPDATE mosec_batches SET finished = $2, kept_until = $3 WHERE id = $1 AND finished IS NULL RETURNING reserved_bytes, routes";
    let Some(row) = tx.query(sql, params![&batch.id, now, kept_until]).await?.pop() else {
        return Ok(());
    };
    counters::add_bytes(&mut tx, &batch.owner, -row.int(0));
    mark_mended(&mut tx, &batch).await?;
    if batch.failed == 0 || batch.ending == Some(Ending::Cancelled) {
        let mut routes = Routes::from_stored(&row.text(1));
        routes.clear_heads();
        set_routes(&mut tx, &batch.id, &routes).await?;
    }
    for ((file, lines), kind) in batch.files().into_iter().zip(["output", "error"]) {
        match lines {
            0 => files::discard(&mut tx, file).await?,
            _ => files::publish(&mut tx, file, &format!("{}_{kind}.jsonl", batch.id), kept_until).await?,
        }
    }
    // A cancellation may have arrived since `batch` was read.
    if let Some(url) = &batch.request.webhook
        && let Some(finished) = find(&mut tx, &batch.id, &batch.owner).await?
    {
        webhooks::add_for_batch(&mut tx, &batch.id, url, finished.status()).await?;
    }
    tx.commit().await
}

/// If all lines of a retry have succeeded, notes it in the batches that they came from, which may outlast the retry.
async fn mark_mended(tx: &mut Tx, retry: &BulkBatch) -> Result<()> {
    if retry.ending.is_some() || retry.failed > 0 {
        return Ok(());
    }
    let mut earlier = retry.request.retry_of.clone();
    while let Some(id) = earlier.take() {
        let sql = "SELECT routes, request FROM mosec_batches WHERE id = $1";
        for row in tx.query(sql, params![&id]).await? {
            let mut routes = Routes::from_stored(&row.text(0));
            routes.clear_heads();
            routes.mended_by = Some(retry.id.clone());
            set_routes(tx, &id, &routes).await?;
            earlier = decode::<BatchRequest>(row.text(1).as_bytes())?.retry_of;
        }
    }
    Ok(())
}

async fn set_routes(tx: &mut Tx, id: &str, routes: &Routes) -> Result<()> {
    let sql = "UPDATE mosec_batches SET routes = $2 WHERE id = $1";
    tx.query(sql, params![id, encode(routes)]).await.map(drop)
}

/// Returns the share of the quota that a batch has until it is deleted.
pub(super) fn row_bytes(request: &str) -> i64 {
    files::ROW_BYTES + request.len() as i64
}

pub(super) async fn find(tx: &mut Tx, id: &str, owner: &str) -> Result<Option<BulkBatch>> {
    first(&tx.query(&by_id(), params![id, owner]).await?)
}

fn by_id() -> String {
    format!("{SELECT} WHERE id = $1 AND owner IN ($2, '')")
}

fn first(rows: &[Row]) -> Result<Option<BulkBatch>> {
    rows.first().map(from_row).transpose()
}

fn from_row(row: &Row) -> Result<BulkBatch> {
    Ok(BulkBatch {
        id: row.text(0),
        owner: row.text(1),
        request: decode(row.text(2).as_bytes())?,
        output_file: row.text(3),
        error_file: row.text(4),
        checked: row.count(5),
        fed: row.count(6),
        written: row.count(7),
        ending: row.opt_text(8).map(|json| decode(json.as_bytes())).transpose()?,
        created: row.int(9),
        expires: row.int(10),
        started: row.opt_int(11),
        stopped: row.opt_int(12),
        finished: row.opt_int(13),
        succeeded: row.opt_int(14).unwrap_or(0) as u64,
        failed: row.opt_int(15).unwrap_or(0) as u64,
    })
}
