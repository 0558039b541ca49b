//! Parsing of the arguments of `#[aggregate]`, `#[children]` and `#[child]`.

use proc_macro2::{Ident, Span, TokenStream};
use syn::{
    Attribute, LitBool, LitStr, Meta, Path, Type,
    ext::IdentExt as _,
    parse::{ParseStream, Parser as _},
};

use crate::{
    diagnostics::Diagnostics,
    event_set::{self, Split},
    keys::{self, Key, SingleValue},
};

const KEYS: [&str; 14] = [
    "key",
    "root",
    "name",
    "events",
    "reads",
    "event_derives",
    "version",
    "formerly",
    "sequence",
    "generated",
    "changes",
    "silent",
    "tenant",
    "crate",
];
const HINTS: [(&str, &str); 2] = [
    ("entity", "declare the row as a field of the root, as in `struct Order { row: order::Model }`"),
    (
        "children",
        "declare children as fields of the root, as in `struct Order { row: order::Model, #[children] lines: \
         Vec<line::Model> }`",
    ),
];
const CRATE_EXAMPLE: &str = "crate = path::to::outbox_runtime";
const EVENTS_EXAMPLE: &str = "events(OrderPlaced, OrderPaid)";
const GENERATED_EXAMPLE: &str = "generated(created_at)";
const DERIVES_EXAMPLE: &str = "event_derives(Clone, PartialEq)";
const READS_EXAMPLE: &str = "reads(OldEvent, split(OlderEvent, with = path))";
pub(super) const CHANGES_EXAMPLE: &str = "changes(name, mask(api_key))";
pub(super) const SILENT_EXAMPLE: &str = "silent(last_seen_at)";

/// The parsed arguments, before validation.
#[derive(Debug, Default)]
pub(super) struct Args {
    pub(super) key: Option<Type>,
    pub(super) root: Option<Ident>,
    pub(super) name: Option<LitStr>,
    pub(super) events: Vec<Path>,
    pub(super) reads: Vec<ReadEntry>,
    pub(super) event_derives: Vec<Path>,
    pub(super) version: Option<Ident>,
    pub(super) formerly: Vec<LitStr>,
    pub(super) sequence: Option<LitStr>,
    pub(super) generated: Vec<Ident>,
    pub(super) changes: Option<Vec<ChangesEntry>>,
    pub(super) silent: Vec<SilentEntry>,
    pub(super) tenant: Option<bool>,
    pub(super) krate: Option<Path>,
    /// All keys present, including those with invalid values.
    pub(super) seen_keys: Vec<&'static str>,
}

/// The arguments of `#[children]`.
#[derive(Debug)]
pub(super) struct ChildrenArgs {
    pub(super) relation: Option<Path>,
    pub(super) order_column: Option<Ident>,
    pub(super) generated: Vec<Ident>,
}

/// An entry of `reads(…)`.
#[derive(Debug)]
pub(super) enum ReadEntry {
    Event(Path),
    Split(Split),
}

/// An entry of `changes(…)`, or of `mask(…)` inside it.
#[derive(Debug)]
pub(super) struct ChangesEntry {
    pub(super) field: Ident,
    /// Whether more segments follow, as in `lines.note`.
    pub(super) is_path: bool,
    pub(super) is_masked: bool,
}

/// An entry of `silent(…)`: a column, a `#[children]` field, a path into such a field, or `delete`.
#[derive(Debug)]
pub(super) struct SilentEntry {
    pub(super) first: Ident,
    pub(super) rest: Vec<Ident>,
}

impl SilentEntry {
    /// A field of that name is written `r#delete`.
    pub(super) fn is_delete(&self) -> bool {
        self.first == "delete" && self.rest.is_empty()
    }

    pub(super) fn path(&self) -> String {
        let segments = std::iter::once(&self.first).chain(&self.rest);
        segments.map(|segment| segment.unraw().to_string()).collect::<Vec<_>>().join(".")
    }
}

