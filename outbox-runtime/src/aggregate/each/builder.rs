//! Configures and runs a `modify_each` call.

use std::{fmt, mem, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::{
    DatabaseConnection, DbBackend, EntityName as _, ModelTrait as _, Select,
    sea_query::{FromValueTuple as _, IntoValueTuple, ValueTuple},
};
use tokio::time::{Instant, sleep};

use super::{
    failure::Failure,
    hook::PageHook,
    keyset::Keyset,
    report::{ModifyEachError, Page, Progress, Rejection},
};
use crate::{
    aggregate::{
        load::{KeyOf, load_all},
        modify::MethodResult,
        root::Aggregate,
        save::save_all,
        transact::transact,
    },
    db::{StoreError, Tx, check_not_nested},
    event::BoxError,
    store::row_security::Restriction,
    telemetry::propagation,
};

const DEFAULT_PAGE_SIZE: u32 = 100;
/// One statement binds all keys of a page.
const MAX_PAGE_SIZE: u32 = 1_000;
/// If every row fails in a page of at least this size, the cause is probably not their data.
const MIN_FAILED_PAGE: usize = 10;

type EachMethod<'a, A> = Box<dyn Fn(&mut A) -> Result<(), BoxError> + Send + Sync + 'a>;
type ProgressCallback<'a, K> = Box<dyn Fn(&Progress<K>) + Send + Sync + 'a>;
type BoxedPageHook<K> = Box<dyn for<'t> Fn(Page<K>, &'t Tx) -> BoxFuture<'t, anyhow::Result<()>> + Send + Sync>;

/// Calls a method on every root that a query selects. Returned by a root's `modify_each`; await it to run it.
///
/// Roots are visited in key order, up to the highest key that matches at the start. Each page is locked, changed and
/// saved in its own transaction. A page that rolls back is loaded again, so the method may run more than once for a
/// row, but only one run is saved.
///
/// A row whose own columns no longer match once it is locked is omitted. Conditions on joined tables and subqueries may
/// see older data, so check those in the method.
///
/// A row is [rejected](Rejection) if the method returns an error, or if its data prevents the load or save. The other
/// rows are still saved. However, if every row in a page of 10 or more fails to load or save, the call stops before
/// that page. To reject such rows and continue, set a [`page_size`](Self::page_size) below 10.
///
/// All events get the [tenant](crate::aggregate::with_tenant) in whose scope the call is awaited, so the query must
/// select only that tenant's rows.
///
/// The query can have filters and joins. An order, limit or offset is refused, as is an `ENUM` key on MySQL. Deadlocks
/// and lock timeouts are retried as in [`transact`].
///
/// The call is refused inside a handler or `transact`, because its pages would stay committed after a rollback. Use
/// `load_all` and `save_all` there, or store a request for a background task.
///
/// # Errors
///
/// See [`ModifyEachError`]. Rejected rows are not an error, so check [`Progress::rejected`].
///
/// # Cancel safety
///
/// Dropping the future rolls back the current page, unless its commit has started. Earlier pages stay committed.
///
/// # Examples
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use sea_orm::entity::prelude::*;
///
/// async fn add_surcharge(db: &DatabaseConnection) -> anyhow::Result<()> {
///     let small = order::Entity::find().filter(order::Column::TotalCents.lt(1_000));
///     let progress = Order::modify_each(db, small, |order| order.raise(50)).await?;
///     anyhow::ensure!(progress.rejected == 0, "rejected orders: {:?}", progress.rejections);
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[must_use = "no root is modified until this is awaited"]
#[doc(alias("backfill", "bulk update", "find_each"))]
pub struct ModifyEach<'a, A: Aggregate> {
    db: &'a DatabaseConnection,
    keyset: Keyset<A::Entity>,
    method: EachMethod<'a, A>,
    page_size: u32,
    pause: Option<Duration>,
    /// The key after which the next page starts. Unlike `KeyOf<A>`, this type is always `Clone` and `Sync`.
    after: Option<ValueTuple>,
    on_progress: Option<ProgressCallback<'a, KeyOf<A>>>,
    before_commit: Option<BoxedPageHook<KeyOf<A>>>,
}

/// Implements the generated `modify_each` method.
pub fn modify_each<'a, A, F, O>(db: &'a DatabaseConnection, query: Select<A::Entity>, method: F) -> ModifyEach<'a, A>
where
    A: Aggregate,
    F: Fn(&mut A) -> O + Send + Sync + 'a,
    O: MethodResult<Error: Into<BoxError>>,
{
    ModifyEach {
        db,
        keyset: Keyset::new(query, db.get_database_backend()),
        method: Box::new(move |root: &mut A| method(root).into_result().map(drop).map_err(Into::into)),
        page_size: DEFAULT_PAGE_SIZE,
        pause: None,
        after: None,
        on_progress: None,
        before_commit: None,
    }
}

