//! How much waits, and for how long.

use std::{collections::BTreeMap, time::Duration};

use sea_orm::{DatabaseConnection, DbErr, QueryResult};

use crate::{
    db::{StoreError, autocommit},
    store::dialect::Dialect,
};

/// Rows counted one by one.
pub(crate) const COUNTED: i64 = 20_000;
/// Of each lane, so many of the lowest rows are looked at for the oldest: one that is scheduled may stand before it.
const LOOKED_AT: i64 = 8;

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) pending: u64,
    pub(crate) is_estimated: bool,
    pub(crate) lanes: Option<BTreeMap<u16, u64>>,
    /// By the type of the aggregate.
    pub(crate) oldest: BTreeMap<String, Duration>,
    /// Of events that nothing holds but a time that has come.
    pub(crate) oldest_free: Option<Duration>,
    pub(crate) held: u64,
    pub(crate) scheduled: u64,
    pub(crate) quarantined: u64,
}

/// Each statement by itself: what is published between two of them may be counted by one and not by the other.
pub(crate) async fn waiting(db: &DatabaseConnection) -> Result<Waiting, StoreError> {
    let dialect = Dialect::of(db)?;
    let texts = dialect.backlog();
    let ask = |text, values: Vec<sea_orm::Value>| {
        let statement = dialect.statement(text, values);
        async move { autocommit::query_all(db, || statement.clone()).await }
    };
    let mut lanes = BTreeMap::new();
    let mut counted = 0;
    for row in ask(texts.lanes, vec![(COUNTED + 1).into()]).await? {
        let (lane, rows): (i16, i64) = (row.try_get("", "lane")?, row.try_get("", "rows")?);
        counted += rows;
        lanes.insert(u16::try_from(lane).unwrap_or(0), unsigned(rows));
    }
    let is_all = counted <= COUNTED;
    let pending = if is_all {
        unsigned(counted)
    } else {
        let row = ask(texts.many, Vec::new()).await?.into_iter().next();
        // An estimate may be older than the rows that were just seen.
        row.as_ref().map_or(Ok(0), row_count)?.max(unsigned(counted))
    };
    let free = ask(texts.oldest, vec![LOOKED_AT.into()]).await?;
    let held = ask(texts.oldest_held, Vec::new()).await?;
    let mut oldest = BTreeMap::new();
    let mut oldest_free = None;
    for (row, is_free) in free.iter().map(|row| (row, true)).chain(held.iter().map(|row| (row, false))) {
        let age: Option<i64> = row.try_get("", "age")?;
        let age = Duration::from_millis(unsigned(age.unwrap_or(0)));
        if is_free || row.try_get("", "is_due")? {
            oldest_free = oldest_free.max(Some(age));
        }
        let of_type = oldest.entry(row.try_get("", "aggregate_type")?).or_insert(age);
        *of_type = age.max(*of_type);
    }
    let row = ask(texts.holds, Vec::new()).await?.into_iter().next().ok_or(StoreError::NotMigrated)?;
    let number = |column| Ok::<_, StoreError>(unsigned(row.try_get("", column)?));
    Ok(Waiting {
        pending,
        is_estimated: !is_all && !texts.many_is_exact,
        lanes: is_all.then_some(lanes),
        oldest,
        oldest_free,
        held: number("held")?,
        scheduled: number("scheduled")?,
        quarantined: number("quarantined")?,
    })
}

/// Reads the `rows` column, which is unsigned only on `MySQL`.
fn row_count(row: &QueryResult) -> Result<u64, DbErr> {
    row.try_get("", "rows").map(unsigned).or_else(|_| row.try_get("", "rows"))
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