pub(super) fn args(tokens: TokenStream, errors: &Diagnostics) -> Args {
    let mut key_type = SingleValue::default();
    let mut root = SingleValue::default();
    let mut name = SingleValue::default();
    let mut events = SingleValue::default();
    let mut reads = SingleValue::default();
    let mut event_derives = SingleValue::default();
    let mut version = SingleValue::default();
    let mut sequence = SingleValue::default();
    let mut generated = SingleValue::default();
    let mut changes = SingleValue::default();
    let mut silent = SingleValue::default();
    let mut tenant = SingleValue::default();
    let mut krate = SingleValue::default();
    let mut formerly = Vec::new();
    let parser = |input: ParseStream<'_>| {
        keys::each_key_with_hints(input, &KEYS, &HINTS, errors, |key, input| {
            match key.name {
                "key" => key_type.set(key, key.ty(input, "key = String")?, errors),
                "root" => root.set(key, key.ident(input, "root = Order")?, errors),
                "name" => name.set(key, key.string(input, r#"name = "order""#)?, errors),
                "events" => events.set(key, key.list(input, EVENTS_EXAMPLE, |list| event_list(list, errors))?, errors),
                "reads" => reads.set(key, key.list(input, READS_EXAMPLE, |list| read_list(list, errors))?, errors),
                "version" => version.set(key, key.ident(input, "version = column")?, errors),
                "formerly" => formerly.push(key.string(input, r#"formerly = "old_name""#)?),
                "sequence" => sequence.set(key, key.string(input, r#"sequence = "ledger""#)?, errors),
                "event_derives" => {
                    event_derives.set(key, key.list(input, DERIVES_EXAMPLE, |list| derive_list(list, errors))?, errors);
                }
                "generated" => generated.set(key, generated_list(key, input, errors)?, errors),
                "changes" => changes.set(key, changes_list(key, input, errors)?, errors),
                "silent" => silent.set(key, silent_list(key, input, errors)?, errors),
                "tenant" => tenant.set(key, tenant_value(input)?, errors),
                _ => krate.set(key, key.path(input, CRATE_EXAMPLE)?, errors),
            }
            Ok(())
        })
    };
    let seen_keys = errors.ok_or_push(parser.parse2(tokens));
    Args {
        key: key_type.into_inner(),
        root: root.into_inner(),
        name: name.into_inner(),
        events: events.into_inner().unwrap_or_default(),
        reads: reads.into_inner().unwrap_or_default(),
        event_derives: event_derives.into_inner().unwrap_or_default(),
        version: version.into_inner(),
        formerly,
        sequence: sequence.into_inner(),
        generated: generated.into_inner().unwrap_or_default(),
        changes: changes.into_inner(),
        silent: silent.into_inner().unwrap_or_default(),
        tenant: tenant.into_inner(),
        krate: krate.into_inner(),
        // If the attribute failed to parse, do not also report its keys as missing.
        seen_keys: seen_keys.unwrap_or_else(|| KEYS.to_vec()),
    }
}

/// Parses the optional value of `tenant`.
fn tenant_value(input: ParseStream<'_>) -> syn::Result<bool> {
    if input.is_empty() || input.peek(syn::Token![,]) {
        return Ok(true);
    }
    if input.parse::<Option<syn::Token![=]>>()?.is_some() && input.peek(LitBool) {
        return Ok(input.parse::<LitBool>()?.value);
    }
    Err(input.error("expected `tenant` or `tenant = false`; the tenant itself is set by `with_tenant`"))
}

pub(super) fn children_args(attribute: &Attribute, errors: &Diagnostics) -> ChildrenArgs {
    let mut relation = SingleValue::default();
    let mut order_column = SingleValue::default();
    let mut generated = SingleValue::default();
    if !matches!(attribute.meta, Meta::Path(_)) {
        errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
            keys::each_key(input, &["relation", "order_column", "generated"], errors, |key, input| {
                match key.name {
                    "relation" => relation.set(key, key.path(input, "relation = Variant")?, errors),
                    "order_column" => order_column.set(key, key.ident(input, "order_column = column")?, errors),
                    _ => generated.set(key, generated_list(key, input, errors)?, errors),
                }
                Ok(())
            })
        }));
    }
    ChildrenArgs {
        relation: relation.into_inner(),
        order_column: order_column.into_inner(),
        generated: generated.into_inner().unwrap_or_default(),
    }
}

/// Returns the path in `#[child(crate = path)]`.
pub(super) fn child_crate(attributes: &[Attribute], errors: &Diagnostics) -> Option<Path> {
    let mut krate = SingleValue::default();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("child")) {
        errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
            keys::each_key(input, &["crate"], errors, |key, input| {
                krate.set(key, key.path(input, CRATE_EXAMPLE)?, errors);
                Ok(())
            })
        }));
    }
    // The compiler accepts a derive's helper attributes anywhere in the item.
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("children")) {
        errors.push_spanned(attribute, "`#[children]` belongs on the field that holds the children");
    }
    krate.into_inner()
}

