use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::*;
use crate::counters::{self, Counter};
use crate::sql::params;
use crate::testing::each_store;
use crate::{JobResponse, Message, Store};

const HOUR_MS: i64 = 3_600_000;

/// Returns lines for two routes, in turns.
fn lines(count: usize) -> String {
    String::from_iter((0..count).map(|n| {
        format!(
            "{{\"custom_id\":\"{n}\",\"body\":{{\"model\":\"{}\",\"n\":{n}}}}}\n",
            n % 2
        )
    }))
}

fn routes() -> Routes {
    let by_model = ["0", "1"].map(|name| {
        (
            name.into(),
            Some(BulkTarget {
                route: name.into(),
                head: Vec::new(),
                max_attempts: 3,
            }),
        )
    });
    Routes {
        by_model: by_model.into(),
        ..Routes::default()
    }
}

async fn create(store: &Store, text: &str) -> Result<BulkBatch> {
    let mut upload = store.upload("key", 0).await?;
    upload.write(text.as_bytes()).await?;
    let file = upload
        .finish("a.jsonl", Duration::from_secs(3600))
        .await?
        .context("no file")?;
    let request = BatchRequest {
        input_file: file.id,
        window_ms: HOUR_MS,
        keep_ms: HOUR_MS,
        ..BatchRequest::default()
    };
    store
        .create_batch("key", &request, &routes())
        .await?
        .context("no batch")
}

/// Lets two new gateways take a step at the same time. One dies after a random time.
async fn turn(store: &Store, batch: &BulkBatch, random: &mut SmallRng) -> Result<BulkBatch> {
    let [mut one, mut other] = [(); 2].map(|()| Pump::new(store.clone(), |_| None, |_| 1));
    let lifetime = Duration::from_millis(random.random_range(0..20));
    tokio::join!(tokio::time::timeout(lifetime, one.turn()), other.turn()).1?;
    store.batch(&batch.id, "key").await?.context("no batch")
}

async fn echo(store: &Store, random: &mut SmallRng) -> Result<()> {
    let (route, most) = (random.random_range(0..2).to_string(), random.random_range(1..30));
    for claim in store.claim(&route, most, most, most).await? {
        let message = Message {
            body: claim.request.body,
            ..Message::default()
        };
        store
            .finish(&claim.hold, JobResponse { code: 200, message })
            .await?;
    }
    Ok(())
}

async fn read(store: &Store, file: Option<&str>) -> Result<Vec<Value>> {
    let data = store.read_file(file.unwrap_or_default(), 0).await?;
    Ok(serde_json::Deserializer::from_slice(&data)
        .into_iter()
        .collect::<Result<_, _>>()?)
}

async fn assert_nothing_stays(store: &Store) -> Result<()> {
    while store
        .clean_up_bulk_at(store.db().now().await? + 2 * HOUR_MS)
        .await?
    {}
    for table in ["files", "file_chunks", "batches", "batch_parts", "counters"] {
        let rows = store
            .db()
            .read(&format!("SELECT count(*) FROM mosec_{table}"), params![])
            .await?;
        assert_eq!(rows[0].int(0), 0, "{table}");
    }
    Ok(())
}

#[tokio::test]
async fn each_line_is_written_once_while_gateways_compete_and_die() -> Result<()> {
    each_store(async |store: Store| {
        let random = &mut SmallRng::seed_from_u64(1);
        for (ending, code) in [
            (None, ""),
            (Some(Ending::Cancelled), "batch_cancelled"),
            (Some(Ending::Expired), "batch_expired"),
        ] {
            let mut batch = create(&store, &lines(160)).await?;
            assert!(store.delete_file(&batch.request.input_file, "key").await?);
            while store.clean_up_bulk().await? {}
            tokio::try_join!(store.validate_batch(&batch), store.validate_batch(&batch))?;
            while batch.finished.is_none() {
                match ending.as_ref().filter(|_| batch.succeeded > 30) {
                    Some(Ending::Expired) => {
                        let mut tx = store.db().write().await?;
                        tx.query("UPDATE mosec_batches SET expires = 0", params![])
                            .await?;
                        tx.commit().await?;
                    }
                    Some(ending) => drop(store.stop_batch(&batch.id, "key", ending).await?),
                    None => echo(&store, random).await?,
                }
                batch = turn(&store, &batch, random).await?;
            }
            let [output, errors] = batch.visible_files();
            let (output, errors) = (read(&store, output).await?, read(&store, errors).await?);
            assert_eq!(
                (output.len() as u64, errors.len() as u64, &ending),
                (batch.succeeded, batch.failed, &batch.ending)
            );
            let id = |line: &Value| line["custom_id"].as_str().unwrap().parse::<u64>().unwrap();
            assert!(
                output.len() > 30
                    && output
                        .iter()
                        .all(|line| line["response"]["body"]["n"] == id(line))
            );
            assert!(errors.iter().all(|line| line["error"]["code"] == code));
            assert!(output.iter().map(id).is_sorted() && errors.iter().map(id).is_sorted());
            let mut ids = Vec::from_iter(output.iter().chain(&errors).map(id));
            ids.sort_unstable();
            assert_eq!(ids, Vec::from_iter(0..160));
        }
        assert_nothing_stays(&store).await
    })
    .await
}

