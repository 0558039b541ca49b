//! Which database errors a rerun of the whole transaction may cure. Judged by code, never by text.

use sea_orm::{DbBackend, DbErr, RuntimeErr, SqlxError, sqlx::error::DatabaseError};

/// `PostgreSQL`: serialization failure, deadlock, lock not available.
#[cfg(feature = "postgres")]
const POSTGRES: [&str; 3] = ["40001", "40P01", "55P03"];
/// `MariaDB`: deadlock, lock wait time-out, a row changed since the snapshot. The first and the last end the
/// transaction.
#[cfg(feature = "mysql")]
const MYSQL: [u16; 3] = [1213, 1205, 1020];
/// `MySQL` sends this error, with the generic SQLSTATE `HY000`, before it closes a connection for inactivity.
#[cfg(feature = "mysql")]
const MYSQL_IDLE_DISCONNECT: u16 = 4031;
/// `SQLite` primary result codes: BUSY, LOCKED.
#[cfg(feature = "sqlite")]
const SQLITE: [i32; 2] = [5, 6];

/// The error is a serialization failure, a deadlock, or a busy database.
pub(crate) fn is_transient(backend: DbBackend, error: &DbErr) -> bool {
    match backend {
        #[cfg(feature = "mysql")]
        DbBackend::MySql => mysql_number(error).is_some_and(|number| MYSQL.contains(&number)),
        #[cfg(feature = "postgres")]
        DbBackend::Postgres => code(error).is_some_and(|code| POSTGRES.contains(&&*code)),
        #[cfg(feature = "sqlite")]
        DbBackend::Sqlite => {
            code(error).and_then(|code| code.parse::<i32>().ok()).is_some_and(|code| SQLITE.contains(&(code & 0xff)))
        }
        _ => false,
    }
}

/// The same without those for which the database has waited long enough by itself: a busy `SQLite`, `MariaDB`'s lock wait
/// time-out.
pub(crate) fn is_immediately_retryable(backend: DbBackend, error: &DbErr) -> bool {
    match backend {
        #[cfg(feature = "mysql")]
        DbBackend::MySql => mysql_number(error).is_some_and(|number| [1213, 1020].contains(&number)),
        #[cfg(feature = "postgres")]
        DbBackend::Postgres => is_transient(backend, error),
        _ => {
            let _ = error;
            false
        }
    }
}

/// The append was refused because an event with this id is stored. Not so if its sequence number is taken.
pub(crate) fn is_duplicate_event(backend: DbBackend, error: &DbErr) -> bool {
    let Some(error) = database_error(error) else { return false };
    match backend {
        // There is a number for all unique keys; the message ends with the key's name, in every language.
        #[cfg(feature = "mysql")]
        DbBackend::MySql => {
            mysql_error(error).is_some_and(|error| error.number() == 1062)
                && !error.message().contains("outbox_events_sequence'")
        }
        // The key is called `outbox_events_pkey1` if that of a table which had our name once was not renamed with it.
        #[cfg(feature = "postgres")]
        DbBackend::Postgres => {
            error.code().is_some_and(|code| code == "23505")
                && error.constraint().is_some_and(|key| key.starts_with("outbox_events_pkey"))
        }
        // SQLITE_CONSTRAINT_PRIMARYKEY; the numbers are only UNIQUE, which is another code.
        #[cfg(feature = "sqlite")]
        DbBackend::Sqlite => error.code().is_some_and(|code| code == "1555"),
        _ => false,
    }
}

/// Returns whether `ALTER TABLE` failed because the column or index was already added (1060, 1061) or dropped (1091).
#[cfg(feature = "mysql")]
pub(crate) fn is_already_altered(error: &DbErr) -> bool {
    matches!(mysql_number(error), Some(1060 | 1061 | 1091))
}

#[cfg(feature = "mysql")]
fn mysql_error(error: &dyn DatabaseError) -> Option<&sea_orm::sqlx::mysql::MySqlDatabaseError> {
    error.try_downcast_ref()
}

#[cfg(feature = "mysql")]
fn mysql_number(error: &DbErr) -> Option<u16> {
    Some(mysql_error(database_error(error)?)?.number())
}

/// SQLSTATE, or `SQLite`'s extended result code.
fn code(error: &DbErr) -> Option<String> {
    Some(database_error(error)?.code()?.into_owned())
}

