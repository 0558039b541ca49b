//! A request that may come more than once, and why it was not answered.

use sha2::{Digest as _, Sha256};

use crate::db::{StoreError, TxError, may_be_missing_table};

/// The longest idempotency key, in characters.
pub const MAX_IDEMPOTENCY_KEY: usize = 255;
/// The largest answer to a request with a key, in bytes of JSON: 1 MiB.
pub const MAX_STORED_RESPONSE: usize = 1 << 20;

/// Which request this is, for [`transact_once`](crate::transact_once): its idempotency key, and a fingerprint by which
/// another request under the same key is found out.
///
/// All keys of a database are one set. Clients choose theirs, so put into the key what tells one client from another, or
/// one may be given the answer to the other.
///
/// ```
/// use outbox_runtime::IdempotencyKey;
///
/// let (customer, header, body) = (17, "8e03978e-40d5-43e8-bc93-6894a57f9324", br#"{"item":"tea"}"#);
/// let request = IdempotencyKey::new(format!("{customer}/{header}"), body);
/// assert_ne!(request, IdempotencyKey::new(format!("{customer}/{header}"), "something else"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    pub(super) key: String,
    pub(super) fingerprint: String,
}

impl IdempotencyKey {
    /// `key` as the client sent it, with what tells clients apart: 1 to [`MAX_IDEMPOTENCY_KEY`] characters, compared byte by
    /// byte. `request` is what must be the same at a repeat, as text or bytes: the body, with method and path if keys are
    /// not made for each route. Of it the SHA-256 is kept, in hexadecimal digits, and nothing else.
    ///
    /// Bytes are compared, not meaning: a client that writes the same JSON in another order sends another request.
    pub fn new(key: impl Into<String>, request: impl AsRef<[u8]>) -> Self {
        Self { key: key.into(), fingerprint: format!("{:x}", Sha256::digest(request.as_ref())) }
    }

    /// What one of the databases would not take.
    pub(super) fn check(&self) -> Result<(), IdempotencyError> {
        let characters = self.key.chars().count();
        if (1..=MAX_IDEMPOTENCY_KEY).contains(&characters) && !self.key.contains('\0') {
            Ok(())
        } else {
            Err(IdempotencyError::Key { characters })
        }
    }
}

/// Why a request with a key was not answered.
///
/// Nothing was committed, except after [`TxError::Commit`], whose outcome is unknown: repeat the request, and it is done once
/// in either case.
///
/// ```
/// use outbox_runtime::IdempotencyError;
///
/// /// For HTTP.
/// fn status(error: &IdempotencyError) -> u16 {
///     match error {
///         IdempotencyError::Key { .. } => 400,
///         IdempotencyError::Reused { .. } => 422,
///         // A repeat would fare the same; after `Changed` the work is done.
///         IdempotencyError::TooLarge { .. } | IdempotencyError::Answer { .. } | IdempotencyError::Changed { .. } => 500,
///         _ => 503, // to be repeated
///     }
/// }
/// # assert_eq!(status(&IdempotencyError::Key { characters: 0 }), 400);
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdempotencyError {
    /// The key was given to another request, which was answered.
    #[error("the idempotency key `{key}` belongs to another request: send this one with a key of its own")]
    Reused {
        /// The key.
        key: String,
    },
    /// The key is empty, too long, or contains U+0000.
    #[error(
        "an idempotency key has 1 to {MAX_IDEMPOTENCY_KEY} characters, none of them U+0000; this one has {characters}"
    )]
    Key {
        /// How many it has.
        characters: usize,
    },
    /// The closure's answer is too large to be stored. Nothing was committed.
    #[error(
        "the answer has {bytes} bytes as JSON, and {MAX_STORED_RESPONSE} can be stored: answer with an id, and read the rest by it"
    )]
    TooLarge {
        /// How many it has.
        bytes: usize,
    },
    /// The closure's answer does not survive JSON, so that a repeat could not be given it. Nothing was committed.
    #[error("the answer cannot be written as JSON and read back")]
    Answer(#[source] serde_json::Error),
    /// The answer that was stored cannot be read as the type that is asked for now: it is of an earlier version.
    #[error(
        "the answer stored for the key `{key}` is not of this type any more: give new fields a `#[serde(default)]`"
    )]
    Changed {
        /// The key.
        key: String,
        /// What was met.
        #[source]
        source: serde_json::Error,
    },
    /// The transaction could not be opened or committed, or must not be.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// The key could not be looked up, or the answer not stored.
    #[error("the database refused to look up a request or to store its answer{}", hint(.0))]
    Store(#[source] StoreError),
}

fn hint(error: &StoreError) -> &'static str {
    if error.database_error().is_some_and(may_be_missing_table) {
        "; if the table `outbox_idempotency_keys` is missing: run the migrations of this version"
    } else {
        ""
    }
}
