//! Checks each event that a consumer reads against each version of its producers.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
};

use serde_json::Value;

use super::{
    fields::compare_fields,
    producers::{Produced, Producers},
};
use crate::{
    event::{
        ANY_EVENT_TYPE, COMPATIBLE_VERSION_HEADER, DecodeError, Envelope, Erased, EventDescriptor, Payload as _,
        Reader, SKIPPED_EVENT, UNREADABLE_EVENT, UpcasterError, chain, changes::CHANGED_EVENT, emitted_structs,
    },
    schema::lock::{
        additions::current_schema,
        declared::{DeclaredVersion, declared_versions},
        error::LockError,
        file::LockEntry,
    },
};

const BUILT_IN: [&str; 5] = [ANY_EVENT_TYPE, CHANGED_EVENT, Erased::TYPE, SKIPPED_EVENT, UNREADABLE_EVENT];

/// A consumer or projection.
#[derive(Clone, Debug)]
pub(crate) struct Subscriber {
    pub(crate) name: String,
    pub(crate) readers: Vec<Reader>,
    /// Whether it starts at the first event and does not skip older versions.
    pub(crate) needs_all_versions: bool,
}

/// The inputs of a check.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContractCheck {
    pub(crate) subscribers: Vec<Subscriber>,
    /// The Rust names of the structs that sagas emit.
    pub(crate) saga_events: Vec<&'static str>,
    pub(crate) directories: Vec<PathBuf>,
    pub(crate) foreign: BTreeSet<String>,
    pub(crate) unreleased: BTreeSet<(String, u16)>,
    pub(crate) ignored_versions: BTreeSet<(String, u16)>,
    pub(crate) ignored_fields: BTreeSet<(String, String)>,
}

impl ContractCheck {
    pub(crate) fn run(&self) -> Result<(), LockError> {
        let emitted = emitted_structs().map(|(_, type_name)| type_name);
        let mut producers = Producers::new(emitted.chain(self.saga_events.iter().copied()));
        let readers: Vec<_> = self.subscribers.iter().flat_map(|subscriber| &subscriber.readers).collect();
        for directory in &self.directories {
            producers.add_directory(directory, &readers).map_err(|problem| LockError { problems: vec![problem] })?;
        }
        let mut problems = BTreeSet::new();
        for subscriber in &self.subscribers {
            for input in subscriber.readers.iter().flat_map(|reader| Input::all(subscriber, reader)) {
                let found = self.check_input(&input, &producers);
                problems.extend(found.iter().map(|problem| format!("`{}` {problem}", subscriber.name)));
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(LockError { problems: problems.into_iter().collect() }) }
    }

    fn check_input(&self, input: &Input<'_>, producers: &Producers) -> Vec<String> {
        let found: Vec<_> = input.names().flat_map(|name| producers.find(name)).collect();
        let mut problems = Vec::from_iter(self.check_released(input, &found));
        // A field may have been added since an older version, or since the type had a former name.
        let mut sent = BTreeSet::new();
        for produced in &found {
            if produced.origin.renamed_to.is_none() {
                sent.clear();
            }
            problems.extend(input.check_renamed(produced));
            problems.extend(self.check_versions(input, produced, &mut sent));
        }
        problems
    }

    fn check_released(&self, input: &Input<'_>, found: &[Produced]) -> Option<String> {
        let event_type = input.event_type;
        let (version, is_retired) = input.latest().map_or((1, false), |(version, own)| (version, own.event.retired));
        if input.names().any(|name| self.foreign.contains(name))
            || self.unreleased.iter().any(|(name, declared)| name == event_type && *declared >= version)
        {
            return None;
        }
        let declaration = format!("`.unreleased({event_type:?}, {version})`");
        match found.iter().map(|produced| produced.latest).max() {
            None if !is_retired => Some(format!(
                "handles `{event_type}`, which has no producer\n\
                 help: correct the type, or add the producer's lock directory with `.producer(…)`; a consumer's lock \
                 of its own struct does not count\n\
                 help: if that is intended, declare `.foreign({event_type:?})` or {declaration}"
            )),
            Some(latest) if latest < version => Some(format!(
                "expects `{event_type}` version {version}, but its producer is at version {latest}\n\
                 help: correct the version or, if the consumer is deployed first, declare {declaration}"
            )),
            _ => None,
        }
    }

    /// Reports the newest version with a problem. Older ones usually repeat it.
    fn check_versions(&self, input: &Input<'_>, produced: &Produced, sent: &mut BTreeSet<String>) -> Option<String> {
        let Produced { event_type, source, .. } = produced;
        for (&version, entry) in produced.versions.iter().rev() {
            if self.ignored_versions.contains(&(event_type.clone(), version)) {
                continue;
            }
            if let Err(reason) = input.check_readable(produced, version, entry) {
                return Some(format!(
                    "cannot read `{event_type}` version {version} of {source}: {reason}\n\
                     help: update the consumer's struct or, if it never receives such events, declare \
                     `.ignore_version({event_type:?}, {version})`"
                ));
            }
            let Some((&number, own)) = input.declared.range(..=version).next_back() else { continue };
            let mut fields = compare_fields(own, number, &entry.schema, &payloads(entry));
            sent.append(&mut fields.sent);
            fields.missing.retain(|path| {
                !sent.contains(path) && !self.ignored_fields.contains(&(input.event_type.to_owned(), path.clone()))
            });
            // The producer's own struct can have fields that are only deserialized.
            if let Some(first) = fields.missing.first().filter(|_| current_schema(entry, own, number) != entry.schema) {
                return Some(format!(
                    "reads `{}`, which `{event_type}` version {version} of {source} never contains\n\
                     help: correct the name in `{}` or, if that is intended, declare `.ignore_field({:?}, {first:?})`",
                    fields.missing.iter().map(String::as_str).collect::<Vec<_>>().join("`, `"),
                    own.event.rust_path,
                    input.event_type
                ));
            }
        }
        None
    }
}

/// One event type of a handler.
struct Input<'a> {
    subscriber: &'a Subscriber,
    reader: &'a Reader,
    event_type: &'static str,
    /// The handler's struct and its older versions. Empty if the set or payload is implemented manually.
    declared: BTreeMap<u16, DeclaredVersion>,
}