fn database_error(error: &DbErr) -> Option<&dyn DatabaseError> {
    let (DbErr::Exec(RuntimeErr::SqlxError(error))
    | DbErr::Query(RuntimeErr::SqlxError(error))
    | DbErr::Conn(RuntimeErr::SqlxError(error))) = error
    else {
        return None;
    };
    error.as_database_error()
}

/// `MariaDB` has no SQLSTATE of its own for a server that takes no writes, as during a failover, and gives a packet that is too
/// large that of a lost connection. `None`: the SQLSTATE tells.
pub(crate) fn mysql_outage(error: &dyn DatabaseError) -> Option<bool> {
    #[cfg(feature = "mysql")]
    return match error.try_downcast_ref::<sea_orm::sqlx::mysql::MySqlDatabaseError>()?.number() {
        1290 | 1836 | MYSQL_IDLE_DISCONNECT => Some(true),
        1153 => Some(false),
        _ => None,
    };
    #[cfg(not(feature = "mysql"))]
    {
        let _ = error;
        None
    }
}

/// The connection has ended, or was ended by the server.
pub(crate) fn is_connection_lost(error: &DbErr) -> bool {
    #[cfg(feature = "mysql")]
    if mysql_number(error) == Some(MYSQL_IDLE_DISCONNECT) {
        return true;
    }
    let (DbErr::Exec(RuntimeErr::SqlxError(found)) | DbErr::Query(RuntimeErr::SqlxError(found))) = error else {
        return false;
    };
    matches!(&**found, SqlxError::Io(_)) || code(error).is_some_and(|code| code.starts_with("57P0"))
}

/// The database will never take these values: they are too long, are no text to it, or break a rule of the table.
pub(crate) fn is_invalid_data(error: &DbErr) -> bool {
    // MySQL uses the generic SQLSTATE `HY000` for an invalid string (1366) and a violated CHECK constraint (3819).
    #[cfg(feature = "mysql")]
    if matches!(mysql_number(error), Some(1366 | 3819)) {
        return true;
    }
    code(error).is_some_and(|code| match code.parse::<i32>() {
        // `SQLite`'s CONSTRAINT and TOOBIG.
        Ok(result) if code.len() < 5 => [19, 18].contains(&(result & 0xff)),
        _ => ["22", "23", "54"].iter().any(|class| code.starts_with(class)),
    })
}

/// The login may not do what was asked.
pub(crate) fn is_permission_denied(error: &DbErr) -> bool {
    // MariaDB's SQLSTATE for it stands for faults of syntax as well.
    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        return [1142, 1143].contains(&number);
    }
    code(error).is_some_and(|code| code == "42501")
}

/// What to do then, behind another sentence.
pub(crate) const PERMISSION_HINT: &str =
    ": its login lacks a right, and the book's page \"Who may do what in the database\" has those of each role";

/// A table may be missing. SQLite has no code of its own for it: good enough for a hint, and for nothing else.
pub(crate) fn may_be_missing_table(error: &DbErr) -> bool {
    code(error).is_some_and(|code| matches!(&*code, "42P01" | "42S02" | "1"))
}

/// The database was not reached, or hung up. What was tried says nothing about the event.
pub(crate) fn is_outage(error: &DbErr) -> bool {
    match error {
        DbErr::Conn(RuntimeErr::SqlxError(error))
        | DbErr::Exec(RuntimeErr::SqlxError(error))
        | DbErr::Query(RuntimeErr::SqlxError(error)) => match &**error {
            SqlxError::Io(_)
            | SqlxError::Tls(_)
            | SqlxError::Protocol(_)
            | SqlxError::PoolTimedOut
            | SqlxError::PoolClosed
            | SqlxError::WorkerCrashed => true,
            // PostgreSQL's classes: connection exception, insufficient resources, operator intervention; and a server that is a
            // standby, as during a failover.
            SqlxError::Database(error) => {
                mysql_outage(&**error).unwrap_or_else(|| error.code().is_some_and(|code| is_outage_code(&code)))
            }
            _ => false,
        },
        DbErr::ConnectionAcquire(_) | DbErr::Conn(RuntimeErr::Internal(_)) => true,
        _ => false,
    }
}

/// By SQLSTATE.
fn is_outage_code(code: &str) -> bool {
    code.len() == 5 && ["08", "53", "57P", "25006"].iter().any(|class| code.starts_with(class))
}
