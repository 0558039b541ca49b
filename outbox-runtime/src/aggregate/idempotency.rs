//! Deduplicates retried requests by storing their responses under an idempotency key.

use std::mem::discriminant;

use sea_orm::{DatabaseConnection, DbErr};
use serde::{Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use super::transact::{FromTxError, TxPolicy, transact_with};
use crate::{
    db::{StoreError, Tx, drop_uncalled, may_be_missing_table, wrap_in_db_err},
    event::TENANT_HEADER,
    store::outbox::idempotency,
    telemetry::propagation,
};

/// The maximum length of an idempotency key, in characters.
pub const MAX_IDEMPOTENCY_KEY: usize = 255;
/// The maximum size of a response stored by [`transact_once`], in bytes of JSON (1 MiB).
pub const MAX_STORED_RESPONSE: usize = 1 << 20;
/// Separates a tenant from its key in the table. No key can contain it, so each stored key has only one reading.
const TENANT_SEPARATOR: char = '\u{1f}';

/// An idempotency key and request fingerprint for [`transact_once`].
///
/// All keys in a database share one namespace. Prefix a client-supplied key with the client's identity, or one client
/// could receive another's response. Inside [`with_tenant`](crate::aggregate::with_tenant), each tenant has its own
/// namespace. The tenant and a separator then count towards the length limit.
///
/// ```
/// use outbox_runtime::aggregate::IdempotencyKey;
///
/// let customer = 17;
/// let header = "8e03978e-40d5-43e8-bc93-6894a57f9324";
/// let body = br#"{"item":"tea"}"#;
/// let request = IdempotencyKey::new(format!("{customer}/{header}"), body);
/// assert_ne!(request, IdempotencyKey::new(format!("{customer}/{header}"), "something else"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    key: String,
    fingerprint: String,
}

impl IdempotencyKey {
    /// Creates a key for `request`.
    ///
    /// `key` must have 1 to [`MAX_IDEMPOTENCY_KEY`] characters and is compared byte by byte. `request` is the content
    /// that must match on a retry: usually the body, plus the method and path if routes share keys. Only its SHA-256
    /// hash is stored. The content is not normalized, so reordering JSON fields makes it a different request.
    pub fn new(key: impl Into<String>, request: impl AsRef<[u8]>) -> Self {
        Self { key: key.into(), fingerprint: hex::encode(Sha256::digest(request.as_ref())) }
    }

    /// Returns the key together with the current tenant, in a form that every supported database can store.
    fn stored_key(&self) -> Result<String, IdempotencyError> {
        let key = &self.key;
        let stored = match propagation::headers().headers().get(TENANT_HEADER) {
            Some(tenant) => format!("{tenant}{TENANT_SEPARATOR}{key}"),
            None => key.clone(),
        };
        let characters = if key.is_empty() { 0 } else { stored.chars().count() };
        if (1..=MAX_IDEMPOTENCY_KEY).contains(&characters) && !stored.contains('\0') && !key.contains(TENANT_SEPARATOR)
        {
            Ok(stored)
        } else {
            Err(IdempotencyError::Key { characters })
        }
    }
}

