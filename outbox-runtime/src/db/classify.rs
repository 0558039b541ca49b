//! Classifies database errors by their codes. Messages are unsuitable because servers localize them.

use sea_orm::{DbBackend, DbErr, RuntimeErr, SqlxError, sqlx::error::DatabaseError};

/// MySQL sends this error, with the generic SQLSTATE `HY000`, before it closes a connection for inactivity.
const MYSQL_IDLE_DISCONNECT: u16 = 4031;

fn sqlx_error(error: &DbErr) -> Option<&SqlxError> {
    match error {
        DbErr::Exec(RuntimeErr::SqlxError(error))
        | DbErr::Query(RuntimeErr::SqlxError(error))
        | DbErr::Conn(RuntimeErr::SqlxError(error)) => Some(error.as_ref()),
        _ => None,
    }
}

/// Returns the error reported by the database, or `None` if the failure occurred in the client.
pub(crate) fn database_error(error: &DbErr) -> Option<&dyn DatabaseError> {
    sqlx_error(error)?.as_database_error()
}

/// Returns the MySQL or MariaDB error number, which is more specific than the SQLSTATE.
#[cfg(feature = "mysql")]
pub(crate) fn mysql_number(error: &DbErr) -> Option<u16> {
    Some(database_error(error)?.try_downcast_ref::<sea_orm::sqlx::mysql::MySqlDatabaseError>()?.number())
}

#[cfg(not(feature = "mysql"))]
pub(crate) fn mysql_number(_: &DbErr) -> Option<u16> {
    None
}

/// Returns the SQLSTATE, or SQLite's extended result code.
fn code(error: &DbErr) -> Option<String> {
    Some(database_error(error)?.code()?.into_owned())
}

/// Returns whether contention caused the error, so that retrying the whole transaction may succeed.
pub(crate) fn is_transient(backend: DbBackend, error: &DbErr) -> bool {
    match backend {
        // Deadlock, lock wait timeout, row changed since the snapshot. Only the timeout leaves the transaction open.
        DbBackend::MySql => matches!(mysql_number(error), Some(1213 | 1205 | 1020)),
        // Serialization failure, deadlock, lock not available.
        DbBackend::Postgres => matches!(code(error).as_deref(), Some("40001" | "40P01" | "55P03")),
        // `SQLITE_BUSY`, `SQLITE_LOCKED`.
        DbBackend::Sqlite => {
            code(error).and_then(|code| code.parse::<i32>().ok()).is_some_and(|code| matches!(code & 0xff, 5 | 6))
        }
        _ => false,
    }
}

/// Returns whether the server has ended the statement at its time limit, which includes waiting for locks.
pub(crate) fn is_statement_timeout(error: &DbErr) -> bool {
    // MySQL's `ER_QUERY_TIMEOUT`, MariaDB's `ER_STATEMENT_TIMEOUT` and PostgreSQL's `query_canceled`.
    matches!(mysql_number(error), Some(3024 | 1969)) || code(error).as_deref() == Some("57014")
}

/// Returns whether the error is transient, excluding SQLite's busy timeout and MySQL's lock wait timeout. Retrying
/// those would multiply the configured wait.
pub(super) fn is_immediately_retryable(backend: DbBackend, error: &DbErr) -> bool {
    backend != DbBackend::Sqlite && mysql_number(error) != Some(1205) && is_transient(backend, error)
}

/// Returns whether an established connection broke or was closed by the server.
pub(crate) fn is_connection_lost(error: &DbErr) -> bool {
    if mysql_number(error) == Some(MYSQL_IDLE_DISCONNECT) {
        return true;
    }
    if matches!(error, DbErr::Conn(_)) {
        return false;
    }
    matches!(sqlx_error(error), Some(SqlxError::Io(_))) || code(error).is_some_and(|code| code.starts_with("57P0"))
}

/// Returns whether an error from a statement that commits proves that nothing was committed.
pub(crate) fn is_rolled_back(error: &DbErr) -> bool {
    #[cfg(feature = "postgres")]
    if let Some(details) = database_error(error)
        && let Some(details) = details.try_downcast_ref::<sea_orm::sqlx::postgres::PgDatabaseError>()
    {
        // A trigger can raise any code. `FATAL` and `PANIC` can follow the commit record, and proxies report a lost
        // connection or an unknown completion as an `ERROR`.
        let is_unknown = details.code().starts_with("08") || details.code() == "40003";
        return details.severity() == sea_orm::sqlx::postgres::PgSeverity::Error && !is_unknown;
    }
    match mysql_number(error) {
        // Galera reports a failed certification as a deadlock.
        Some(number) => number == 1213,
        None => is_invalid_data(error) || is_transient(DbBackend::Sqlite, error),
    }
}

/// Returns whether a value was rejected permanently because it is too large, is malformed or violates a constraint.
pub(crate) fn is_invalid_data(error: &DbErr) -> bool {
    // MySQL uses the generic SQLSTATE `HY000` for an invalid string (1366) and a violated CHECK constraint (3819).
    if matches!(mysql_number(error), Some(1366 | 3819)) {
        return true;
    }
    code(error).is_some_and(|code| match code.parse::<i32>() {
        // `SQLITE_TOOBIG`, `SQLITE_CONSTRAINT`.
        Ok(result) if code.len() < 5 => matches!(result & 0xff, 18 | 19),
        // Data exception, constraint violation, program limit exceeded.
        _ => ["22", "23", "54"].iter().any(|class| code.starts_with(class)),
    })
}