impl<'a> Input<'a> {
    fn all(subscriber: &'a Subscriber, reader: &'a Reader) -> Vec<Self> {
        let mut inputs = Vec::new();
        for (event, version) in reader.type_names.iter().copied().filter_map(EventDescriptor::of_struct) {
            let mut declared = declared_versions(&[event]);
            declared.retain(|number, _| *number <= version);
            inputs.push(Self { subscriber, reader, event_type: event.event_type, declared });
        }
        for &event_type in &reader.event_types {
            if !inputs.iter().any(|input| input.names().any(|name| name == event_type)) {
                inputs.push(Self { subscriber, reader, event_type, declared: BTreeMap::new() });
            }
        }
        inputs.retain(|input| !BUILT_IN.contains(&input.event_type) && reader.event_types.contains(&input.event_type));
        inputs
    }

    fn latest(&self) -> Option<(u16, &DeclaredVersion)> {
        self.declared.last_key_value().map(|(version, own)| (*version, own))
    }

    /// Returns the current name, followed by the former ones.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        let formerly = self.latest().map(|(_, own)| own.event.formerly).unwrap_or_default();
        std::iter::once(self.event_type).chain(formerly.iter().copied())
    }

    fn check_renamed(&self, produced: &Produced) -> Option<String> {
        let old = &produced.event_type;
        let new = produced.origin.renamed_to.as_deref()?;
        let mut handled = self.subscriber.readers.iter().flat_map(|reader| &reader.event_types);
        handled.all(|name| *name != new).then(|| {
            format!(
                "handles `{old}`, which its producer has renamed to `{new}`\n\
                 help: declare `#[event(type = {new:?}, formerly = {old:?})]`"
            )
        })
    }

    /// Decodes the payloads of one version.
    ///
    /// A conversion may validate or parse values, and so reject generated ones. Upcasters must therefore accept only
    /// some payload, and views and splits none. All must accept the producer's examples.
    fn check_readable(&self, produced: &Produced, version: u16, entry: &LockEntry) -> Result<(), String> {
        let is_current = version == produced.latest && produced.origin.renamed_to.is_none();
        let mut rejections = Vec::new();
        let payloads = payloads(entry);
        for &payload in &payloads {
            let event = self.envelope(produced, version, payload);
            let is_example = entry.examples.contains(payload);
            let decode = || match self.latest() {
                Some((_, own)) if !is_example => (own.show)(&event).map(drop),
                _ => (self.reader.decode)(&event),
            };
            let panicked = |_| Err(DecodeError::upcast(self.event_type, version, "the conversion panicked".into()));
            let Err(error) = catch_unwind(AssertUnwindSafe(decode)).unwrap_or_else(panicked) else { continue };
            let reason = format!("{}\n  {payload}", chain(&error));
            match &error {
                DecodeError::OlderVersion { .. } if !is_current && !self.subscriber.needs_all_versions => return Ok(()),
                DecodeError::Upcast { .. } if !is_example && UpcasterError::cause_of(&error).is_none() => {
                    rejections.push(reason);
                }
                _ => return Err(reason),
            }
        }
        let rejects_all = rejections.len() == payloads.len();
        rejections.into_iter().next().filter(|_| rejects_all).map_or(Ok(()), Err)
    }

    fn envelope(&self, produced: &Produced, version: u16, payload: &Value) -> Envelope {
        let mut event = Envelope::new(produced.event_type.clone(), version, payload.clone());
        if let Some(oldest) = produced.origin.compatible {
            event.context.headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), oldest.to_string());
            // The result is the same, but the error for a newer version would not name the field.
            if let Some((own, _)) = self.latest().filter(|(own, _)| (oldest..version).contains(own)) {
                event.schema_version = own;
            }
        }
        event
    }
}

/// Returns the examples and samples, except those that the producer itself cannot read.
fn payloads(entry: &LockEntry) -> Vec<&Value> {
    let samples = entry.samples.iter().filter(|sample| sample.values.values().all(Option::is_some));
    entry.examples.iter().chain(samples.map(|sample| &sample.payload)).collect()
}
