//! Parsing of `#[changed]` attributes, which together form an event's changelog.

use proc_macro2::Span;
use quote::ToTokens as _;
use syn::{
    Attribute, DeriveInput, Expr, Ident, LitInt, Path, Token, Type, ext::IdentExt as _, parse::ParseStream,
    spanned::Spanned as _,
};

use super::{
    added_value::{AddedValue, bind_arguments, reads_clock, uses_of},
    edit::{Action, Conversion, Edit, FALLBACK},
    field_path::FieldPath,
};
use crate::{
    diagnostics::Diagnostics,
    keys::{self, Key, SingleValue, collect_items},
};

const KEYS: [&str; 10] =
    ["in", "added", "renamed", "removed", "retyped", "with", "from", "json", "external", "compatible"];

/// A parsed `#[changed]` attribute, before validation.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "records which keys are present")]
pub(super) struct Change {
    pub(super) span: Span,
    /// Whether any key other than `in` is present, even with an invalid value.
    pub(super) has_changes: bool,
    /// Whether `from` is present, even with an invalid value.
    pub(super) has_from: bool,
    /// Whether a registered upcaster supplies the step.
    pub(super) is_external: bool,
    /// Whether readers of the previous version can read this one.
    pub(super) is_compatible: bool,
    /// The version that introduced the change.
    pub(super) version: Option<LitInt>,
    pub(super) added: Vec<Added>,
    pub(super) renamed: Vec<Renamed>,
    pub(super) removed: Vec<Removed>,
    pub(super) retyped: Vec<Retyped>,
    /// The changes inside fields, in the order in which they apply.
    pub(super) nested: Vec<Nested>,
    /// The paths in `removed` that have no type. They do not describe the previous struct.
    pub(super) discarded: Vec<FieldPath>,
    /// A function that upcasts the whole payload.
    pub(super) with: Option<Path>,
    /// A handwritten struct for the previous version.
    pub(super) from: Option<Path>,
    /// A function that upcasts the JSON of a previous version that has no struct.
    pub(super) json: Option<Path>,
}

impl Change {
    /// Returns this change's version with the path of each added field whose value reads a clock.
    pub(super) fn clock_reads(&self) -> Vec<(u16, String)> {
        let Some(Ok(version)) = self.version.as_ref().map(LitInt::base10_parse::<u16>) else { return Vec::new() };
        let added =
            self.added.iter().filter_map(|added| Some((added.field.unraw().to_string(), added.default.as_ref()?)));
        let nested = self.nested.iter().filter_map(|Nested { edit, .. }| match &edit.action {
            Action::Add(AddedValue::Serialized(value)) => Some((edit.text.clone(), &**value)),
            _ => None,
        });
        let values = added.chain(nested);
        values.filter(|(_, value)| reads_clock(value.to_token_stream())).map(|(path, _)| (version, path)).collect()
    }
}

/// `added(field = default)`
#[derive(Clone, Debug)]
pub(super) struct Added {
    pub(super) field: Ident,
    pub(super) default: Option<Expr>,
}

/// `renamed(old => new)`
#[derive(Clone, Debug)]
pub(super) struct Renamed {
    pub(super) old: Ident,
    pub(super) new: Ident,
}

/// `removed(field: Type)`
#[derive(Clone, Debug)]
pub(super) struct Removed {
    pub(super) attributes: Vec<Attribute>,
    pub(super) field: Ident,
    pub(super) ty: Type,
    /// Set after parsing if the field is listed in `redact(…)`.
    pub(super) is_redacted: bool,
    /// The later changes inside the field's type. Set after parsing.
    pub(super) edits: Vec<Edit>,
}

/// `retyped(field: OldType, with = path)`
#[derive(Clone, Debug)]
pub(super) struct Retyped {
    pub(super) attributes: Vec<Attribute>,
    pub(super) field: Ident,
    pub(super) old: Type,
    pub(super) conversion: Conversion,
}

/// A change inside a field, such as `added(lines.sku = None)`.
#[derive(Debug)]
pub(super) struct Nested {
    pub(super) field: Ident,
    pub(super) edit: Edit,
}

/// One item of `added`, `renamed`, `removed` or `retyped`.
enum Item {
    Added(Added),
    Renamed(Renamed),
    Removed(Removed),
    Retyped(Box<Retyped>),
    Nested(Nested),
    Discarded(FieldPath),
}

pub(super) fn parse(input: &DeriveInput, errors: &Diagnostics) -> Vec<Change> {
    let attributes = input.attrs.iter().filter(|attribute| attribute.path().is_ident("changed"));
    attributes.filter_map(|attribute| parse_attribute(attribute, errors)).collect()
}