/// Returns whether the error has the usual code of `RAISE EXCEPTION` or `SIGNAL`. SQLite reports a constraint instead.
pub(crate) fn is_raised_by_trigger(error: &DbErr) -> bool {
    matches!(code(error).as_deref(), Some("P0001" | "45000"))
}

/// Returns whether the role lacks a privilege that the statement requires.
pub(crate) fn is_permission_denied(error: &DbErr) -> bool {
    // MySQL uses one SQLSTATE for both missing privileges and syntax errors.
    matches!(mysql_number(error), Some(1142 | 1143)) || code(error).as_deref() == Some("42501")
}

/// Returns whether a PostgreSQL prepared statement already exists or is missing, as behind a pooler that shares server
/// connections without tracking their statements.
pub(super) fn is_prepared_statement_conflict(error: &DbErr) -> bool {
    matches!(code(error).as_deref(), Some("42P05" | "26000"))
}

/// Returns whether pgbouncer refused a connection parameter. Its code is generic, but it does not localize messages.
pub(super) fn is_startup_parameter_refused(error: &DbErr) -> bool {
    database_error(error).is_some_and(|error| error.message().starts_with("unsupported startup parameter"))
}

/// Returns whether a table may be missing. Use this only for hints, because it matches SQLite's generic error code.
pub(crate) fn may_be_missing_table(error: &DbErr) -> bool {
    matches!(code(error).as_deref(), Some("42P01" | "42S02" | "1"))
}

/// Returns whether DDL failed because its change has already been made. PostgreSQL would abort the transaction.
pub(crate) fn is_already_applied(error: &DbErr) -> bool {
    // An added table, column or index exists, or a dropped or renamed one does not. SQLite's code is generic, but it
    // does not localize messages.
    matches!(mysql_number(error), Some(1050 | 1060 | 1061 | 1051 | 1091 | 1176))
        || database_error(error).is_some_and(|details| details.message().starts_with("duplicate column name: "))
}

/// Returns whether the statement has supplied a value for a `GENERATED ALWAYS` column.
pub(crate) fn is_write_to_generated_column(error: &DbErr) -> bool {
    // MySQL and MariaDB have different numbers. SQLite's code is generic, but it does not localize messages.
    matches!(mysql_number(error), Some(3105 | 1906))
        || code(error).as_deref() == Some("428C9")
        || database_error(error).is_some_and(|details| details.message().contains(" generated column \""))
}

/// Returns whether `outbox_meta` may be empty. Use this only for hints, because MySQL does not name the table.
pub(super) fn may_lack_producer_id(error: &DbErr) -> bool {
    // A `NOT NULL` violation. The message contains the column's name in every locale.
    (mysql_number(error) == Some(1048) || matches!(code(error).as_deref(), Some("23502" | "1299")))
        && database_error(error).is_some_and(|details| details.message().contains("producer_id"))
}

/// Returns whether a PostgreSQL or MySQL server, session or transaction is read-only.
pub(crate) fn is_read_only(error: &DbErr) -> bool {
    matches!(mysql_number(error), Some(1290 | 1836 | 1874)) || code(error).as_deref() == Some("25006")
}

/// Returns whether MySQL is at the connection limit of the server or the user, or at one of the user's hourly limits.
pub(super) fn is_at_mysql_limit(error: &DbErr) -> bool {
    // Two of these have the SQLSTATE of a syntax error, and the first can precede the handshake and have none.
    matches!(mysql_number(error), Some(1040 | 1203 | 1226))
}

/// Returns whether the database is unreachable, out of resources or read-only, so the statement is not at fault.
pub(crate) fn is_outage(error: &DbErr) -> bool {
    match sqlx_error(error) {
        Some(
            SqlxError::Io(_)
            | SqlxError::Tls(_)
            | SqlxError::Protocol(_)
            | SqlxError::PoolTimedOut
            | SqlxError::PoolClosed
            | SqlxError::WorkerCrashed,
        ) => true,
        Some(_) if is_read_only(error) || is_at_mysql_limit(error) => true,
        Some(_) => match mysql_number(error) {
            // A full disk or table has no specific SQLSTATE.
            Some(1021 | 1114 | MYSQL_IDLE_DISCONNECT) => true,
            // An oversized packet has the SQLSTATE of a lost connection.
            Some(1153) => false,
            _ => code(error).is_some_and(|code| is_outage_code(&code)),
        },
        None => matches!(error, DbErr::ConnectionAcquire(_) | DbErr::Conn(RuntimeErr::Internal(_))),
    }
}

fn is_outage_code(code: &str) -> bool {
    match code.parse::<i32>() {
        // `SQLITE_READONLY`, `SQLITE_FULL`.
        Ok(result) if code.len() < 5 => matches!(result & 0xff, 8 | 13),
        // Connection exception, insufficient resources, operator intervention.
        _ => ["08", "53", "57P"].iter().any(|class| code.starts_with(class)),
    }
}