/// Runs `work` like [`transact`](crate::transact), but commits it at most once per idempotency key.
///
/// The response is stored in the same transaction. A retried request receives the stored response without running
/// `work`. Use this to implement the `Idempotency-Key` HTTP header.
///
/// - A concurrent request with the same key holds a pooled connection while it waits for the first. It then returns the
///   stored response, or runs `work` if the first request failed.
/// - Reusing a key for a different request fails with [`IdempotencyError::Reused`].
/// - After an erasure, responses that are a day old are cleared. A retry then fails with [`IdempotencyError::Erased`].
/// - Retrying is safe after a crash or a `COMMIT` with an unknown outcome.
/// - An `Err` from `work` rolls back and is not stored, so a retry runs `work` again. To store a rejection, return it
///   as the response, for example `Ok(Err(rejection))`.
///
/// If `work` changes `search_path` or the current database, it must restore it. Otherwise the response cannot be
/// stored, and the call fails and rolls back.
///
/// PostgreSQL ends the transaction if it is idle for one minute, so that an unresponsive host cannot block retries.
///
/// Every caller, including the first, receives the response deserialized from its stored JSON, which is limited to
/// [`MAX_STORED_RESPONSE`] bytes. [`migrate`](crate::migrate) creates the table. Keys are kept
/// until you call [`admin::delete_expired_idempotency_keys`](crate::admin::delete_expired_idempotency_keys).
///
/// An erasure concerns the responses of every tenant, including those of the next five minutes, which may have read the
/// data before it committed. Empty responses are kept: `()`, `Ok(())`, `None`, a `bool`, and an empty string or
/// collection. The hash of the request is cleared even then, unless the request was empty, so a different request with
/// that key counts as a retry. `outbox timers run` always clears responses after 24 hours.
///
/// # Cancel safety
///
/// Dropping this future rolls the transaction back, unless the commit has started. In both cases it is safe to retry
/// with the same key.
///
/// # Errors
///
/// Fails like [`transact`](crate::transact), or with an [`IdempotencyError`]. `E` must convert from that error, as
/// [`anyhow::Error`] does. Give an error enum of your own a variant for it.
///
/// # Examples
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::{
///     aggregate::IdempotencyKey,
///     transact_once,
/// };
///
/// async fn place(db: &sea_orm::DatabaseConnection, key: &str, body: &str) -> anyhow::Result<i64> {
///     let cents: i64 = body.parse()?;
///     transact_once(db, IdempotencyKey::new(key, body), async move |tx| {
///         Ok(Order::place(cents).save(tx).await?.id)
///     })
///     .await
/// }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// # use sea_orm::ConnectionTrait as _;
/// # let db = sea_orm::Database::connect("sqlite::memory:").await?;
/// # outbox_runtime::migrate(&db).await?;
/// # db.execute(&sea_orm::Schema::new(db.get_database_backend()).create_table_from_entity(order::Entity)).await?;
/// let id = place(&db, "8e03978e", "4200").await?;
/// assert_eq!(place(&db, "8e03978e", "4200").await?, id); // the same order
/// assert!(place(&db, "8e03978e", "9900").await.is_err());
/// # Ok(()) }
/// ```
#[doc(alias = "idempotent request")]
pub fn transact_once<T, E, F>(
    db: &DatabaseConnection,
    request: IdempotencyKey,
    work: F,
) -> impl Future<Output = Result<T, E>>
where
    T: Serialize + DeserializeOwned,
    E: FromTxError + From<IdempotencyError>,
    F: for<'t> AsyncFnOnce(&'t Tx) -> Result<T, E> + Clone + Send,
{
    transact_once_with(db, request, TxPolicy::default(), work)
}

/// Runs `work` like [`transact_once`], with the isolation level and retries of `policy`.
///
/// # Errors
///
/// Fails like [`transact_once`], and has the same behaviour on cancellation.
pub async fn transact_once_with<T, E, F>(
    db: &DatabaseConnection,
    request: IdempotencyKey,
    policy: TxPolicy,
    work: F,
) -> Result<T, E>
where
    T: Serialize + DeserializeOwned,
    E: FromTxError + From<IdempotencyError>,
    F: for<'t> AsyncFnOnce(&'t Tx) -> Result<T, E> + Clone + Send,
{
    let stored_key = request.stored_key()?;
    let attempt = async move |tx: &Tx| -> Result<T, E> {
        let IdempotencyKey { key, fingerprint } = request;
        if let Some(stored) =
            idempotency::claim(tx, &stored_key, &fingerprint).await.map_err(IdempotencyError::Store)?
        {
            drop_uncalled(work);
            if stored.is_for_other_request(&fingerprint) {
                return Err(IdempotencyError::Reused { key }.into());
            }
            if stored.response == idempotency::CLEARED {
                return Err(IdempotencyError::Erased { key }.into());
            }
            let response = serde_json::from_str(&stored.response);
            return response.map_err(|source| IdempotencyError::Changed { key, source }.into());
        }
        let response = encode_response(&work(tx).await?).map_err(IdempotencyError::Response)?;
        if response.len() > MAX_STORED_RESPONSE {
            return Err(IdempotencyError::TooLarge { bytes: response.len() }.into());
        }
        // In an aborted transaction, the next statement would fail with a less helpful error.
        tx.check_committable().await.map_err(E::from_tx_error)?;
        // MySQL does not undo `USE`, so the next request could otherwise claim its key in another database.
        let failed = tx.discard_on_interrupt();
        idempotency::store_response(tx, &stored_key, &response).await.map_err(IdempotencyError::Store)?;
        failed.disarm();
        Ok(serde_json::from_str(&response).map_err(IdempotencyError::Response)?)
    };
    transact_with(db, policy, attempt).await
}