fn parse_attribute(attribute: &Attribute, errors: &Diagnostics) -> Option<Change> {
    let mut version = SingleValue::default();
    let mut with = SingleValue::default();
    let mut from = SingleValue::default();
    let mut json = SingleValue::default();
    let mut items = Vec::new();
    let seen_keys = errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
        keys::each_key(input, &KEYS, errors, |key, input| {
            match key.name {
                "in" => version.set(key, key.integer(input, "in = 2")?, errors),
                "added" => key.list(input, "added(field = default)", |input| {
                    collect_items(input, errors, parse_added, &mut items)
                })?,
                "renamed" => {
                    key.list(input, "renamed(old => new)", |input| {
                        collect_items(input, errors, parse_renamed, &mut items)
                    })?;
                }
                "removed" => {
                    key.list(input, "removed(field: Type)", |input| {
                        collect_items(input, errors, parse_removed, &mut items)
                    })?;
                }
                "retyped" => items.push(key.list(input, "retyped(field: OldType)", parse_retyped)?),
                "external" | "compatible" => key.flag(input)?,
                "with" => with.set(key, key.path(input, "with = path")?, errors),
                "from" => from.set(key, key.path(input, "from = OldStruct")?, errors),
                _ => json.set(key, key.path(input, "json = path")?, errors),
            }
            Ok(())
        })
    }))?;
    if !seen_keys.contains(&"in") {
        errors.push_at(
            attribute.path().span(),
            "missing `in`: add the version that introduced this change, as in `in = 2`",
        );
    }
    let mut change = Change {
        span: attribute.path().span(),
        has_changes: seen_keys.iter().any(|key| *key != "in"),
        has_from: seen_keys.contains(&"from"),
        is_external: seen_keys.contains(&"external"),
        is_compatible: seen_keys.contains(&"compatible"),
        version: version.into_inner(),
        added: Vec::new(),
        renamed: Vec::new(),
        removed: Vec::new(),
        retyped: Vec::new(),
        nested: Vec::new(),
        discarded: Vec::new(),
        with: with.into_inner(),
        from: from.into_inner(),
        json: json.into_inner(),
    };
    for item in items {
        match item {
            Item::Added(added) => change.added.push(added),
            Item::Renamed(renamed) => change.renamed.push(renamed),
            Item::Removed(removed) => change.removed.push(removed),
            Item::Retyped(retyped) => change.retyped.push(*retyped),
            Item::Nested(nested) => change.nested.push(nested),
            Item::Discarded(path) => change.discarded.push(path),
        }
    }
    change.nested.sort_by_key(|nested| nested.edit.order());
    Some(change)
}

fn nested_item(path: &FieldPath, attributes: &[Attribute], action: Action) -> syn::Result<Item> {
    if let Some(attribute) = attributes.first() {
        return Err(syn::Error::new_spanned(attribute, format!("a nested change cannot have attributes; {FALLBACK}")));
    }
    if !matches!(action, Action::RenameVariant(_)) {
        reject_variant(path)?;
    }
    let (parent, name) = path.split_last()?;
    let edit =
        Edit { version: 0, span: path.span, text: path.to_string(), path: parent.to_vec(), name: name.clone(), action };
    Ok(Item::Nested(Nested { field: path.field("lines.sku")?, edit }))
}

fn reject_variant(path: &FieldPath) -> syn::Result<()> {
    if path.variant.is_none() {
        return Ok(());
    }
    let message = format!(
        "the variant `{path}` can only be renamed; to add it, use `retyped(field: CurrentType)`, and otherwise \
         {FALLBACK}"
    );
    Err(syn::Error::new(path.span, message))
}