#[tokio::test]
async fn a_failed_batch_and_the_upload_of_a_dead_gateway_leave_nothing() -> Result<()> {
    each_store(async |store: Store| {
        let mut upload = store.upload("key", 0).await?;
        upload.write(&vec![b'x'; 5 << 20]).await?;
        let mut batch = create(&store, &(lines(100) + &lines(1))).await?;
        store.validate_batch(&batch).await?;
        while batch.finished.is_none() {
            batch = turn(&store, &batch, &mut SmallRng::seed_from_u64(1)).await?;
        }
        assert!(matches!(&batch.ending, Some(Ending::Failed(problems)) if problems[0].line == Some(101)));
        assert_eq!((batch.total(), batch.visible_files()), (0, [None, None]));
        assert_nothing_stays(&store).await?;
        assert!(upload.finish("late", Duration::from_secs(60)).await?.is_none());
        assert_eq!(store.bytes(None).await?, 0);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn another_gateway_finishes_an_interrupted_validation() -> Result<()> {
    each_store(async |store: Store| {
        let batch = create(&store, &lines(110)).await?;
        store.validate_batch(&batch).await?;
        // Returns to the state after the first 50 lines.
        let mut tx = store.db().write().await?;
        tx.query(
            "UPDATE mosec_batches SET started = NULL, checked = 50, last_check = 1, routes = $1",
            params![part::encode(&routes())],
        )
        .await?;
        tx.query("DELETE FROM mosec_batch_parts WHERE start >= 50", params![])
            .await?;
        for route in ["0", "1"] {
            counters::add(&mut tx, Counter::Unfinished, route, -30);
        }
        tx.commit().await?;
        store
            .validate_batch(&store.next_new_batch().await?.context("no batch")?)
            .await?;
        assert_eq!(
            store.batch(&batch.id, "key").await?.context("no batch")?.total(),
            110
        );
        for route in ["0", "1"] {
            assert_eq!(counters::read(store.db(), Counter::Unfinished, route).await?, 55);
        }
        Ok(())
    })
    .await
}

/// Starts a batch, and queues its first lines.
async fn start(store: &Store, text: &str) -> Result<()> {
    store.validate_batch(&create(store, text).await?).await?;
    let mut pump = Pump::new(store.clone(), |_| None, |_| 1);
    for _ in 0..3 {
        tokio::time::sleep(pump.turn().await?).await;
    }
    Ok(())
}

#[tokio::test]
async fn a_route_has_no_backlog_while_its_lines_wait_behind_others() -> Result<()> {
    each_store(async |store: Store| {
        let text = lines(200);
        let [first, second] =
            [0, 1].map(|route| String::from_iter(text.split_inclusive('\n').skip(route).step_by(2)));
        start(&store, &(first + &second)).await?;
        let backlogs = Vec::from_iter(store.backlog().await?.into_iter().map(|it| (it.route, it.queued)));
        assert_eq!(backlogs, [("0".into(), 100)]);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn one_of_two_alternating_routes_has_work_for_a_long_turn() -> Result<()> {
    each_store(async |store: Store| {
        start(&store, &lines(400)).await?;
        assert_eq!(store.claim("1", 400, 400, 400).await?.len(), 200);
        Ok(())
    })
    .await
}
