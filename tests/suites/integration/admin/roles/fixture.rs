//! Creates the book's roles for a test database and connects with them.
//!
//! Roles are server-wide, so their names are prefixed with the database name. They are dropped after the test, and also
//! before it in case a killed run left them behind.

use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use outbox_test_support::{Kind, TestDb, consumer::make_ledger, fixtures};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, Statement};

use super::grants;

/// Application tables, which every test user can read and write.
const APPLICATION_TABLES: [&str; 3] = ["orders", "accounts", "ledger"];

const PASSWORD: &str = "secret";

#[derive(Debug)]
pub struct RoleFixture {
    pub db: TestDb,
    /// The database name, abbreviated because MySQL limits role names to 32 characters.
    name: String,
}

/// A connection pool with restricted privileges that records its statements.
#[derive(Clone, Debug)]
pub struct Client {
    pub db: DatabaseConnection,
    executed: Arc<Mutex<BTreeMap<String, Statement>>>,
}

impl Client {
    /// Moves the statements recorded by `other` that contain `text` into this client.
    pub fn merge_statements(&self, other: &Self, text: &str) {
        self.merge_matching(other, |sql| sql.contains(text));
    }

    /// Moves the statements recorded by `other` that name a table of the outbox, as opposed to the inbox.
    pub fn merge_outbox_statements(&self, other: &Self) {
        self.merge_matching(other, |sql| sql.replace("outbox_consumer_", "").contains("outbox_"));
    }

    fn merge_matching(&self, other: &Self, matches: impl Fn(&str) -> bool) {
        let statements = other.executed.lock().unwrap().clone();
        self.executed.lock().unwrap().extend(statements.into_iter().filter(|(sql, _)| matches(sql)));
    }

    /// Returns the distinct statements executed so far.
    pub fn executed(&self) -> Vec<Statement> {
        self.executed.lock().unwrap().values().cloned().collect()
    }
}

/// Runs `test` on PostgreSQL and MariaDB concurrently.
pub async fn on_both_databases<T>(with_optional: bool, test: impl AsyncFn(&RoleFixture) -> T) -> [T; 2] {
    let run_on = |kind| Box::pin(with_fixture(kind, with_optional, &test));
    // Let both runs drop their roles before propagating a panic.
    let (postgres, mariadb) = tokio::join!(run_on(Kind::Postgres), run_on(Kind::MariaDb));
    [postgres, mariadb].map(|outcome| outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Creates the roles, runs `test`, and drops the roles even if it panics.
pub async fn with_fixture<T>(
    kind: Kind,
    with_optional: bool,
    test: impl AsyncFnOnce(&RoleFixture) -> T,
) -> std::thread::Result<T> {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    make_ledger(&db.conn).await;
    let name = db.url.rsplit('/').next().unwrap().replace("outbox_test_", "ot");
    let fixture = RoleFixture { db, name };
    fixture.drop_roles().await;
    let statements = grants::statements(grants::PRIVILEGES, with_optional);
    // Run the grants twice, as an operator would after an upgrade.
    let repeated = statements.iter().filter(|statement| statement.starts_with("GRANT "));
    for statement in statements.iter().chain(repeated) {
        fixture.db.run(&fixture.prefix_roles(statement)).await;
    }
    let outcome = AssertUnwindSafe(test(&fixture)).catch_unwind().await;
    fixture.drop_roles().await;
    outcome
}

impl RoleFixture {
    /// Adds this fixture's prefix to the role names in `sql`.
    pub fn prefix_roles(&self, sql: &str) -> String {
        let name = |word: &str| {
            let bare = word.trim_end_matches(',');
            let roles = [
                "outbox_writer",
                "outbox_relay",
                "outbox_consumer",
                "outbox_operator",
                "outbox_eraser",
                "shop",
                "shop_rights",
            ];
            if roles.contains(&bare) { format!("{}_{word}", self.name) } else { word.to_owned() }
        };
        sql.split(' ').map(name).collect::<Vec<_>>().join(" ")
    }

    /// Connects as a new user that has only `roles` and access to the application tables.
    pub async fn login_as(&self, roles: &[&str]) -> Client {
        let initials: String = roles.iter().map(|role| &role["outbox_".len()..][..1]).collect();
        let user = format!("{}_as_{initials}", self.name);
        if self.db.kind == Kind::Postgres {
            self.db.run(&format!("CREATE ROLE {user} LOGIN PASSWORD '{PASSWORD}'")).await;
        } else {
            self.db.run(&format!("CREATE USER {user} IDENTIFIED BY '{PASSWORD}'")).await;
            self.db.run(&format!("CREATE ROLE {user}_all")).await;
        }
        let grantee = if self.db.kind == Kind::Postgres { user.clone() } else { format!("{user}_all") };
        for role in roles {
            self.db.run(&format!("GRANT {} TO {grantee}", self.prefix_roles(role))).await;
        }
        for table in APPLICATION_TABLES {
            self.db.run(&format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {grantee}")).await;
        }
        if self.db.kind == Kind::Postgres {
            self.db.run(&format!("GRANT USAGE ON SEQUENCE ledger_id_seq TO {grantee}")).await;
        } else {
            self.db.run(&format!("GRANT {grantee} TO {user}")).await;
            self.db.run(&format!("SET DEFAULT ROLE {grantee} /*M! FOR */ /*!80000 TO */ {user}")).await;
        }
        self.connect(&user).await
    }

    /// Creates the book's example user, `shop`, and connects as it.
    pub async fn login_as_shop(&self) -> Client {
        let heading = if self.db.kind == Kind::Postgres {
            "\n### On PostgreSQL\n"
        } else if self.db.is_mysql().await {
            "\n### On MySQL\n"
        } else {
            "\n### On MariaDB\n"
        };
        for statement in grants::example_user(heading) {
            self.db.run(&self.prefix_roles(&statement)).await;
        }
        self.connect(&self.prefix_roles("shop")).await
    }

    /// Opens a pool small enough that a relay uses it directly, so that the relay's statements are recorded too.
    async fn connect(&self, user: &str) -> Client {
        let (scheme, server) = self.db.url.split_once("://").unwrap();
        let (_, address) = server.split_once('@').unwrap();
        let mut options = ConnectOptions::new(format!("{scheme}://{user}:{PASSWORD}@{address}"));
        options.max_connections(3).acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
        let mut db = Database::connect(options).await.expect("the user should be able to connect");
        let executed = Arc::new(Mutex::new(BTreeMap::new()));
        let recorded = Arc::clone(&executed);
        db.set_metric_callback(move |info| {
            recorded.lock().unwrap().entry(info.statement.sql.clone()).or_insert_with(|| info.statement.clone());
        });
        Client { db, executed }
    }

    /// Drops all roles and users with this fixture's prefix.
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
