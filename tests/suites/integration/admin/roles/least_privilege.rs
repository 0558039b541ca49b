//! Checks for unneeded privileges and denied statements.

use std::collections::BTreeSet;

use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, RuntimeErr, Statement};

use super::{
    fixture::{Client, RoleFixture},
    grants,
    grants::Grant,
};

/// Returns the grants of `role` that none of the client's recorded statements needs.
///
/// Revokes each grant in turn and prepares the statements that mention its table. Preparing a statement requires the
/// same privileges as executing it.
pub async fn unneeded_grants(fixture: &RoleFixture, role: &str, client: &Client) -> BTreeSet<Grant> {
    let mut executed = Vec::new();
    for statement in client.executed() {
        // Ignore statements that need the privileges of another role.
        let uses_library_table = statement.sql.contains("outbox_");
        if uses_library_table && !is_denied(client, &statement).await {
            executed.push(statement);
        }
    }
    assert!(executed.len() > 5, "too few statements recorded for {role}");
    let mut unneeded = BTreeSet::new();
    for grant in grants::statements(grants::PRIVILEGES, true).iter().flat_map(|statement| grants::parse(statement)) {
        if grant.role != role {
            continue;
        }
        fixture.db.run(&fixture.prefix_roles(&grant.revoke_sql())).await;
        let mut is_needed = false;
        for statement in executed.iter().filter(|statement| mentions_table(&statement.sql, &grant.table)) {
            is_needed = is_denied(client, statement).await;
            if is_needed {
                break;
            }
        }
        fixture.db.run(&fixture.prefix_roles(&grant.grant_sql())).await;
        if !is_needed {
            unneeded.insert(grant);
        }
    }
    unneeded
}

fn mentions_table(sql: &str, table: &str) -> bool {
    sql.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == table)
}

async fn is_denied(client: &Client, statement: &Statement) -> bool {
    let result = if statement.db_backend == DbBackend::Postgres {
        // PostgreSQL checks privileges at executor startup, which EXPLAIN performs.
        let explained = Statement { sql: format!("EXPLAIN {}", statement.sql), ..statement.clone() };
        client.db.query_all_raw(explained).await.map(drop)
    } else {
        let text = statement.sql.replace('\\', "\\\\").replace('\'', "''");
        client.db.execute_unprepared(&format!("PREPARE asked FROM '{text}'")).await.map(drop)
    };
    match result {
        Ok(()) => false,
        Err(error) if is_permission_denied(&error) => true,
        Err(error) => panic!("{}: {error}", statement.sql),
    }
}

/// Asserts that each statement fails with a permission error.
pub async fn assert_denied(client: &Client, statements: &[&str]) {
    for sql in statements {
        match client.db.execute_unprepared(sql).await {
            Err(error) if is_permission_denied(&error) => {}
            other => panic!("{sql}: {other:?}"),
        }
    }
}

fn is_permission_denied(error: &DbErr) -> bool {
    let (DbErr::Exec(RuntimeErr::SqlxError(error)) | DbErr::Query(RuntimeErr::SqlxError(error))) = error else {
        return false;
    };
    let Some(error) = error.as_database_error() else { return false };
    // MariaDB errors 1142 and 1143 share their SQLSTATE with syntax errors, so match them by number.
    error.code().is_some_and(|code| code == "42501")
        || error
            .try_downcast_ref::<sea_orm::sqlx::mysql::MySqlDatabaseError>()
            .is_some_and(|error| [1142, 1143].contains(&error.number()))
}
