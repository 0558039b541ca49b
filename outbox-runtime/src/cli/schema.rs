//! `outbox schema`: the lock files, from the command line. With the feature `testing`.

use serde_json::{Value, json};

use super::{
    answer::{Answer, Failure, plural, table},
    args::Schema,
};
use crate::schema::{SchemaLock, differences};

pub(super) fn schema(command: &Schema) -> Result<Answer, Failure> {
    match command {
        Schema::Check { files, against } => {
            let mut lock = SchemaLock::new(&files.schemas);
            if let Some(revision) = against {
                lock = lock.against(revision);
            }
            Ok(checked(&lock))
        }
        Schema::Add { files } => Ok(checked(&SchemaLock::new(&files.schemas).add_missing(true))),
        Schema::Show { files, event_type: None } => {
            let types = SchemaLock::new(&files.schemas).types()?;
            let text = if types.is_empty() {
                format!("{} holds no schemas.", files.schemas.display())
            } else {
                types.join("\n")
            };
            Ok(Answer::new(text, json!(types)))
        }
        Schema::Show { files, event_type: Some(event_type) } => {
            let schemas = SchemaLock::new(&files.schemas).schemas(event_type)?;
            if schemas.is_empty() {
                return Err(format!("`{event_type}` has no file: `outbox schema show` lists those there are").into());
            }
            let json: Value = schemas.iter().map(|(version, schema)| (version.to_string(), schema.clone())).collect();
            Ok(Answer::new(format!("{json:#}"), json))
        }
        Schema::Diff { files, event_type, old, new } => {
            let schemas = SchemaLock::new(&files.schemas).schemas(event_type)?;
            let version = |number| {
                schemas.get(number).ok_or_else(|| {
                    let known: Vec<_> = schemas.keys().map(ToString::to_string).collect();
                    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                    Failure::from(format!("`{event_type}` has no locked version {number}; there are: {known}"))
                })
            };
            let lines = differences(version(old)?, version(new)?);
            let text = if lines.is_empty() { "They describe the same payloads.".to_owned() } else { lines.join("\n") };
            Ok(Answer::new(text, json!(lines)))
        }
    }
}

fn checked(lock: &SchemaLock) -> Answer {
    match lock.check() {
        Ok(report) => {
            let mut text =
                format!("{} as locked.", plural(report.event_types as u64, "event type is", "event types are"));
            let rows = report.added.iter().map(|added| vec![added.event_type.clone(), added.version.to_string()]);
            if !report.added.is_empty() {
                text = format!("{text}\n\n{}", table(&["ADDED", "VERSION"], rows));
            }
            let added: Vec<_> = report
                .added
                .iter()
                .map(|added| json!({ "event_type": added.event_type, "version": added.version }))
                .collect();
            Answer::new(text, json!({ "event_types": report.event_types, "added": added, "problems": [] }))
        }
        Err(error) => {
            let problems: Vec<_> = error.problems.iter().map(ToString::to_string).collect();
            Answer { code: 3, ..Answer::new(error.to_string(), json!({ "problems": problems })) }
        }
    }
}