/// Serializes `response`. Refuses `Some(())`, which is written as `null` and would reach the caller as `None`.
fn encode_response<T: Serialize + DeserializeOwned>(response: &T) -> serde_json::Result<String> {
    let json = serde_json::to_string(response)?;
    if json == "null" && discriminant(response) != discriminant(&serde_json::from_str::<T>(&json)?) {
        return Err(serde::ser::Error::custom("JSON cannot tell this value from `None`; return a `bool` or an enum"));
    }
    Ok(json)
}

/// A reason for [`transact_once`] to fail. The call committed nothing.
///
/// ```
/// use outbox_runtime::aggregate::IdempotencyError;
///
/// fn http_status(error: &IdempotencyError) -> u16 {
///     match error {
///         IdempotencyError::Key { .. } => 400,
///         IdempotencyError::Erased { .. } => 410,
///         IdempotencyError::Reused { .. } => 422,
///         IdempotencyError::Store(_) => 503, // The client should retry.
///         // Retrying cannot help. After `Changed`, the original request has committed.
///         _ => 500,
///     }
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdempotencyError {
    /// The key was already used for a request with a different fingerprint.
    #[error("idempotency key `{key}` was already used for a different request; use a new key")]
    #[non_exhaustive]
    Reused {
        /// The idempotency key.
        key: String,
    },
    /// The original request has committed, but its response was
    /// [cleared](crate::retention::CleanupConfig::erased_response_retention) because it preceded an erasure.
    #[error("the request with idempotency key `{key}` has already committed, and its response has been erased")]
    #[non_exhaustive]
    Erased {
        /// The idempotency key.
        key: String,
    },
    /// The key is empty, too long, or contains U+0000 or U+001F.
    #[error(
        "invalid idempotency key of length {characters}: expected 1 to {MAX_IDEMPOTENCY_KEY} characters other than \
         U+0000 and U+001F"
    )]
    #[non_exhaustive]
    Key {
        /// The length of the key, including any tenant.
        characters: usize,
    },
    /// The response exceeds [`MAX_STORED_RESPONSE`].
    #[error(
        "cannot store the response: {bytes} bytes of JSON exceed the limit of {MAX_STORED_RESPONSE}; return a smaller \
         value, such as an ID"
    )]
    #[non_exhaustive]
    TooLarge {
        /// The size of the serialized response.
        bytes: usize,
    },
    /// The response could not be serialized to JSON and deserialized again. Fix the response's serde implementation.
    #[error("failed to round-trip the response through JSON")]
    Response(#[source] serde_json::Error),
    /// The stored response could not be deserialized, usually because its type has changed.
    #[error(
        "failed to deserialize the stored response for idempotency key `{key}`; if its type has new fields, mark them \
         `#[serde(default)]`"
    )]
    #[non_exhaustive]
    Changed {
        /// The idempotency key.
        key: String,
        /// The deserialization error.
        #[source]
        source: serde_json::Error,
    },
    /// Claiming the key or storing the response failed.
    #[error("failed to claim the idempotency key or store its response{}", hint(.0))]
    Store(#[source] StoreError),
}

/// Wraps the error, so that [`find_cause`](crate::aggregate::find_cause) finds it.
impl From<IdempotencyError> for DbErr {
    fn from(error: IdempotencyError) -> Self {
        wrap_in_db_err("IdempotencyError", error)
    }
}

fn hint(error: &StoreError) -> &'static str {
    if error.database_error().is_some_and(may_be_missing_table) {
        "; if table `outbox_idempotency_keys` is missing, call `outbox_runtime::migrate` at startup, or on PostgreSQL \
         add its schema to the connection's `search_path`"
    } else {
        ""
    }
}