impl<'a, A: Aggregate> ModifyEach<'a, A> {
    /// Sets the maximum number of roots per transaction. Defaults to 100, and is clamped to the range from 1 to 1,000.
    pub fn page_size(mut self, roots: u32) -> Self {
        self.page_size = roots.clamp(1, MAX_PAGE_SIZE);
        self
    }

    /// Sets the time to wait between pages, without a connection or locks.
    ///
    /// Defaults to zero. On SQLite, it defaults to the duration of the last page, so that other writers get the lock.
    #[doc(alias("throttle", "rate"))]
    pub fn pause(mut self, pause: Duration) -> Self {
        self.pause = Some(pause);
        self
    }

    /// Visits only the rows after `key`, which need not exist. Defaults to `None`, which starts at the first row.
    pub fn resume_after(mut self, key: Option<KeyOf<A>>) -> Self {
        self.after = key.map(IntoValueTuple::into_value_tuple);
        self
    }

    /// Calls `callback` after each page has committed. If you resume from a key that it has stored, a page can repeat
    /// after a crash; [`before_commit`](Self::before_commit) avoids that.
    pub fn on_progress(mut self, callback: impl Fn(&Progress<KeyOf<A>>) + Send + Sync + 'a) -> Self {
        self.on_progress = Some(Box::new(callback));
        self
    }

    /// Runs `hook` in each page's transaction, after the save, typically to store [`Page::last_key`].
    ///
    /// It also runs if no root of the page was saved, and again if the transaction is retried. Any error that
    /// [`transact`] does not retry rolls the page back and stops the call.
    #[doc(alias = "checkpoint")]
    pub fn before_commit(mut self, hook: impl PageHook<KeyOf<A>>) -> Self {
        let hook: BoxedPageHook<KeyOf<A>> = Box::new(move |page, tx| hook.__call(page, tx));
        self.before_commit = Some(hook);
        self
    }

    fn check(&self) -> Result<(), &'static str> {
        if check_not_nested(self.db).is_err() {
            return Err("its pages would commit separately from the enclosing handler or `transact`; store a request \
                        there and run it in a background task, or use `load_all` and `save_all`");
        }
        if !propagation::is_scope_valid() {
            return Err("the tenant or a header of the enclosing scope is invalid; check its length and characters");
        }
        if propagation::is_tenant_missing(A::NAME) {
            return Err(
                "a tenant is required; await the call inside `with_tenant`, and select only that tenant's rows",
            );
        }
        propagation::check_tenant(A::NAME)?;
        self.keyset.check()
    }

    async fn run(&mut self, progress: &mut Progress<KeyOf<A>>) -> anyhow::Result<()> {
        // Without a fixed end, a paced call might never catch up with new rows.
        let Some(end) = self.keyset.last(self.db).await? else { return Ok(()) };
        let is_sqlite = self.db.get_database_backend() == DbBackend::Sqlite;
        loop {
            let keys = self.keyset.next_page(self.db, self.after.as_ref(), &end, self.page_size).await?;
            let started = Instant::now();
            self.process(&keys, progress).await?;
            if keys.last().is_none_or(|last| *last == end) {
                return Ok(());
            }
            let pause = self.pause.unwrap_or(if is_sqlite { started.elapsed() } else { Duration::ZERO });
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    /// Commits `keys` as one page, or as several consecutive ones if rows fail.
    async fn process(&mut self, keys: &[ValueTuple], progress: &mut Progress<KeyOf<A>>) -> anyhow::Result<()> {
        let mut remaining = vec![keys];
        // These rows are committed with the next part that succeeds.
        let mut failed: Vec<Rejection<ValueTuple>> = Vec::new();
        while let Some(part) = remaining.pop() {
            let Some(last) = part.last() else { continue };
            let mut page = Page {
                previous_key: self.after.clone(),
                last_key: last.clone(),
                accepted: 0,
                rejections: failed.clone(),
            };
            let result = self.commit(part, page.clone()).await;
            let committed = match result {
                Ok(committed) => committed,
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Row(_)) if part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    remaining.extend([second, first]);
                    continue;
                }
                Err(failure) if keys.len() >= MIN_FAILED_PAGE && failed.len() + 1 == keys.len() => {
                    return Err(failure.into_error().context(format!(
                        "every row of a page failed to load or save; fix the cause, or reject these rows with a \
                         `page_size` below {MIN_FAILED_PAGE}"
                    )));
                }
                Err(Failure::Row(error)) => {
                    failed.push(Rejection { key: last.clone(), error });
                    if !remaining.is_empty() {
                        continue;
                    }
                    // The hook must still be able to store the key and the rejections.
                    page.rejections = mem::take(&mut failed);
                    self.commit(&[], page).await.map_err(Failure::into_error)?
                }
            };
            failed.clear();
            self.after = Some(last.clone());
            self.report(typed_page::<A>(committed), progress);
        }
        Ok(())
    }

    async fn commit(&self, keys: &[ValueTuple], page: Page<ValueTuple>) -> Result<Page<ValueTuple>, Failure> {
        let db = self.db;
        let attempt = async move |tx: &Tx| self.write(keys, page, tx).await;
        transact(db, attempt).await
    }

    /// Modifies the roots with these `keys`, adds the results to `page` and runs the hook.
    fn write<'t>(
        &'t self,
        keys: &'t [ValueTuple],
        mut page: Page<ValueTuple>,
        tx: &'t Tx,
    ) -> BoxFuture<'t, Result<Page<ValueTuple>, Failure>> {
        Box::pin(async move {
            if !keys.is_empty() {
                let query = self.keyset.rows(self.after.as_ref(), keys);
                let mut roots = load_all::<A>(tx, query).await.map_err(Failure::of_load::<A>)?;
                page.rejections.extend(self.call_method(&mut roots));
                page.accepted = roots.len() as u64;
                // As for any save on a pool, the earlier ones are unknown. The hook gets an ordinary `Tx`.
                tx.writes().child_keys().is_incomplete = true;
                save_all::<A, Tx>(&mut roots, tx).await.map_err(Failure::of_save)?;
                tx.writes().child_keys().is_incomplete = false;
            }
            if let Some(hook) = &self.before_commit {
                hook(typed_page::<A>(page.clone()), tx).await.map_err(Failure::Fatal)?;
            }
            Ok(page)
        })
    }

    /// Calls the method on each root, and removes those that it rejects.
    fn call_method(&self, roots: &mut Vec<A>) -> Vec<Rejection<ValueTuple>> {
        let mut rejections = Vec::new();
        roots.retain_mut(|root| {
            let key = root.__parts().0.get_primary_key_value();
            let Err(error) = (self.method)(root) else { return true };
            // Unsaved events would prevent the commit.
            root.__parts_mut().1.clear();
            rejections.push(Rejection { key, error: Arc::from(error) });
            false
        });
        rejections
    }

    fn report(&self, page: Page<KeyOf<A>>, progress: &mut Progress<KeyOf<A>>) {
        // The errors are omitted, because they can quote the row's values.
        for Rejection { key, .. } in &page.rejections {
            tracing::warn!(aggregate = A::NAME, ?key, "row rejected in `modify_each`; continuing");
        }
        progress.record(page);
        if let Some(callback) = &self.on_progress {
            callback(&*progress);
        }
    }
}

