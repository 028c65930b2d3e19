use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::sql::params;
use crate::tables::end;
use crate::testing::{each_location, each_store};
use crate::{Error, JobOutcome, JobResponse, Message, NewJob, Status, StoreOptions, counters};

fn job(pipeline: &str) -> NewJob {
    NewJob {
        route: format!(r#"["{pipeline}","/{pipeline}",""]"#),
        owner: "me".into(),
        request: Message {
            head: "head".into(),
            body: vec![0; 10_000].into(),
        },
        max_attempts: 3,
        expires_in: crate::EXPIRY,
        keep: Duration::from_secs(3600),
        ..NewJob::default()
    }
}

/// Ends the first job of a queue, and returns its ID.
async fn respond(store: &Store, pipeline: &str, code: u16) -> Result<String> {
    let expected = job(pipeline);
    let claim = store
        .claim(&expected.route, 1, 0, 1)
        .await?
        .pop()
        .context("no job")?;
    assert_eq!((&claim.request, claim.attempt), (&expected.request, 1));
    let message = Message {
        body: r#"{"error": {"message": "no\nGPU"}}"#.into(),
        ..Message::default()
    };
    store.finish(&claim.hold, JobResponse { code, message }).await?;
    Ok(claim.id)
}

/// Adds up all steps of an operation.
async fn run_as(store: &Store, access: &UserLimits, action: Action, filter: Filter) -> Result<Answer> {
    let mut operation = Operation {
        action,
        kind: IdKind::Job,
        filter,
        after: None,
        limit: 3,
    };
    let mut all = Answer::default();
    loop {
        let answer = store.operate(&operation, access).await?;
        all.items.extend(answer.items);
        all.skipped.extend(answer.skipped);
        all.changed += answer.changed;
        operation.after = answer.next;
        if operation.after.is_none() {
            return Ok(all);
        }
    }
}

async fn change_all(store: &Store, action: Action) -> Result<u64> {
    Ok(run_as(store, &UserLimits::default(), action, Filter::default())
        .await?
        .changed)
}

fn named(id: &str) -> Filter {
    Filter {
        id: Some(id.into()),
        ..Filter::default()
    }
}

#[tokio::test]
async fn random_operations_reach_exactly_the_selected_jobs_and_leak_nothing() -> Result<()> {
    each_store(async |store| {
        let (random, mut model) = (&mut SmallRng::seed_from_u64(1), Vec::new());
        for _ in 0..40 {
            for pipeline in ["a", "b"] {
                for _ in 0..2 {
                    model.insert(
                        0,
                        (
                            store.submit(job(pipeline)).await?.job.id,
                            pipeline,
                            Status::Queued,
                        ),
                    );
                }
                let (code, state) = *[(200, Status::Succeeded), (500, Status::Failed)]
                    .choose(random)
                    .unwrap();
                let oldest = model
                    .iter_mut()
                    .rfind(|it| (it.1, it.2) == (pipeline, Status::Queued))
                    .unwrap();
                assert_eq!(respond(&store, pipeline, code).await?, oldest.0);
                oldest.2 = state;
            }
            let [scope, route] =
                [(); 2].map(|()| *[None, None, Some("a"), Some("b")].choose(random).unwrap());
            let state = Status::ALL.get(random.random_range(0..10)).copied();
            let access = UserLimits {
                scope: scope.map(|name| name.parse().unwrap()),
                shortens_ids: false,
            };
            let filter = Filter {
                route: route.map(|name| format!("/{name}")),
                state,
                ..Filter::default()
            };
            let is_selected = |it: &(String, &str, Status)| {
                [scope, route].iter().flatten().all(|name| *name == it.1)
                    && state.is_none_or(|state| state == it.2)
            };
            let listed = run_as(&store, &access, Action::List, filter.clone()).await?.items;
            assert_eq!(
                Vec::from_iter(listed.iter().map(|it| (&it.id, it.state))),
                Vec::from_iter(
                    model
                        .iter()
                        .filter(|it| is_selected(it))
                        .map(|it| (&it.0, Some(it.2)))
                )
            );
            let action = *[Action::Cancel, Action::Retry, Action::Delete]
                .choose(random)
                .unwrap();
            run_as(&store, &access, action, filter).await?;
            model.retain(|it| !(action == Action::Delete && is_selected(it) && it.2.is_final()));
            for it in model.iter_mut().filter(|it| is_selected(it)) {
                it.2 = match (action, it.2) {
                    (Action::Cancel, Status::Queued) => Status::Cancelled,
                    (Action::Retry, Status::Failed) => Status::Queued,
                    (_, same) => same,
                };
            }
        }
        change_all(&store, Action::Cancel).await?;
        assert_eq!(change_all(&store, Action::Delete).await?, model.len() as u64);
        for rows in [
            "messages",
            "files",
            "file_chunks",
            "counters WHERE kind <> 'tickets'",
        ] {
            assert!(
                store
                    .db()
                    .read(&format!("SELECT 1 FROM mosec_{rows}"), params![])
                    .await?
                    .is_empty(),
                "{rows}"
            );
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_job_that_must_not_run_twice_is_retried_only_by_its_id() -> Result<()> {
    each_store(async |store| {
        store
            .submit(NewJob {
                max_attempts: 1,
                webhook: Some("url".into()),
                ..job("a")
            })
            .await?;
        let id = respond(&store, "a", 500).await?;
        assert_eq!(change_all(&store, Action::Retry).await?, 0);
        let first = store.due_webhooks(9).await?.pop().context("no webhook")?;
        // The two ends differ by their millisecond.
        while store.db().now().await? <= first.created {}
        run_as(&store, &UserLimits::default(), Action::Retry, named(&id)).await?;
        respond(&store, "a", 200).await?;
        store.webhook_done(&first, true).await?;
        let due = store.due_webhooks(9).await?;
        assert_eq!(
            Vec::from_iter(due.iter().map(|it| it.status.as_str())),
            ["succeeded"]
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn kept_requests_give_way_to_new_work_that_then_fits() -> Result<()> {
    for (owner, max_bytes) in [("me", 80_000), ("", 40_000)] {
        each_location(async |location| {
            let store = Store::new(
                location,
                StoreOptions {
                    max_bytes,
                    ..StoreOptions::default()
                },
            );
            let mut new = NewJob {
                owner: owner.into(),
                ..job("a")
            };
            for _ in 0..5 {
                store.submit(new.clone()).await?;
                respond(&store, "a", 500).await?;
            }
            new.request.body = vec![0; 39_000].into();
            assert!(matches!(store.submit(new).await, Err(Error::Quota { .. })));
            let _only_announced = store.upload(owner, 30_000).await?;
            let answer = run_as(&store, &UserLimits::default(), Action::Retry, Filter::default()).await?;
            assert_eq!((answer.changed, answer.skipped.len()), (3, 1));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_short_id_finds_its_job_and_its_logs_but_not_the_hidden_digits() -> Result<()> {
    each_store(async |store| {
        try_join_all([store.submit(job("a")), store.submit(job("a"))]).await?;
        let id = respond(&store, "a", 500).await?;
        let viewer = UserLimits {
            scope: None,
            shortens_ids: true,
        };
        for length in 0..=id.len() {
            let items = run_as(&store, &viewer, Action::List, named(&id[..length]))
                .await?
                .items;
            assert_eq!(items.len(), usize::from([20, 36].contains(&length)), "{length}");
            for item in items {
                assert_eq!(
                    (&*item.id, item.error.as_deref()),
                    (&id[..20], Some("500 no GPU"))
                );
                assert_eq!(item.request_id, request_id(&item.id).map(|id| id.to_hex()));
            }
        }
        assert_eq!(
            (
                store.job(&id[..20], "me").await?,
                store.file(&id, "me").await?.is_some()
            ),
            (None, false)
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn any_number_of_small_requests_count_as_room() -> Result<()> {
    each_location(async |location| {
        let max_bytes = 11_000 * 1024;
        let store = Store::new(
            location,
            StoreOptions {
                max_bytes,
                ..StoreOptions::default()
            },
        );
        let mut tx = store.db().write().await?;
        let sql = "INSERT INTO mosec_files (id, owner, purpose, created, expires)
            WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 11000)
            SELECT 'job_' || n, '', 'request', 0, 1 FROM numbers";
        tx.query(sql, params![]).await?;
        counters::add_bytes(&mut tx, "", max_bytes as i64);
        store.check_quota(&mut tx, "", max_bytes, false).await?;
        // Now the store also has a result.
        counters::add_bytes(&mut tx, "", 1);
        let refused = store.check_quota(&mut tx, "", max_bytes, false).await;
        assert!(matches!(refused, Err(Error::Quota { .. })));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_request_that_the_disk_cannot_copy_is_not_kept() -> Result<()> {
    let directory = crate::testing::directory()?;
    let store = Store::new(
        directory.path().join("new/jobs.db").into(),
        StoreOptions::default(),
    );
    try_join_all([store.submit(job("a")), store.submit(job("a"))]).await?;
    let mut tx = store.db().write().await?;
    let mut jobs = end::select(&mut tx, "batch IS NULL", params![]).await?;
    // Larger than any disk.
    jobs[0].size += 1 << 60;
    counters::add_bytes(&mut tx, "me", 1 << 60);
    end::end(&mut tx, jobs, &JobOutcome::Expired).await?;
    tx.commit().await?;
    let answer = run_as(&store, &UserLimits::default(), Action::Retry, Filter::default()).await?;
    assert_eq!((answer.changed, answer.skipped.len()), (1, 1));
    Ok(())
}
