//! The name and destination that all relays of an outbox must agree on, because they divide its events.
//!
//! A broker may be down at startup, so its identity is checked before publishing. The record is not in `outbox_meta`,
//! which saves can lock on MySQL.
//!
//! The table `outbox_owner` has the column `only_row`, and also:
//!
//! - `profile`: JSON with the outbox's name and destinations.

use sea_orm::{DatabaseConnection, DbErr, Statement};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use super::repair::audit_entry;
use crate::db::{Dialect, StoreError, autocommit, execute_audited};

/// How often a relay compares itself with an owner that other starting relays keep changing.
const MAX_CLAIM_ATTEMPTS: usize = 5;

/// Ends the description of a conflict between identities. `doctor` looks for it in a relay's error.
pub(crate) const OTHER_BROKER: &str = "it is another broker or has lost its data";

/// Describes a relay. `outbox_owner` stores the combined profile of all relays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Profile {
    pub(crate) outbox_name: Option<String>,
    /// The destination's label. An unchecked destination has none, and matches any owner without an identity.
    pub(crate) destination: Option<String>,
    /// The broker's identity, if that is known.
    pub(crate) identity: Option<String>,
}

#[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "used by relays"))]
impl Profile {
    /// Adds this profile to the recorded one, or describes their conflict.
    pub(crate) async fn claim_outbox(&self, db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
        let dialect = Dialect::of(db)?;
        let keep = dialect.keep_existing("only_row");
        let insert = format!("INSERT INTO outbox_owner (only_row, profile) VALUES (true, $1) {keep}");
        let insert = dialect.statement(insert, [json!(self).to_string().into()]);
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            // Read first: a write would wait for a synchronous standby before the startup checks could report it.
            let Some((owner, stored)) = read_owner(db).await? else {
                autocommit::execute(db, &insert).await?;
                continue;
            };
            if let Some(problem) = self.conflict(&owner) {
                return Ok(Some(problem));
            }
            let merged = self.merged_into(owner.clone());
            if merged == owner {
                return Ok(None);
            }
            let values = [json!(merged).to_string().into(), stored.into()];
            let update = dialect.statement("UPDATE outbox_owner SET profile = $1 WHERE profile = $2", values);
            if autocommit::execute(db, &update).await? > 0 {
                return Ok(None);
            }
        }
        Err(DbErr::RecordNotUpdated.into())
    }

    /// Like [`claim_outbox`](Self::claim_outbox), but records nothing.
    pub(crate) async fn compare(&self, db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
        Ok(read_owner(db).await?.and_then(|(owner, _)| self.conflict(&owner)))
    }

    fn merged_into(&self, mut owner: Self) -> Self {
        owner.destination = owner.destination.or_else(|| self.destination.clone());
        owner.identity = owner.identity.or_else(|| self.identity.clone());
        owner
    }

    fn conflict(&self, owner: &Self) -> Option<String> {
        if self.outbox_name != owner.outbox_name {
            return Some(other_name(owner.outbox_name.as_deref(), self.outbox_name.as_deref()));
        }
        let recorded = owner.destination.as_ref()?;
        let Some(ours) = self.destination.as_ref() else {
            let problem = format!("this outbox is published to {recorded}, not to `Destination::unchecked()`");
            return owner.identity.is_some().then_some(problem);
        };
        if recorded != ours {
            return Some(format!("this outbox is published to {recorded}, not to {ours}"));
        }
        let (recorded, found) = owner.identity.as_ref().zip(self.identity.as_ref()).filter(|(a, b)| a != b)?;
        Some(format!("{ours} has the identity `{found}` instead of `{recorded}`, so {OTHER_BROKER}"))
    }
}

fn other_name(recorded: Option<&str>, ours: Option<&str>) -> String {
    let [recorded, ours] = [recorded, ours].map(|name| name.map_or_else(|| "unset".into(), |name| format!("`{name}`")));
    format!("the recorded `outbox_name` is {recorded}, but this program's is {ours}")
}

/// Returns the outbox's owner, and the text from which it was parsed.
async fn read_owner(db: &DatabaseConnection) -> Result<Option<(Profile, String)>, StoreError> {
    let select = Dialect::of(db)?.statement("SELECT profile FROM outbox_owner", []);
    let Some(stored) = autocommit::fetch_optional::<String>(db, &select).await? else { return Ok(None) };
    let owner: Profile = serde_json::from_str(&stored)
        .map_err(|error| StoreError::Corrupt { table: "outbox_owner", found: error.to_string() })?;
    Ok(Some((owner, stored)))
}

/// Returns whether a relay has claimed the outbox, even if it has stopped since.
pub(crate) async fn is_claimed(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let select = Dialect::of(db)?.statement("SELECT 1 FROM outbox_owner", []);
    Ok(autocommit::query_one(db, &select).await?.is_some())
}

/// Returns the label of the recorded destination.
pub(super) async fn destination(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    Ok(read_owner(db).await?.and_then(|(owner, _)| owner.destination))
}

/// Returns the recorded identity of the broker.
#[cfg(feature = "relay")]
pub(crate) async fn identity(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    Ok(read_owner(db).await?.and_then(|(owner, _)| owner.identity))
}

/// Describes the conflict if another name than `outbox_name` is recorded.
pub(crate) async fn compare_name(db: &DatabaseConnection, outbox_name: &str) -> Result<Option<String>, StoreError> {
    let recorded = read_owner(db).await?.map(|(owner, _)| owner.outbox_name);
    Ok(recorded
        .filter(|name| name.as_deref() != Some(outbox_name))
        .map(|name| other_name(name.as_deref(), Some(outbox_name))))
}

/// Returns the ID of a relay whose lease on a lane has not expired.
pub(crate) async fn find_lease_holder(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let sql =
        format!("SELECT claimed_by FROM outbox_lanes WHERE claimed_by IS NOT NULL AND claim_until > {now} LIMIT 1");
    autocommit::fetch_optional::<String>(db, &dialect.statement(sql, [])).await
}

/// Returns the statement that records a change to the whole outbox.
pub(crate) fn audit_statement(dialect: Dialect, fields: [&str; 3]) -> Statement {
    audit_entry(dialect, Uuid::nil(), fields).build("")
}

/// Deletes the outbox's owner and appends an audit entry. Does nothing if there is no owner.
pub(crate) async fn delete_owner(db: &DatabaseConnection, actor: &str, reason: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let entry = audit_statement(dialect, ["reset_owner", actor, reason]);
    execute_audited(db, vec![dialect.statement("DELETE FROM outbox_owner", [])], entry).await.map(drop)
}
