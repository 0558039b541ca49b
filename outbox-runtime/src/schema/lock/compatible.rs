//! Checks the claim that a version is `compatible` with earlier ones.
//!
//! A deployed reader of version 1 applies an event of a compatible version 2, instead of waiting for its own upgrade.
//! If the claim is wrong, that reader fails or loses data. The new schema is therefore compared with the locked schema
//! of each such reader.

use std::collections::BTreeMap;

use super::{declared::DeclaredVersion, error::location, file::LockFile, variants::without_safe_variants};
use crate::{
    event::{EventDescriptor, diff::diff},
    schema::compatibility::{Strictness, check_readable},
};

/// Checks the latest version, which is the only one emitted, against every reader that it claims to support.
///
/// Also checks each step in between, because a later version can reuse the name of a field that one has removed.
pub(super) fn check_compatible_version(
    event: &EventDescriptor,
    versions: &BTreeMap<u16, DeclaredVersion>,
    file: &LockFile,
) -> Option<String> {
    let latest = event.latest_version;
    let declared = |version: u16| versions.get(&version).map(|declared| &declared.writer_schema);
    // A reconstructed version shares the current nested types and attributes. Deployed readers do not.
    let deployed =
        |version: u16| file.versions.get(&version).map(|locked| &locked.schema).or_else(|| declared(version));
    let readers = (event.compatible_version..latest).rev();
    let steps = readers.clone().skip(1).map(|reader| (reader, reader + 1));
    readers.map(|reader| (reader, latest)).chain(steps).find_map(|(reader, version)| {
        let writer = if version == latest { declared(version)? } else { deployed(version)? };
        let (field_path, differences) = match deployed(reader) {
            Some(schema) => {
                // The deployed reader cannot be probed, so the latest struct stands in for it.
                let examples: Vec<_> = file.versions.values().flat_map(|entry| entry.examples.clone()).collect();
                let known = without_safe_variants(schema, writer, versions.get(&latest)?, latest, &examples);
                (check_readable(schema, &known, Strictness::Additive).err()?, diff(schema, writer))
            }
            None => (String::new(), vec![format!("version {reader} has neither a struct nor a locked schema")]),
        };
        let event_type = &file.event_type;
        let location = location(&field_path);
        let differences = differences.join("\n  ");
        Some(format!(
            "`{event_type}` version {version} is declared compatible with version {reader}, but its readers may \
             fail or lose data{location}\n  {differences}\n\
             help: remove `compatible` from the `#[changed(…)]` attribute of this change, and deploy consumers \
             first"
        ))
    })
}