fn generated_list(key: &Key, input: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<Ident>> {
    let mut columns = Vec::new();
    key.list(input, GENERATED_EXAMPLE, |list| {
        keys::each_item(list, errors, |item| {
            let column = keys::field_name(item, GENERATED_EXAMPLE)?;
            if columns.contains(&column) {
                return Err(syn::Error::new(column.span(), format!("`{column}` is already listed in `generated`")));
            }
            columns.push(column);
            Ok(())
        })
    })?;
    Ok(columns)
}

fn changes_list(key: &Key, input: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<ChangesEntry>> {
    let mut entries = Vec::new();
    key.list(input, CHANGES_EXAMPLE, |list| changes_entries(list, key.span, false, &mut entries, errors))?;
    Ok(entries)
}

/// Parses the contents of `changes(…)` or of `mask(…)`, whose name is at `span`.
fn changes_entries(
    list: ParseStream<'_>,
    span: Span,
    is_masked: bool,
    entries: &mut Vec<ChangesEntry>,
    errors: &Diagnostics,
) -> syn::Result<()> {
    if list.is_empty() {
        errors.push_at(span, format!("list at least one column, as in `{CHANGES_EXAMPLE}`"));
    }
    keys::each_item(list, errors, |item| {
        let field = keys::field_name(item, CHANGES_EXAMPLE)?;
        let fail = |message: String| Err(syn::Error::new(field.span(), message));
        if item.peek(syn::token::Paren) {
            if field != "mask" || is_masked {
                return fail(format!("unexpected `{field}(…)`: expected a column, as in `{CHANGES_EXAMPLE}`"));
            }
            return keys::parenthesized(item, |masked| changes_entries(masked, field.span(), true, entries, errors));
        }
        let is_path = item.peek(syn::Token![.]);
        while item.parse::<Option<syn::Token![.]>>()?.is_some() {
            keys::field_name(item, CHANGES_EXAMPLE)?;
        }
        if !is_path && entries.iter().any(|other| other.field.unraw() == field.unraw()) {
            return fail(format!("`{field}` is already listed in `changes`"));
        }
        entries.push(ChangesEntry { field, is_path, is_masked });
        Ok(())
    })
}

fn silent_list(key: &Key, input: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<SilentEntry>> {
    let mut entries: Vec<SilentEntry> = Vec::new();
    key.list(input, SILENT_EXAMPLE, |list| {
        keys::each_item(list, errors, |item| {
            let mut entry = SilentEntry { first: keys::field_name(item, SILENT_EXAMPLE)?, rest: Vec::new() };
            while item.parse::<Option<syn::Token![.]>>()?.is_some() {
                entry.rest.push(keys::field_name(item, "silent(lines.note)")?);
            }
            let path = entry.path();
            if entries.iter().any(|other| other.path() == path && other.is_delete() == entry.is_delete()) {
                return Err(syn::Error::new(entry.first.span(), format!("`{path}` is already listed in `silent`")));
            }
            entries.push(entry);
            Ok(())
        })
    })?;
    Ok(entries)
}

fn derive_list(list: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<Path>> {
    let mut derives = Vec::new();
    keys::each_item(list, errors, |item| {
        derives.push(keys::path(item, &format!("expected a derive macro, as in `{DERIVES_EXAMPLE}`"))?);
        Ok(())
    })?;
    Ok(derives)
}

fn event_list(list: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<Path>> {
    let mut events = Vec::new();
    keys::each_item(list, errors, |item| {
        if item.peek(syn::Ident) && item.peek2(syn::token::Paren) {
            return Err(item.error(format!(
                "expected an event path, as in `{EVENTS_EXAMPLE}`; declare splits in `{READS_EXAMPLE}`"
            )));
        }
        events.push(keys::path(item, &format!("expected an event path, as in `{EVENTS_EXAMPLE}`"))?);
        Ok(())
    })?;
    Ok(events)
}

fn read_list(list: ParseStream<'_>, errors: &Diagnostics) -> syn::Result<Vec<ReadEntry>> {
    let mut reads = Vec::new();
    keys::each_item(list, errors, |item| {
        if item.peek(syn::Ident) && item.peek2(syn::token::Paren) {
            reads.push(ReadEntry::Split(split_entry(item)?));
        } else {
            reads
                .push(ReadEntry::Event(keys::path(item, &format!("expected an event path, as in `{READS_EXAMPLE}`"))?));
        }
        Ok(())
    })?;
    Ok(reads)
}

/// Parses `split(Old, with = path)`.
fn split_entry(item: ParseStream<'_>) -> syn::Result<Split> {
    let name: Ident = item.parse()?;
    if name != "split" {
        let message = format!("unknown key `{name}`: expected an event or `split`, as in `{READS_EXAMPLE}`");
        return Err(syn::Error::new(name.span(), message));
    }
    keys::parenthesized(item, event_set::parse_split)
}
