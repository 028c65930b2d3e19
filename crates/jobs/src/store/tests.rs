use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::*;
use crate::job::{Idempotency, Message};
use crate::lines::{self, BulkLine};
use crate::sql::audit;
use crate::testing::{each_location, each_store};

const HOUR: Duration = Duration::from_secs(3600);
const ALL: usize = usize::MAX;

fn message(body: &str) -> Message {
    Message {
        head: "head".into(),
        body: body.to_owned().into(),
    }
}

fn job(body: &str) -> NewJob {
    NewJob {
        route: "a".into(),
        owner: "me".into(),
        request: message(body),
        max_attempts: 2,
        expires_in: HOUR,
        keep: HOUR,
        ..NewJob::default()
    }
}

fn keyed(key: &str, body: &str) -> NewJob {
    NewJob {
        idempotency: Some(Idempotency::new(key.as_bytes(), &[body.as_bytes()])),
        ..job(body)
    }
}

fn ok(body: &str) -> JobResponse {
    JobResponse {
        code: 200,
        message: message(body),
    }
}

fn quick(location: &Location) -> Store {
    Store::new(
        location.clone(),
        StoreOptions {
            lease: Duration::from_millis(200),
            ..StoreOptions::default()
        },
    )
}

async fn eventually<T>(find: impl AsyncFn() -> Result<Option<T>>) -> Result<T> {
    let poll = async {
        loop {
            if let Some(found) = find().await? {
                return Ok(found);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(50), poll).await?
}

async fn next(store: &Store) -> Result<Claim> {
    eventually(async || Ok(store.claim("a", 1, 1, ALL).await?.pop())).await
}

async fn outcome(store: &Store, id: &str) -> Result<JobOutcome> {
    eventually(async || Ok(store.outcome(id, "me", 0).await?)).await
}

async fn add_lines(store: &Store, numbers: std::ops::Range<u64>) -> Result<()> {
    let lines = numbers.map(|number| BulkLine {
        number,
        custom_id: "\0\u{1}0".into(),
        body: "line".into(),
    });
    let mut tx = store.db().write().await?;
    lines::insert(&mut tx, "batch", &job(""), lines.collect()).await?;
    Ok(tx.commit().await?)
}

#[tokio::test]
async fn a_job_keeps_its_first_result_for_its_owner() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        let submitted = store.submit(job("in\0")).await?.job;
        let id = &submitted.id;
        assert_eq!(store.job(id, "me").await?.as_ref(), Some(&submitted));
        let claim = next(&store).await?;
        assert_eq!((&claim.request, claim.attempt), (&message("in\0"), 1));
        claim.hold.set_progress(0.4);
        eventually(async || Ok(store.job(id, "me").await?.filter(|job| job.progress == Some(0.4)))).await?;
        assert!(store.finish(&claim.hold, ok("first")).await?);
        assert!(store.finish(&claim.hold, ok("again")).await?);
        assert_eq!(outcome(&store, id).await?, JobOutcome::Response(ok("first")));
        for other in ["", "you", "me\0"] {
            assert_eq!(store.job(id, other).await?, None);
            assert_eq!(store.outcome(id, other, 0).await?, None);
            assert_eq!(store.status_and_size(id, other).await?, None);
            assert_eq!(store.remove(id, other).await?, None);
        }
        assert_eq!(store.bytes(Some("me")).await?, message("first").size());
        assert_eq!(store.remove(id, "me").await?, Some(Removed::Deleted));
        assert_eq!((store.bytes(None).await?, store.backlog().await?), (0, vec![]));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn gateways_that_start_together_share_tables_keys_and_jobs() -> Result<()> {
    each_location(async |location| {
        let stores = [(); 4].map(|()| Store::new(location.clone(), StoreOptions::default()));
        let ids: HashSet<_> = try_join_all(stores.iter().map(Store::id))
            .await?
            .into_iter()
            .collect();
        assert_eq!(ids.len(), 1);
        let submitted =
            try_join_all((0..80).map(|n| stores[n % 4].submit(keyed(&(n / 8).to_string(), "x")))).await?;
        assert_eq!(submitted.iter().filter(|each| each.is_new).count(), 10);
        assert!(matches!(
            stores[0].submit(keyed("0", "y")).await,
            Err(Error::KeyReused)
        ));
        assert!(
            stores[0]
                .submit(NewJob {
                    owner: "you".into(),
                    ..keyed("0", "y")
                })
                .await?
                .is_new
        );
        let claims = try_join_all(stores.iter().map(|store| store.claim("a", 3, 0, 7))).await?;
        let claimed: Vec<_> = claims.iter().flatten().map(|claim| &claim.id).collect();
        assert_eq!(
            (claimed.len(), claimed.iter().collect::<HashSet<_>>().len()),
            (7, 7)
        );
        for (store, own) in stores.iter().zip(&claims) {
            let others = crate::OtherRunners {
                gateways: 3 - usize::from(!own.is_empty()),
                jobs: 7 - own.len(),
            };
            assert_eq!(store.other_runners().await?, [("a".into(), others)].into());
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_claimed_job_is_queued_until_its_current_attempt_starts() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        let shown = async |id: &str| {
            let job = store.job(id, "me").await.unwrap().unwrap();
            (job.status, job.position, job.started.is_some())
        };
        let first = store.submit(job("")).await?.job.id;
        let earlier = next(&store).await?;
        earlier.hold.set_started(Instant::now());
        store.start(&earlier.hold).await?;
        store.requeue(&earlier.hold, Retry::Failed).await?;
        let current = next(&store).await?;
        store.start(&earlier.hold).await?;
        assert_eq!(shown(&first).await, (Status::Queued, Some(0), false));
        let second = store.submit(job("")).await?.job;
        assert_eq!(second.position, Some(1));

        // The reported time counts, but no job starts before its submission.
        current.hold.set_started(Instant::now() - Duration::from_secs(30));
        store.start(&current.hold).await?;
        let started = store.job(&first, "me").await?.unwrap();
        assert_eq!(started.started, Some(started.created));
        assert_eq!(shown(&first).await, (Status::Running, None, true));
        assert_eq!(shown(&second.id).await, (Status::Queued, Some(0), false));
        let short = next(&store).await?.hold;
        short.set_started(Instant::now() - Duration::from_secs(30));
        store.finish(&short, ok("")).await?;
        assert_eq!(shown(&second.id).await, (Status::Succeeded, None, true));
        assert_eq!(
            store.job(&second.id, "me").await?.unwrap().started,
            Some(second.created)
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn single_jobs_have_positions_and_precede_lines() -> Result<()> {
    each_store(async |store| {
        add_lines(&store, 0..3).await?;
        let mut jobs = try_join_all((0..300).map(|_| store.submit(job("")))).await?;
        jobs.sort_by_key(|each| each.job.position);
        store.remove(&jobs[1].job.id, "me").await?;
        for index in [2, 200, 201, 299] {
            assert_eq!(
                store.job(&jobs[index].job.id, "me").await?.unwrap().position,
                Some(index as u64 - 1)
            );
        }
        let claims = store.claim("a", ALL, 2, ALL).await?;
        assert_eq!(claims.iter().position(|claim| claim.batch.is_some()), Some(299));
        let backlog = &store.backlog().await?[0];
        assert_eq!((backlog.queued, backlog.running), (1, 301));
        store.finish(&claims[299].hold, ok("")).await?;
        assert_eq!(
            lines::finished(store.db(), "batch").await?[0].custom_id,
            "\0\u{1}0"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn only_failures_use_attempts() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        let id = store.submit(job("")).await?.job.id;
        for retry in [Retry::NotStarted, Retry::Stopped, Retry::Failed] {
            let claim = next(&store).await?;
            assert_eq!(claim.attempt, 1);
            assert!(store.requeue(&claim.hold, retry).await?);
            assert!(!store.finish(&claim.hold, ok("late")).await?);
        }
        assert_eq!(next(&store).await?.attempt, 2);
        assert_eq!(outcome(&store, &id).await?, JobOutcome::Interrupted);

        let once = store
            .submit(NewJob {
                max_attempts: 1,
                ..job("")
            })
            .await?
            .job
            .id;
        let demand = ClaimRequest {
            route: "a".into(),
            most: 1,
            most_lines: 0,
            max_running: 1,
            paused: Vec::new(),
        };
        // This claim is committed, but never reaches a caller of `claim`.
        assert_eq!(store.write(|reply| Write::Claim(demand, reply)).await?.len(), 1);
        store.requeue(&next(&store).await?.hold, Retry::Stopped).await?;
        assert_eq!(outcome(&store, &once).await?, JobOutcome::Interrupted);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_silent_gateway_loses_its_job_and_cannot_store_a_result() -> Result<()> {
    each_location(async |location| {
        let (silent, other) = (quick(&location), quick(&location));
        silent._tasks[1].abort();
        let id = silent.submit(job("")).await?.job.id;
        let (old, new) = (next(&silent).await?, next(&other).await?);
        assert!(!silent.finish(&old.hold, ok("old")).await?);
        assert!(!silent.requeue(&old.hold, Retry::Failed).await?);
        assert!(other.finish(&new.hold, ok("new")).await?);
        assert!(!silent.finish(&old.hold, ok("old")).await?);
        assert_eq!(outcome(&silent, &id).await?, JobOutcome::Response(ok("new")));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_cancel_at_another_gateway_revokes_the_hold_and_notifies() -> Result<()> {
    each_location(async |location| {
        let (store, other) = (quick(&location), quick(&location));
        other._tasks[1].abort();
        let id = store
            .submit(NewJob {
                webhook: Some("url".into()),
                ..job("")
            })
            .await?
            .job
            .id;
        let claim = next(&store).await?;
        assert_eq!(other.remove(&id, "me").await?, Some(Removed::Cancelled));
        assert!(!store.finish(&claim.hold, ok("")).await?);
        claim.hold.revoked().await;
        for tries in [1, 2] {
            let due = eventually(async || Ok(store.due_webhooks(9).await?.pop())).await?;
            assert_eq!(
                due,
                Webhook {
                    job: id.clone(),
                    is_batch: false,
                    url: "url".into(),
                    status: "cancelled".into(),
                    created: due.created,
                    tries
                }
            );
            assert_eq!(other.due_webhooks(9).await?, []);
            store.webhook_done(&due, tries == 2).await?;
        }
        assert!(
            store
                .db()
                .read("SELECT job FROM mosec_webhooks", params![])
                .await?
                .is_empty()
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn jobs_expire_and_are_then_deleted() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        let expiring = |keep| {
            store.submit(NewJob {
                expires_in: Duration::ZERO,
                keep,
                ..job("body")
            })
        };
        let (kept, deleted) = (
            expiring(HOUR).await?.job.id,
            expiring(Duration::ZERO).await?.job.id,
        );
        assert_eq!(outcome(&store, &kept).await?, JobOutcome::Expired);
        eventually(async || Ok(store.job(&deleted, "me").await?.is_none().then_some(()))).await?;
        let request = message("body").size() + crate::tables::FILE_ROW_BYTES as u64;
        assert_eq!(store.bytes(None).await?, Message::default().size() + request);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn results_that_are_long_overdue_are_deleted_after_a_delay() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        let id = &store.submit(job("body")).await?.job.id;
        store.finish(&next(&store).await?.hold, ok("result")).await?;
        let change = async |sql: &str, hours: i64| {
            let mut tx = store.db().write().await?;
            tx.query(sql, crate::sql::params![hours * 3_600_000]).await?;
            tx.commit().await
        };
        change("UPDATE mosec_jobs SET expires = expires - $1", 1000).await?;
        let delay = "SELECT value FROM mosec_counters WHERE kind = 'overdue'";
        eventually(async || Ok(store.db().read(delay, Vec::new()).await?.pop())).await?;
        assert_eq!(outcome(&store, id).await?, JobOutcome::Response(ok("result")));
        change(
            "UPDATE mosec_counters SET value = value - $1 WHERE kind = 'overdue' AND name = 'left'",
            1,
        )
        .await?;
        eventually(async || Ok(store.job(id, "me").await?.is_none().then_some(()))).await
    })
    .await
}

#[tokio::test]
async fn a_webhook_from_a_clock_that_was_ahead_is_sent() -> Result<()> {
    each_store(async |store| {
        let mut tx = store.db().write().await?;
        let sql =
            "INSERT INTO mosec_webhooks (job, url, status, created, due) VALUES ('j', 'u', 'failed', $1, $1)";
        tx.query(sql, crate::sql::params![2 * tx.now()]).await?;
        tx.commit().await?;
        let due = async || crate::tables::webhooks::take_due(store.db(), 1).await;
        assert_eq!((due().await?.len(), due().await?.len()), (1, 0));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn one_key_gets_half_of_the_store() -> Result<()> {
    each_location(async |location| {
        let store = Store::new(
            location,
            StoreOptions {
                max_bytes: 4 * message("").size(),
                ..StoreOptions::default()
            },
        );
        let owners = ["me", "me", "me", "you", "", "third"];
        let answers = join_all(owners.map(|owner| {
            store.submit(NewJob {
                owner: owner.into(),
                ..job("")
            })
        }))
        .await;
        assert!(matches!(
            answers[..],
            [
                Ok(_),
                Ok(_),
                Err(Error::Quota { is_for_key: true, .. }),
                Ok(_),
                Ok(_),
                Err(Error::Quota {
                    is_for_key: false,
                    ..
                })
            ]
        ));
        assert!(
            store
                .finish(&next(&store).await?.hold, ok("larger than the request"))
                .await?
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_newer_schema_is_refused() -> Result<()> {
    each_store(async |store| {
        let mut tx = store.db().write().await?;
        tx.query("UPDATE mosec_store SET version = 99", params![]).await?;
        tx.commit().await?;
        let refusal = quick(store.db().location()).submit(job("")).await;
        assert!(matches!(refusal, Err(Error::NewerSchema { found: 99, .. })));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn sqlite_is_private_durable_and_reuses_space() -> Result<()> {
    let directory = crate::testing::directory()?;
    let open = || {
        Store::new(
            directory.path().join("jobs.db").into(),
            StoreOptions {
                lease: HOUR,
                ..StoreOptions::default()
            },
        )
    };
    let store = open();
    for _ in 0..10 {
        let id = store.submit(job(&"x".repeat(1 << 20))).await?.job.id;
        store.remove(&id, "me").await?;
    }
    let settings = "SELECT page_count * page_size, synchronous FROM pragma_page_count, pragma_page_size, pragma_synchronous";
    let row = store
        .db()
        .write()
        .await?
        .query(settings, params![])
        .await?
        .remove(0);
    assert!(row.int(0) < 2 << 20 && row.int(1) == 2, "{row:?}");
    store.submit(job("")).await?;
    let _claim = next(&store).await?;
    for file in directory.path().read_dir()? {
        assert_eq!(file?.metadata()?.mode() & 0o777, 0o600);
    }
    drop(store);
    assert_eq!(
        next(&open()).await?.attempt,
        2,
        "a restart does not wait for the lease"
    );
    Ok(())
}

#[tokio::test]
async fn a_deleted_or_replaced_file_takes_no_jobs() -> Result<()> {
    let directory = crate::testing::directory()?;
    let path = directory.path().join("jobs.db");
    let store = quick(&path.clone().into());
    store.submit(job("")).await?;
    std::fs::remove_file(&path)?;
    for _ in 0..2 {
        assert!(format!("{:?}", store.submit(job("")).await).contains("deleted or replaced"));
        assert!(store.id().await.is_err());
        std::fs::write(&path, "")?;
    }
    Ok(())
}

/// Lets the store run each of its statements.
async fn use_everything(store: &Store) -> Result<()> {
    let last = store.submit(keyed("key", "")).await?.job.id;
    let expiring = NewJob {
        expires_in: Duration::ZERO,
        webhook: Some("url".into()),
        ..job("")
    };
    let expired = store.submit(expiring).await?.job.id;
    outcome(store, &expired).await?;
    store
        .webhook_done(&store.due_webhooks(1).await?[0], false)
        .await?;
    store.remove(&expired, "me").await?;
    store.requeue(&next(store).await?.hold, Retry::Failed).await?;
    let claim = next(store).await?;
    claim.hold.set_started(Instant::now());
    store.start(&claim.hold).await?;
    store.status_and_size(&claim.id, "me").await?;
    claim.hold.set_progress(0.5);
    eventually(async || Ok(store.job(&claim.id, "me").await?.unwrap().progress)).await?;
    store.finish(&claim.hold, ok("")).await?;
    store.backlog().await?;
    store.job(&last, "me").await?;
    let mut tx = store.db().write().await?;
    lines::end(&mut tx, "batch", JobOutcome::Cancelled).await?;
    lines::delete(&mut tx, "batch", 9).await?;
    tx.commit().await?;
    lines::finished(store.db(), "batch").await?;
    Ok(())
}

#[tokio::test]
async fn no_statement_does_more_work_with_a_larger_backlog() -> Result<()> {
    each_location(async |location| {
        let store = quick(&location);
        // Statistics of empty tables are the most misleading ones.
        let mut tx = store.db().write().await?;
        tx.query("ANALYZE", params![]).await?;
        tx.commit().await?;
        let grow = async |pages: std::ops::Range<u64>| {
            for page in pages {
                add_lines(&store, page * 500..(page + 1) * 500).await?;
                try_join_all((0..500).map(|_| store.submit(job("")))).await?;
            }
            anyhow::Ok(())
        };
        grow(0..2).await?;
        audit::take_statements();
        use_everything(&store).await?;
        let scan = "SELECT max(attempt) FROM mosec_jobs";
        store.db().read(scan, params![]).await?;
        let mut before = Vec::new();
        for (sql, params) in audit::take_statements() {
            before.push((audit::work(store.db(), &sql, params.clone()).await?, sql, params));
        }
        grow(2..5).await?;
        let mut growing = Vec::new();
        for (work, sql, params) in before {
            if audit::work(store.db(), &sql, params).await? > work + 500 {
                growing.push(sql);
            }
        }
        assert_eq!(growing, [scan], "{location}");
        Ok(())
    })
    .await
}
