//! Whether a role could do with less, and what it is refused.

use std::collections::BTreeSet;

use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, RuntimeErr, Statement};

use super::{
    fixture::{Login, Stage},
    grants,
    grants::Right,
};

/// The rights of a role without which all that the program has asked would still be allowed.
///
/// Each is taken away for a moment, and the statements that name its table are prepared again, which needs the same rights as
/// running them.
pub async fn unneeded(stage: &Stage, role: &str, program: &Login) -> BTreeSet<Right> {
    let mut asked = Vec::new();
    for statement in program.asked() {
        // What another role does is of no matter here.
        let is_ours = ["outbox_", "consumer_", "processed_"].iter().any(|name| statement.sql.contains(name));
        if is_ours && !is_denied(program, &statement).await {
            asked.push(statement);
        }
    }
    assert!(asked.len() > 5, "{role} was not heard");
    let mut unneeded = BTreeSet::new();
    for right in grants::statements(grants::PRIVILEGES, true).iter().flat_map(|statement| grants::rights(statement)) {
        if right.role != role {
            continue;
        }
        stage.db.run(&stage.named(&right.taken())).await;
        let mut is_needed = false;
        for statement in asked.iter().filter(|statement| names(&statement.sql, &right.table)) {
            is_needed = is_denied(program, statement).await;
            if is_needed {
                break;
            }
        }
        stage.db.run(&stage.named(&right.given())).await;
        if !is_needed {
            unneeded.insert(right);
        }
    }
    unneeded
}

fn names(sql: &str, table: &str) -> bool {
    sql.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == table)
}

async fn is_denied(program: &Login, statement: &Statement) -> bool {
    let asked = if statement.db_backend == DbBackend::Postgres {
        // There rights are looked at when a plan is started, which EXPLAIN does.
        let explained = Statement { sql: format!("EXPLAIN {}", statement.sql), ..statement.clone() };
        program.db.query_all_raw(explained).await.map(drop)
    } else {
        let text = statement.sql.replace('\\', "\\\\").replace('\'', "''");
        program.db.execute_unprepared(&format!("PREPARE asked FROM '{text}'")).await.map(drop)
    };
    match asked {
        Ok(()) => false,
        Err(error) if is_permission_denied(&error) => true,
        Err(error) => panic!("{}: {error}", statement.sql),
    }
}

/// Not for a fault of the statement's.
pub async fn assert_denied(program: &Login, statements: &[&str]) {
    for sql in statements {
        match program.db.execute_unprepared(sql).await {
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
    // MariaDB's 1142 and 1143 share a SQLSTATE with faults of syntax.
    error.code().is_some_and(|code| code == "42501")
        || error
            .try_downcast_ref::<sea_orm::sqlx::mysql::MySqlDatabaseError>()
            .is_some_and(|error| [1142, 1143].contains(&error.number()))
}