fn parse_added(input: ParseStream<'_>) -> syn::Result<Item> {
    const EXAMPLE: &str = "added(field = default)";
    let path = FieldPath::parse(input, EXAMPLE)?;
    let default: Option<Expr> = input.parse::<Option<Token![=]>>()?.map(|_| input.parse()).transpose()?;
    if !path.is_nested() {
        let default = default.map(|value| syn::parse2(bind_arguments(quote::quote!(#value)))).transpose()?;
        return Ok(Item::Added(Added { field: path.field(EXAMPLE)?, default }));
    }
    reject_variant(&path)?;
    let Some(default) = default else {
        let message = format!("added field `{path}` needs a value for old payloads, as in `added({path} = …)`");
        return Err(syn::Error::new(path.span, message));
    };
    if ["old", "cx"].iter().any(|variable| !uses_of(variable, &default).is_empty()) {
        let message = "a nested value cannot use `old` or `cx`; add a constant and replace it in `with = path`";
        return Err(syn::Error::new_spanned(default, message));
    }
    let Some(value) = AddedValue::new(&default) else {
        let message = format!("cannot infer the type of `{path}`; name the type, as in `u32::default()`");
        return Err(syn::Error::new_spanned(default, message));
    };
    nested_item(&path, &[], Action::Add(value))
}

fn parse_renamed(input: ParseStream<'_>) -> syn::Result<Item> {
    const EXAMPLE: &str = "renamed(old => new)";
    let old = FieldPath::parse(input, EXAMPLE)?;
    if !input.peek(Token![=>]) {
        return Err(input.error(format!("expected `=>` and the new name, as in `{EXAMPLE}`")));
    }
    input.parse::<Token![=>]>()?;
    let new = FieldPath::parse(input, EXAMPLE)?;
    let name = match (old.is_nested(), new.is_nested()) {
        (false, false) => return Ok(Item::Renamed(Renamed { old: old.field(EXAMPLE)?, new: new.field(EXAMPLE)? })),
        (true, false) => new.root,
        (true, true)
            if old.root == new.root
                && old.variant.is_some() == new.variant.is_some()
                && old.split_last()?.0 == new.split_last()?.0 =>
        {
            new.split_last()?.1.clone()
        }
        _ => return Err(syn::Error::new(new.span, format!("cannot move `{old}` to another parent; {FALLBACK}"))),
    };
    nested_item(&old, &[], if old.variant.is_some() { Action::RenameVariant(name) } else { Action::Rename(name) })
}

fn parse_old_type(input: ParseStream<'_>, example: &str) -> syn::Result<Type> {
    if !input.peek(Token![:]) {
        return Err(input.error(format!("expected `:` and the field's previous type, as in `{example}`")));
    }
    input.parse::<Token![:]>()?;
    input.parse()
}

fn parse_removed(input: ParseStream<'_>) -> syn::Result<Item> {
    const EXAMPLE: &str = "removed(field: Type)";
    let attributes = input.call(Attribute::parse_outer)?;
    let path = FieldPath::parse(input, EXAMPLE)?;
    if path.is_nested() {
        reject_variant(&path)?;
        path.split_last()?;
    }
    if attributes.is_empty() && (input.is_empty() || input.peek(Token![,])) {
        return Ok(Item::Discarded(path));
    }
    let ty = parse_old_type(input, EXAMPLE)?;
    if path.is_nested() {
        return nested_item(&path, &attributes, Action::Remove(Box::new(ty)));
    }
    Ok(Item::Removed(Removed { attributes, field: path.field(EXAMPLE)?, ty, is_redacted: false, edits: Vec::new() }))
}

/// Parses the contents of `retyped(…)`. It takes a single field, because a comma introduces the conversion.
fn parse_retyped(input: ParseStream<'_>) -> syn::Result<Item> {
    const EXAMPLE: &str = "retyped(field: OldType, with = path)";
    let attributes = input.call(Attribute::parse_outer)?;
    let path = FieldPath::parse(input, EXAMPLE)?;
    let old = parse_old_type(input, EXAMPLE)?;
    let mut conversion = Conversion::From(old.clone());
    if input.peek(Token![,]) {
        input.parse::<Token![,]>()?;
        if !input.is_empty() {
            let key: Ident = input.parse().map_err(|error| {
                syn::Error::new(error.span(), format!("expected `with` or `try_with`, as in `{EXAMPLE}`"))
            })?;
            conversion = if key == "with" {
                let key = Key { name: "with", span: key.span() };
                Conversion::With(key.path(input, "with = path")?)
            } else if key == "try_with" {
                let key = Key { name: "try_with", span: key.span() };
                Conversion::TryWith(key.path(input, "try_with = path")?)
            } else {
                let message = format!(
                    "unknown key `{key}`: expected `with` or `try_with`; use a separate `retyped` for each field"
                );
                return Err(syn::Error::new(key.span(), message));
            };
            if input.peek(Token![,]) {
                input.parse::<Token![,]>()?;
            }
        }
    }
    if !input.is_empty() {
        return Err(input.error(format!("`retyped` takes one field, as in `{EXAMPLE}`")));
    }
    if path.is_nested() {
        return nested_item(&path, &attributes, Action::Retype(Box::new(old), Box::new(conversion)));
    }
    Ok(Item::Retyped(Box::new(Retyped { attributes, field: path.field(EXAMPLE)?, old, conversion })))
}
