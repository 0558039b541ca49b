//! A transaction that takes place once, however often it is asked for.

use sea_orm::DatabaseConnection;
use serde::{Serialize, de::DeserializeOwned};

use super::{IdempotencyError, IdempotencyKey, MAX_STORED_RESPONSE, TxPolicy, transact};
use crate::{
    db::{Tx, TxError},
    store::outbox::idempotency,
};

/// Runs `work` as [`transact`] does, and stores its answer under the request's key in the same transaction. A repeat of the
/// request gets that answer, and `work` does not run.
///
/// This is what stands behind the header `Idempotency-Key`: a client that got no answer sends the request again, with the
/// same key.
///
/// - One that comes while another with its key is in work waits for that, with a connection of the pool, and gets its answer.
///   If that fails, this one does the work.
/// - The same key with another fingerprint is [`IdempotencyError::Reused`].
/// - After a crash or a COMMIT without an answer the repeat finds out what became of the first.
/// - An `Err` of `work` rolls back and is not stored: a repeat tries again. A refusal that is to stand is an answer: return it
///   inside `Ok`, for example as `Ok(Err(refusal))`.
///
/// On `PostgreSQL` a transaction that asks for nothing for a minute is ended, so that repeats do not wait for a machine that has gone.
/// On MariaDB run this in a task of its own, `tokio::spawn(async move { transact_once(…).await })`: a web server drops the future of
/// a client that hangs up, and the driver does not stand that.
///
/// The answer goes through JSON for the first as for all others, so that they get the same; it has at most
/// [`MAX_STORED_RESPONSE`] bytes. Keys stay until [`admin::delete_expired_idempotency_keys`](crate::admin::delete_expired_idempotency_keys) deletes them.
/// The table is part of [`outbox_migrations`](crate::outbox_migrations).
///
/// # Errors
/// What `work` returned, or a [`IdempotencyError`].
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{BoxError, IdempotencyKey, TxPolicy, transact_once};
///
/// async fn place(db: &sea_orm::DatabaseConnection, key: &str, body: &str) -> Result<i64, BoxError> {
///     let cents: i64 = body.parse()?;
///     transact_once(db, IdempotencyKey::new(key, body), TxPolicy::default(), async move |tx| {
///         Ok(Order::place(cents).save(tx).await?.id)
///     })
///     .await
/// }
/// # struct Migrator;
/// # impl sea_orm_migration::MigratorTrait for Migrator {
/// #     fn migrations() -> Vec<Box<dyn sea_orm_migration::MigrationTrait>> { outbox_runtime::migrations() }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), BoxError> {
/// # use {sea_orm::ConnectionTrait as _, sea_orm_migration::MigratorTrait as _};
/// # let db = sea_orm::Database::connect("sqlite::memory:").await?;
/// # Migrator::up(&db, None).await?;
/// # db.execute(&sea_orm::Schema::new(db.get_database_backend()).create_table_from_entity(order::Entity)).await?;
/// let id = place(&db, "8e03978e", "4200").await?;
/// assert_eq!(place(&db, "8e03978e", "4200").await?, id); // the same order
/// assert!(place(&db, "8e03978e", "9900").await.is_err());
/// # Ok(()) }
/// ```
pub async fn transact_once<T, E, F>(
    db: &DatabaseConnection,
    request: IdempotencyKey,
    policy: TxPolicy,
    work: F,
) -> Result<T, E>
where
    T: Serialize + DeserializeOwned,
    E: From<IdempotencyError>,
    F: for<'t> AsyncFnOnce(&'t Tx) -> Result<T, E> + Clone + Send,
{
    request.check()?;
    let once = async move |tx: &Tx| -> Result<T, Failure<E>> {
        let IdempotencyKey { key, fingerprint } = request;
        if let Some(answered) = idempotency::claim(tx, &key, &fingerprint).await.map_err(IdempotencyError::Store)? {
            if answered.fingerprint != fingerprint {
                return Err(IdempotencyError::Reused { key }.into());
            }
            let answer = serde_json::from_str(&answered.answer);
            return answer.map_err(|source| IdempotencyError::Changed { key, source }.into());
        }
        let answer = serde_json::to_string(&work(tx).await.map_err(Failure)?).map_err(IdempotencyError::Answer)?;
        if answer.len() > MAX_STORED_RESPONSE {
            return Err(IdempotencyError::TooLarge { bytes: answer.len() }.into());
        }
        // Else the next statement would fail with less to say.
        tx.verdict().await.map_err(IdempotencyError::Tx)?;
        idempotency::answer(tx, &key, &answer).await.map_err(IdempotencyError::Store)?;
        Ok(serde_json::from_str(&answer).map_err(IdempotencyError::Answer)?)
    };
    transact(db, policy, once).await.map_err(|Failure(error)| error)
}

/// The closure's error, which knows ours: `transact` asks for one that knows [`TxError`].
struct Failure<E>(E);

impl<E: From<IdempotencyError>> From<IdempotencyError> for Failure<E> {
    fn from(error: IdempotencyError) -> Self {
        Self(error.into())
    }
}

impl<E: From<IdempotencyError>> From<TxError> for Failure<E> {
    fn from(error: TxError) -> Self {
        Self(IdempotencyError::Tx(error).into())
    }
}
