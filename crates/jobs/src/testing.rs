//! Runs a test on SQLite, and on the PostgreSQL server in `MOSEC_TEST_POSTGRES`, which `make test-jobs` starts.

use anyhow::Context as _;

use crate::{Location, Store, StoreOptions, new_id};

pub(crate) async fn each_store(test: impl AsyncFn(Store) -> anyhow::Result<()>) -> anyhow::Result<()> {
    each_location(async |location| test(Store::new(location, StoreOptions::default())).await).await
}

/// Returns a directory, if possible in memory, because a disk that other tests keep busy could exceed the time limits.
pub(crate) fn directory() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

/// Passes the location of an empty store.
pub(crate) async fn each_location(test: impl AsyncFn(Location) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let directory = directory()?;
    test(directory.path().join("new/jobs.db").into())
        .await
        .context("with SQLite")?;
    if let Ok(url) = std::env::var("MOSEC_TEST_POSTGRES") {
        let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let name = new_id("test_");
        client.batch_execute(&format!("CREATE DATABASE {name}")).await?;
        test(format!("{url}?dbname={name}").parse()?)
            .await
            .context("with PostgreSQL")?;
    }
    Ok(())
}
