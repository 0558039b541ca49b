//! Parsing of `#[changed]` attributes, which together form an event's changelog.

use proc_macro2::Span;
use syn::{Attribute, DeriveInput, Expr, Ident, LitInt, Path, Token, Type, parse::ParseStream, spanned::Spanned as _};

use crate::{
    diagnostics::Diagnostics,
    keys::{self, Key, SingleValue, collect_items, field_name},
};

const KEYS: [&str; 10] =
    ["in", "added", "renamed", "removed", "retyped", "with", "from", "json", "external", "compatible"];

/// A parsed `#[changed]` attribute, before validation.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "records which keys are present")]
pub(super) struct Change {
    pub(super) span: Span,
    /// Whether any key other than `in` and `compatible` is present, even with an invalid value.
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
    /// A function that upcasts the whole payload.
    pub(super) with: Option<Path>,
    /// A handwritten struct for the previous version.
    pub(super) from: Option<Path>,
    /// A function that upcasts the JSON of a previous version that has no struct.
    pub(super) json: Option<Path>,
}

/// `added(field = default)`
#[derive(Debug)]
pub(super) struct Added {
    pub(super) field: Ident,
    pub(super) default: Option<Expr>,
}

/// `renamed(old => new)`
#[derive(Debug)]
pub(super) struct Renamed {
    pub(super) old: Ident,
    pub(super) new: Ident,
}

/// `removed(field: Type)`
#[derive(Debug)]
pub(super) struct Removed {
    pub(super) attributes: Vec<Attribute>,
    pub(super) field: Ident,
    pub(super) ty: Type,
    /// Set after parsing if the field is listed in `redact(…)`.
    pub(super) is_redacted: bool,
}

/// `retyped(field: OldType, with = path)`
#[derive(Debug)]
pub(super) struct Retyped {
    pub(super) attributes: Vec<Attribute>,
    pub(super) field: Ident,
    pub(super) old: Type,
    pub(super) conversion: Conversion,
}

/// The conversion from a field's old type to its new type.
#[derive(Clone, Debug)]
pub(super) enum Conversion {
    /// The field was not retyped.
    None,
    /// A `From` conversion from the given type.
    From(Type),
    With(Path),
    TryWith(Path),
}

pub(super) fn parse(input: &DeriveInput, errors: &Diagnostics) -> Vec<Change> {
    let attributes = input.attrs.iter().filter(|attribute| attribute.path().is_ident("changed"));
    attributes.filter_map(|attribute| parse_attribute(attribute, errors)).collect()
}

fn parse_attribute(attribute: &Attribute, errors: &Diagnostics) -> Option<Change> {
    let (mut version, mut with, mut from, mut json) =
        (SingleValue::default(), SingleValue::default(), SingleValue::default(), SingleValue::default());
    let (mut added, mut renamed, mut removed, mut retyped) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let seen_keys = errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
        keys::each_key(input, &KEYS, errors, |key, input| {
            match key.name {
                "in" => version.set(key, key.integer(input, "in = 2")?, errors),
                "added" => key.list(input, "added(field = default)", |input| {
                    collect_items(input, errors, parse_added, &mut added)
                })?,
                "renamed" => {
                    key.list(input, "renamed(old => new)", |input| {
                        collect_items(input, errors, parse_renamed, &mut renamed)
                    })?;
                }
                "removed" => {
                    key.list(input, "removed(field: Type)", |input| {
                        collect_items(input, errors, parse_removed, &mut removed)
                    })?;
                }
                "retyped" => retyped.push(key.list(input, "retyped(field: OldType)", parse_retyped)?),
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
    Some(Change {
        span: attribute.path().span(),
        has_changes: seen_keys.iter().any(|key| !matches!(*key, "in" | "compatible")),
        has_from: seen_keys.contains(&"from"),
        is_external: seen_keys.contains(&"external"),
        is_compatible: seen_keys.contains(&"compatible"),
        version: version.into_inner(),
        added,
        renamed,
        removed,
        retyped,
        with: with.into_inner(),
        from: from.into_inner(),
        json: json.into_inner(),
    })
}

fn parse_added(input: ParseStream<'_>) -> syn::Result<Added> {
    let field = field_name(input, "added(field = default)")?;
    let default = if input.peek(Token![=]) {
        input.parse::<Token![=]>()?;
        Some(input.parse()?)
    } else {
        None
    };
    Ok(Added { field, default })
}

fn parse_renamed(input: ParseStream<'_>) -> syn::Result<Renamed> {
    const EXAMPLE: &str = "renamed(old => new)";
    let old = field_name(input, EXAMPLE)?;
    if !input.peek(Token![=>]) {
        return Err(input.error(format!("expected `=>` and the new name, as in `{EXAMPLE}`")));
    }
    input.parse::<Token![=>]>()?;
    Ok(Renamed { old, new: field_name(input, EXAMPLE)? })
}

fn parse_typed_field(input: ParseStream<'_>, example: &str) -> syn::Result<(Vec<Attribute>, Ident, Type)> {
    let attributes = input.call(Attribute::parse_outer)?;
    let field = field_name(input, example)?;
    if !input.peek(Token![:]) {
        return Err(input.error(format!("expected `:` and the field's previous type, as in `{example}`")));
    }
    input.parse::<Token![:]>()?;
    Ok((attributes, field, input.parse()?))
}

fn parse_removed(input: ParseStream<'_>) -> syn::Result<Removed> {
    let (attributes, field, ty) = parse_typed_field(input, "removed(field: Type)")?;
    Ok(Removed { attributes, field, ty, is_redacted: false })
}

/// Parses the contents of `retyped(…)`. It takes a single field, because a comma introduces the conversion.
fn parse_retyped(input: ParseStream<'_>) -> syn::Result<Retyped> {
    const EXAMPLE: &str = "retyped(field: OldType, with = path)";
    let (attributes, field, old) = parse_typed_field(input, EXAMPLE)?;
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
    Ok(Retyped { attributes, field, old, conversion })
}
