//! An in-memory outbox for SeaORM's `MockDatabase`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use sea_orm::{
    DatabaseConnection, DatabaseConnectionType, DbBackend, DbErr, ExecResult, MockDatabase, MockDatabaseConnection,
    MockDatabaseTrait, MockExecResult, QueryResult, Statement, Transaction, Value, sea_query::sea_value_to_json_value,
};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use crate::{
    db::PROBE,
    event::{Envelope, EventContext, Headers, sequence_id, with_tenant_prefix},
};

/// Records the events that are saved or appended on a SeaORM [`MockDatabase`].
///
/// The mock needs results only for the statements on your own tables. Loading, saving, deleting, appending and
/// [`transact`](crate::transact) are supported. Relays, consumers and [`transact_once`](crate::transact_once) require a
/// real database. Timers are accepted, but are not recorded and never fire.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::testing::MockOutbox;
/// use sea_orm::{DbBackend, DbErr, MockDatabase};
///
/// async fn placing_an_order_stores_an_event() -> Result<(), DbErr> {
///     let row = order::Model { id: 7, total_cents: 4_200 };
///     let (db, outbox) = MockOutbox::connect(MockDatabase::new(DbBackend::Postgres).append_query_results([[row]]));
///     Order::place(4_200).save(&db).await?;
///     assert_eq!(outbox.events()[0].event_type, "order.placed");
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[derive(Clone, Debug)]
pub struct MockOutbox {
    committed: Arc<Mutex<Vec<Envelope>>>,
}

impl MockOutbox {
    /// Creates a connection to `mock` with an empty outbox. Use it in place of `MockDatabase::into_connection`.
    pub fn connect(mock: MockDatabase) -> (DatabaseConnection, Self) {
        let outbox = Self { committed: Arc::default() };
        let driver = Driver {
            mock,
            executions: 0,
            queries: 0,
            failed: false,
            events: Vec::new(),
            levels: Vec::new(),
            outbox: outbox.clone(),
        };
        (DatabaseConnectionType::MockDatabaseConnection(Arc::new(MockDatabaseConnection::new(driver))).into(), outbox)
    }

