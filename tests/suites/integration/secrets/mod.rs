//! Secret fields, which only consumers receive and which then disappear from every table.

mod clearing;
mod late_delivery;
mod privileges;
mod readers;
mod refusals;
mod running;

use std::sync::{Arc, Mutex};

use outbox_runtime::{consumer::permanent, prelude::*};
use outbox_test_support::TestDb;
use uuid::Uuid;

const TOKEN: &str = "t0ken-of-the-invitation";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.created", version = 1, secret(url))]
pub struct Invited {
    pub guest: String,
    pub url: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.accepted", version = 1)]
pub struct Accepted {}

#[aggregate(name = "invitation", key = i64, events(Invited, Accepted))]
pub struct Invitation;

fn url(id: i64) -> String {
    format!("https://shop.example/join/{TOKEN}/{id}")
}

fn invited(id: i64) -> Invited {
    Invited { guest: "Ada".into(), url: url(id) }
}

/// Saves an event with a secret, and returns its ID.
async fn invite(db: &TestDb, id: i64) -> Uuid {
    transact(&db.conn, async |tx| anyhow::Ok(Invitation::append(tx, id, invited(id)).await?)).await.unwrap();
    let is_own = |event: &outbox_test_support::log::Logged| event.aggregate_id == id.to_string();
    db.log().await.into_iter().rfind(is_own).unwrap().event_id.parse().unwrap()
}

/// Returns the tables that contain a token, in any column.
async fn copies(db: &TestDb) -> Vec<String> {
    let columns = db.by_kind(
        "SELECT t.name || '.' || c.name FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table'",
        "SELECT c.table_name || '.' || column_name FROM information_schema.columns c JOIN pg_tables t
         ON t.tablename = c.table_name AND t.schemaname = c.table_schema WHERE c.table_schema = current_schema()",
        "SELECT CAST(concat(table_name, '.', column_name) AS char) FROM information_schema.columns
         WHERE table_schema = DATABASE() AND table_name <> 'outbox_status'",
    );
    let mut conditions = std::collections::BTreeMap::<String, Vec<String>>::new();
    let (quote, text) = (db.by_kind("\"", "\"", "`"), db.by_kind("text", "text", "binary"));
    for name in db.texts(columns).await {
        let (table, column) = name.split_once('.').unwrap();
        let condition = format!("CAST({quote}{column}{quote} AS {text}) LIKE '%{TOKEN}%'");
        conditions.entry(table.to_owned()).or_default().push(condition);
    }
    let mut tables = Vec::new();
    for (table, any) in conditions {
        if db.count(&format!("SELECT count(*) FROM {table} WHERE {}", any.join(" OR "))).await > 0 {
            tables.push(table);
        }
    }
    tables
}

const NOWHERE: [&str; 0] = [];
const ONLY_IN_LOG: [&str; 1] = ["outbox_events"];

#[derive(Clone, Copy, Debug, Default)]
enum Server {
    #[default]
    Up,
    Down,
    Refusing,
    /// Refuses too, but quotes the whole link.
    Echoing,
}

/// A mail server whose replies and errors quote the token.
#[derive(Clone, Debug, Default)]
struct Mail(Arc<Mutex<(Server, Vec<String>)>>);

impl Mail {
    fn set(&self, server: Server) {
        self.0.lock().unwrap().0 = server;
    }

    fn sent(&self) -> Vec<String> {
        self.0.lock().unwrap().1.clone()
    }

    fn send(&self, url: &str) -> anyhow::Result<String> {
        let (server, sent) = &mut *self.0.lock().unwrap();
        match server {
            Server::Up => sent.push(url.to_owned()),
            Server::Down => anyhow::bail!("cannot send {TOKEN} now"),
            Server::Refusing => return Err(permanent(anyhow::anyhow!("will never send {TOKEN}"))),
            Server::Echoing => return Err(permanent(anyhow::anyhow!("will never send {url}"))),
        }
        Ok(format!("queued {url}"))
    }

    fn consumer(&self, db: &TestDb, name: &str) -> ConsumerBuilder {
        let mail = self.clone();
        consumer(db, name).skip_effects_for_erased_events().effects(
            move |event: Invited, _: Delivery, effects: Effects| async move {
                effects.at_least_once("send", async move || Ok(mail.send(&event.url)?)).await?;
                Ok(())
            },
        )
    }
}

fn consumer(db: &TestDb, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), name).start_from(StartFrom::Beginning).stores_no_personal_data()
}

/// Each link that a handler has received, and whether its secret was cleared.
#[derive(Clone, Debug, Default)]
struct Seen(Arc<Mutex<Vec<(String, bool)>>>);

impl Seen {
    fn add(&self, url: &str, delivery: &Delivery) {
        assert_eq!(delivery.envelope().payload["url"], url);
        self.0.lock().unwrap().push((url.to_owned(), delivery.is_secret_cleared()));
    }

    fn take(&self) -> Vec<(String, bool)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    fn consumer(&self, db: &TestDb, name: &str) -> ConsumerBuilder {
        let seen = self.clone();
        consumer(db, name).on(async move |event: Invited, delivery: Delivery, _: &Tx| {
            seen.add(&event.url, &delivery);
            Ok(())
        })
    }
}
