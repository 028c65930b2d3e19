//! Large values that a transaction sends to PostgreSQL before it takes the lock, so that no other writer waits for them.
//!
//! They wait in settings of the transaction, which need no privilege and no cleanup, and also work through a pooler.

use bytes::Bytes;

use super::value::{SqlValue, Statement, params};

/// The server confirms each part, which shows progress even behind the buffers of a proxy.
const PART_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Uploads(pub(super) Vec<Bytes>);

impl Uploads {
    pub(super) fn size(&self) -> u64 {
        self.0.iter().map(|value| value.len() as u64).sum()
    }

    /// Returns the statements that send the values.
    pub(super) fn statements(&self) -> Vec<Statement> {
        let sql = "SELECT set_config('mosec.part_' || $1, encode($2, 'base64'), true) IS NULL";
        let parts = self
            .0
            .iter()
            .flat_map(|value| value.chunks(PART_BYTES).map(|part| value.slice_ref(part)));
        parts
            .enumerate()
            .map(|(number, part)| (sql.into(), params![number, part]))
            .collect()
    }

    /// Replaces the parameters that the server already has.
    pub(super) fn apply(&self, sql: &str, mut params: Vec<SqlValue>) -> Statement {
        let mut sql = sql.to_owned();
        for (index, param) in params.iter_mut().enumerate() {
            if let SqlValue::Bytes(value) = param
                && let Some((first, last)) = value.as_deref().and_then(|slice| self.parts_of(slice))
            {
                *value = None;
                let joined = format!(
                    "(SELECT string_agg(decode(current_setting('mosec.part_' || n), 'base64'), CAST('' AS BYTEA))
                    FROM (SELECT generate_series({first}, {last}) AS n ORDER BY n) AS parts)"
                );
                sql = replace_parameter(&sql, index + 1, &joined);
            }
        }
        (sql, params)
    }

    /// Returns the numbers of the first and the last part, if `slice` is the memory of whole parts.
    fn parts_of(&self, slice: &[u8]) -> Option<(usize, usize)> {
        let mut earlier = 0;
        for value in &self.0 {
            let is_border =
                |at: usize| at == value.len() || (at < value.len() && at.is_multiple_of(PART_BYTES));
            if let Some(start) = slice.as_ptr().addr().checked_sub(value.as_ptr().addr())
                && !slice.is_empty()
                && is_border(start)
                && is_border(start + slice.len())
            {
                return Some((
                    earlier + start / PART_BYTES,
                    earlier + (start + slice.len() - 1) / PART_BYTES,
                ));
            }
            earlier += value.len().div_ceil(PART_BYTES);
        }
        None
    }
}

fn replace_parameter(sql: &str, number: usize, replacement: &str) -> String {
    let name = format!("${number}");
    let mut pieces = sql.split(&name);
    let mut replaced = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let is_other = piece.starts_with(|next: char| next.is_ascii_digit());
        replaced.extend([if is_other { name.as_str() } else { replacement }, piece]);
    }
    replaced
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::testing::each_store;

    #[tokio::test]
    async fn each_slice_of_an_upload_keeps_its_bytes() -> anyhow::Result<()> {
        let mut data = vec![0; 9 * PART_BYTES + 9];
        StdRng::seed_from_u64(1).fill_bytes(&mut data);
        let mut first = Bytes::from(data);
        let second = first.split_off(4 * PART_BYTES + 7);
        let mut slices = Vec::new();
        for value in [&first, &second] {
            let (part, end) = (PART_BYTES, value.len());
            slices.extend(
                [0..end, 0..0, 0..9, 1..part, part..3 * part, 4 * part..end].map(|it| value.slice(it)),
            );
        }
        each_store(async |store| {
            let mut tx = store.db().write_large(&[first.clone(), second.clone()]).await?;
            let rows = slices.iter().map(|slice| params![slice.clone()]).collect();
            let found = tx.query_rows("VALUES {rows}", rows).await?;
            assert!(found.iter().map(|row| row.bytes(0)).eq(slices.clone()));
            Ok(())
        })
        .await
    }
}