    /// Returns the committed events in the order they were stored. Their time and producer ID are not set.
    pub fn events(&self) -> Vec<Envelope> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Envelope>> {
        self.committed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

type Row = BTreeMap<&'static str, Value>;

/// The positions of the event ID, sequence name, aggregate type, aggregate ID, event type, version, payload and headers
/// among the values that `store::outbox::append` binds for an event.
type Layout = [usize; 8];
const POSTGRES: Layout = [0, 1, 2, 3, 5, 6, 7, 8];
const JSON_LIST: Layout = [0, 9, 1, 2, 4, 5, 6, 7];

/// Parts of the statements with which `AtomicSection` begins and ends a save.
const SECTION_STATEMENTS: [&str; 5] =
    ["SAVEPOINT outbox_", "@outbox_", "outbox_unfinished_save", "partially saved", "DO 0"];

/// Answers the library's statements, and passes all others to the application's mock.
#[derive(Debug)]
struct Driver {
    mock: MockDatabase,
    executions: usize,
    queries: usize,
    /// The mock has returned an error in the current transaction or savepoint.
    failed: bool,
    /// The committed events, followed by those of the open transaction.
    events: Vec<Envelope>,
    /// The number of events at the start of each open transaction or savepoint.
    levels: Vec<usize>,
    outbox: MockOutbox,
}

impl Driver {
    /// Returns the last sequence number of an aggregate.
    fn last_sequence(&self, name: &str, id: &str) -> i64 {
        let mut contexts = self.events.iter().map(|event| &event.context);
        let last = contexts.rfind(|context| (context.ordering_key().name, context.ordering_key().id) == (name, id));
        last.map_or(0, |context| context.aggregate_sequence)
    }

    /// Records an event and returns the row that PostgreSQL would return for it.
    fn record(&mut self, values: &[Json], layout: Layout) -> Result<Row, DbErr> {
        let [event_id, name, aggregate_type, id, event_type, version, payload, headers] =
            layout.map(|position| values.get(position));
        let name: String = read(name)?;
        let aggregate_type: String = read(aggregate_type)?;
        let id: String = read(id)?;
        let headers: Headers = read_json(headers)?;
        let prefixed = with_tenant_prefix(&id, &headers).into_owned();
        let sequence_id = sequence_id(&name, &prefixed);
        let context = EventContext {
            event_id: read(event_id)?,
            aggregate_sequence: self.last_sequence(&name, sequence_id) + 1,
            sequence_id: (sequence_id != id).then(|| sequence_id.to_owned()),
            sequence_name: (name != aggregate_type).then_some(name),
            aggregate_type,
            aggregate_id: id,
            headers,
            ..EventContext::default()
        };
        let row = Row::from([
            ("event_id", context.event_id.into()),
            ("aggregate_sequence", context.aggregate_sequence.into()),
            ("last_sequence", context.aggregate_sequence.into()),
        ]);
        let event = Envelope::new(read::<String>(event_type)?, read(version)?, read_json(payload)?);
        self.events.push(Envelope { context, ..event });
        Ok(row)
    }

    /// Runs a statement of the library that returns no rows.
    fn execute_own(&mut self, statement: &Statement) -> Result<MockExecResult, DbErr> {
        let values = bound_values(statement);
        let mut result = MockExecResult::default();
        if statement.sql.contains("LAST_INSERT_ID") {
            let last = self.last_sequence(&read::<String>(values.first())?, &read::<String>(values.get(1))?);
            result.last_insert_id = last.cast_unsigned() + read::<u64>(values.get(2))?;
        } else if statement.sql.starts_with("INSERT INTO outbox_pending") {
            result.rows_affected = read_json::<Vec<Json>>(values.first())?.len() as u64;
        } else if statement.sql.starts_with("INSERT INTO outbox_events") {
            for event in read_json::<Vec<Vec<Json>>>(values.first())? {
                self.record(&event, JSON_LIST)?;
            }
        }
        Ok(result)
    }

    fn query_own(&mut self, statement: &Statement) -> Result<Vec<Row>, DbErr> {
        let values = bound_values(statement);
        // Only an append needs rows. Timers also query the sequences, to find those that exist.
        if !statement.sql.contains("outbox_sequences") || statement.sql.starts_with("SELECT j.number") {
            return Ok(Vec::new());
        }
        if statement.db_backend == DbBackend::Postgres {
            let Some(Json::Array(ids)) = values.first() else {
                return Ok(vec![self.record(&values, POSTGRES)?]);
            };
            // A value that is not a list applies to every event.
            let event =
                |nth: usize| values.iter().map(|value| value.get(nth).unwrap_or(value).clone()).collect::<Vec<_>>();
            return (0..ids.len()).map(|nth| self.record(&event(nth), POSTGRES)).collect();
        }
        let mut advanced = BTreeMap::<(String, String), i64>::new();
        for key in read_json::<Vec<(String, String)>>(values.first())? {
            *advanced.entry(key).or_insert_with_key(|(name, id)| self.last_sequence(name, id)) += 1;
        }
        // These columns are read by position, and a mock row sorts them by name.
        let rows = advanced.into_iter();
        Ok(rows
            .map(|((name, id), last)| Row::from([("0", name.into()), ("1", id.into()), ("2", last.into())]))
            .collect())
    }
}

impl MockDatabaseTrait for Driver {
    fn execute(&mut self, _: usize, statement: Statement) -> Result<ExecResult, DbErr> {
        // `Liveness` expects these to fail while the transaction is open, and the probe once it is aborted.
        let sql = statement.sql.as_str();
        if matches!(sql, "PRAGMA temp.synchronous = OFF" | "SET TRANSACTION READ WRITE")
            || (sql == PROBE && self.failed)
        {
            return Err(DbErr::Custom("a statement failed in the current transaction".into()));
        }
        if sql == PROBE || uses_outbox(sql) || SECTION_STATEMENTS.iter().any(|part| sql.contains(part)) {
            let result = self.execute_own(&statement)?;
            return MockDatabase::new(statement.db_backend).append_exec_results([result]).execute(0, statement);
        }
        let result = self.mock.execute(self.executions, statement);
        self.executions += 1;
        self.failed |= result.is_err() && !self.levels.is_empty();
        result
    }

    fn query(&mut self, _: usize, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        if uses_outbox(&statement.sql) {
            let rows = self.query_own(&statement)?;
            return MockDatabase::new(statement.db_backend).append_query_results([rows]).query(0, statement);
        }
        let result = self.mock.query(self.queries, statement);
        self.queries += 1;
        self.failed |= result.is_err() && !self.levels.is_empty();
        result
    }

    fn begin(&mut self) {
        self.levels.push(self.events.len());
        self.mock.begin();
    }

    fn commit(&mut self) {
        self.levels.pop();
        if self.levels.is_empty() {
            self.failed = false;
            self.outbox.lock().clone_from(&self.events);
        }
        self.mock.commit();
    }

    fn rollback(&mut self) {
        if let Some(length) = self.levels.pop() {
            self.events.truncate(length);
        }
        self.failed = false;
        self.mock.rollback();
    }

    fn drain_transaction_log(&mut self) -> Vec<Transaction> {
        self.mock.drain_transaction_log()
    }

    fn get_database_backend(&self) -> DbBackend {
        self.mock.get_database_backend()
    }

    fn ping(&self) -> Result<(), DbErr> {
        self.mock.ping()
    }
}

fn uses_outbox(sql: &str) -> bool {
    [" outbox_events ", " outbox_sequences ", " outbox_pending ", " outbox_timers ", "FROM outbox_meta"]
        .iter()
        .any(|table| sql.contains(table))
}

fn bound_values(statement: &Statement) -> Vec<Json> {
    statement.values.iter().flat_map(|values| &values.0).map(sea_value_to_json_value).collect()
}

fn read<T: DeserializeOwned>(value: Option<&Json>) -> Result<T, DbErr> {
    serde_json::from_value(value.cloned().unwrap_or_default()).map_err(|error| DbErr::Json(error.to_string()))
}

/// Reads a JSON document, which is bound as text except on PostgreSQL.
fn read_json<T: DeserializeOwned>(value: Option<&Json>) -> Result<T, DbErr> {
    match value {
        Some(Json::String(text)) => serde_json::from_str(text).map_err(|error| DbErr::Json(error.to_string())),
        _ => read(value),
    }
}