impl<'a, A: Aggregate> IntoFuture for ModifyEach<'a, A> {
    type Output = Result<Progress<KeyOf<A>>, ModifyEachError<KeyOf<A>>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let aggregate = A::NAME;
            if let Err(problem) = self.check() {
                return Err(ModifyEachError::Refused { aggregate, problem });
            }
            let mut progress = Progress::new(self.after.clone().map(typed_key::<A>));
            let entity = A::Entity::default();
            let hiding = describe_hidden_rows(self.db, entity.schema_name().map(str::to_owned), entity.table_name());
            let result = match hiding.await {
                Ok(None) => self.run(&mut progress).await,
                Ok(Some(problem)) => return Err(ModifyEachError::RowSecurity { aggregate, problem }),
                Err(error) => Err(error.into()),
            };
            match result {
                Ok(()) => Ok(progress),
                Err(source) => Err(ModifyEachError::Stopped {
                    aggregate,
                    progress,
                    has_hook: self.before_commit.is_some(),
                    source,
                }),
            }
        })
    }
}

impl<A: Aggregate> fmt::Debug for ModifyEach<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModifyEach")
            .field("aggregate", &A::NAME)
            .field("page_size", &self.page_size)
            .field("pause", &self.pause)
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

fn describe_hidden_rows<'a>(
    db: &'a DatabaseConnection,
    schema: Option<String>,
    table: &'static str,
) -> BoxFuture<'a, Result<Option<String>, StoreError>> {
    Box::pin(async move {
        Restriction::describe_hiding(db, Restriction::on_updates(db, schema.as_deref(), table).await?).await
    })
}

fn typed_key<A: Aggregate>(key: ValueTuple) -> KeyOf<A> {
    KeyOf::<A>::from_value_tuple(key)
}

fn typed_page<A: Aggregate>(page: Page<ValueTuple>) -> Page<KeyOf<A>> {
    let Page { previous_key, last_key, accepted, rejections } = page;
    let rejections =
        rejections.into_iter().map(|Rejection { key, error }| Rejection { key: typed_key::<A>(key), error });
    Page {
        previous_key: previous_key.map(typed_key::<A>),
        last_key: typed_key::<A>(last_key),
        accepted,
        rejections: rejections.collect(),
    }
}
