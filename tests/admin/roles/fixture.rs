//! The page's roles in a database of the test's own, and programs that log in with them.
//!
//! Roles belong to the whole server, so they bear the name of the database. They go when the test ends; what a killed run has left
//! keeps nobody from making them anew.

use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use sea_orm::{ConnectOptions, Database, DatabaseConnection, Statement};

use super::grants;
use crate::{
    consumer::fixture::make_ledger,
    fixtures,
    support::{Kind, TestDb},
};

/// Tables of the user's own, on which each login has every right.
const BUSINESS: [&str; 3] = ["orders", "accounts", "ledger"];

const PASSWORD: &str = "secret";

#[derive(Debug)]
pub struct Stage {
    pub db: TestDb,
    /// The database's name, abbreviated because `MySQL` limits role names to 32 characters.
    name: String,
}

/// A program with the rights of some roles.
#[derive(Clone, Debug)]
pub struct Login {
    pub db: DatabaseConnection,
    asked: Arc<Mutex<BTreeMap<String, Statement>>>,
}

impl Login {
    /// Counts what another program has asked as its own.
    pub fn hear(&self, other: &Self) {
        self.asked.lock().unwrap().extend(std::mem::take(&mut *other.asked.lock().unwrap()));
    }

    /// What it has asked the database so far, each text once.
    pub fn asked(&self) -> Vec<Statement> {
        self.asked.lock().unwrap().values().cloned().collect()
    }
}

/// Runs a test on both databases, side by side.
pub async fn on_both<T>(with_optional: bool, test: impl AsyncFn(&Stage) -> T) -> [T; 2] {
    let on = |kind| Box::pin(on_stage(kind, with_optional, &test));
    // Both to their ends, before one says that it has failed.
    let (postgres, mariadb) = tokio::join!(on(Kind::Postgres), on(Kind::MariaDb));
    [postgres, mariadb].map(|outcome| outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Takes the roles away whatever becomes of the test.
async fn on_stage<T>(kind: Kind, with_optional: bool, test: impl AsyncFnOnce(&Stage) -> T) -> std::thread::Result<T> {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    make_ledger(&db.conn).await;
    let name = db.url.rsplit('/').next().unwrap().replace("outbox_test_", "ot");
    let stage = Stage { db, name };
    stage.drop_roles().await;
    let statements = grants::statements(grants::PRIVILEGES, with_optional);
    // All of it, and the rights once more, as after an upgrade.
    let again = statements.iter().filter(|statement| statement.starts_with("GRANT "));
    for statement in statements.iter().chain(again) {
        stage.db.run(&stage.named(statement)).await;
    }
    let outcome = AssertUnwindSafe(test(&stage)).catch_unwind().await;
    stage.drop_roles().await;
    outcome
}

impl Stage {
    /// With the names that roles have here.
    pub fn named(&self, sql: &str) -> String {
        let name = |word: &str| {
            let bare = word.trim_end_matches(',');
            let roles = ["outbox_writer", "outbox_relay", "outbox_consumer", "outbox_operator", "shop", "shop_rights"];
            if roles.contains(&bare) { format!("{}_{word}", self.name) } else { word.to_owned() }
        };
        sql.split(' ').map(name).collect::<Vec<_>>().join(" ")
    }

    /// Logs in with the rights of these roles and no others, but for the tables of the user's own.
    pub async fn login(&self, roles: &[&str]) -> Login {
        let initials: String = roles.iter().map(|role| &role["outbox_".len()..][..1]).collect();
        let login = format!("{}_as_{initials}", self.name);
        if self.db.kind == Kind::Postgres {
            self.db.run(&format!("CREATE ROLE {login} LOGIN PASSWORD '{PASSWORD}'")).await;
        } else {
            self.db.run(&format!("CREATE USER {login} IDENTIFIED BY '{PASSWORD}'")).await;
            self.db.run(&format!("CREATE ROLE {login}_all")).await;
        }
        let holder = if self.db.kind == Kind::Postgres { login.clone() } else { format!("{login}_all") };
        for role in roles {
            self.db.run(&format!("GRANT {} TO {holder}", self.named(role))).await;
        }
        for table in BUSINESS {
            self.db.run(&format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {holder}")).await;
        }
        if self.db.kind == Kind::Postgres {
            self.db.run(&format!("GRANT USAGE ON SEQUENCE ledger_id_seq TO {holder}")).await;
        } else {
            self.db.run(&format!("GRANT {holder} TO {login}")).await;
            self.db.run(&format!("SET DEFAULT ROLE {holder} /*M! FOR */ /*!80000 TO */ {login}")).await;
        }
        self.connect(&login).await
    }

    /// The program of the book's example.
    pub async fn shop(&self) -> Login {
        let heading = if self.db.kind == Kind::Postgres {
            "\n### On PostgreSQL\n"
        } else if self.db.is_mysql().await {
            "\n### On MySQL\n"
        } else {
            "\n### On MariaDB\n"
        };
        for statement in grants::statements(heading, true) {
            self.db.run(&self.named(&statement)).await;
        }
        self.connect(&self.named("shop")).await
    }

    /// A pool that is small enough to be a relay's own, so that all that is asked is heard.
    async fn connect(&self, login: &str) -> Login {
        let (scheme, server) = self.db.url.split_once("://").unwrap();
        let (_, address) = server.split_once('@').unwrap();
        let mut options = ConnectOptions::new(format!("{scheme}://{login}:{PASSWORD}@{address}"));
        options.max_connections(3).acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
        let mut db = Database::connect(options).await.expect("the login is let in");
        let asked = Arc::new(Mutex::new(BTreeMap::new()));
        let hears = Arc::clone(&asked);
        db.set_metric_callback(move |asked| {
            hears.lock().unwrap().entry(asked.statement.sql.clone()).or_insert_with(|| asked.statement.clone());
        });
        Login { db, asked }
    }

    /// Roles and logins of this database, also those of a run that had its name before.
    async fn drop_roles(&self) {
        let name = &self.name;
        if self.db.kind == Kind::Postgres {
            for role in self
                .db
                .texts(&format!("SELECT rolname::text FROM pg_roles WHERE starts_with(rolname, '{name}_')"))
                .await
            {
                self.db.run(&format!("DROP OWNED BY {role}")).await;
                self.db.run(&format!("DROP ROLE {role}")).await;
            }
            return;
        }
        let accounts = format!(
            "SELECT concat(/*M! IF(is_role = 'Y', 'ROLE ', 'USER ') */ /*!80000 'USER ' */, CAST(user AS char)) \
             FROM mysql.user WHERE LEFT(user, {}) = '{name}_'",
            name.len() + 1
        );
        for account in self.db.texts(&accounts).await {
            self.db.run(&format!("DROP {account}")).await;
        }
    }
}
