//! The notifications that are still to be sent. Each is added by the commit that ends its job or batch.

use std::time::Duration;

use crate::error::Result;
use crate::job::Webhook;
use crate::sql::{Db, Tx, Value, millis, params};

/// Time for one try. After it, another gateway may send the notification.
const TRY: Duration = Duration::from_secs(30);
const GIVE_UP_AFTER: Duration = Duration::from_secs(3600);

pub(crate) async fn add(tx: &mut Tx, id: &str, url: &str, status: &str) -> Result<()> {
    let sql = "INSERT INTO mosec_webhooks (job, url, status, created, due) VALUES ($1, $2, $3, $4, $4) \
        ON CONFLICT (job) DO UPDATE SET status = $3, created = $4, due = $4, tries = 0";
    tx.query(sql, params![id, url, status, tx.now()]).await.map(drop)
}

pub(crate) async fn take_due(db: &Db, most: usize) -> Result<Vec<Webhook>> {
    let first = db
        .read("SELECT due FROM mosec_webhooks ORDER BY due LIMIT 1", params![])
        .await?;
    if most == 0 || first.is_empty() || first[0].int(0) > db.now().await? {
        return Ok(Vec::new());
    }
    let mut tx = db.write().await?;
    let due =
        "SELECT job, url, status, tries, created FROM mosec_webhooks WHERE due <= $1 ORDER BY due LIMIT $2";
    let rows = tx.query(due, params![tx.now(), most]).await?;
    let jobs: Vec<Value> = rows.iter().map(|row| row.text(0).into()).collect();
    let hide = "UPDATE mosec_webhooks SET due = $1, tries = tries + 1 WHERE job IN {list}";
    tx.query_list(hide, params![tx.now() + millis(TRY)], &jobs)
        .await?;
    tx.commit().await?;
    let webhooks = rows.iter().map(|row| Webhook {
        job: row.text(0),
        url: row.text(1),
        status: row.text(2),
        created: row.int(4),
        tries: row.count(3) as u32 + 1,
    });
    Ok(webhooks.collect())
}

/// Records for each notification whether it was delivered. A retried job may already have a newer one, which stays.
pub(crate) async fn record(tx: &mut Tx, tries: &[&(Webhook, bool)]) -> Result<()> {
    for (webhook, is_delivered) in tries {
        // Doubles from 1 s to about 4 minutes.
        let due = tx.now() + (500_i64 << webhook.tries.min(9));
        if *is_delivered || webhook.created <= tx.now() - millis(GIVE_UP_AFTER) {
            let delete = "DELETE FROM mosec_webhooks WHERE job = $1 AND created = $2";
            tx.query(delete, params![&webhook.job, webhook.created]).await?;
        } else {
            let postpone = "UPDATE mosec_webhooks SET due = $3 WHERE job = $1 AND created = $2";
            tx.query(postpone, params![&webhook.job, webhook.created, due])
                .await?;
        }
    }
    Ok(())
}
