//! `#[changed(in = N, …)]`: one line of the changelog, tokens to typed changes.

use proc_macro2::Span;
use syn::{Attribute, DeriveInput, Expr, Ident, LitInt, Path, Token, Type, parse::ParseStream, spanned::Spanned as _};

use super::parse::number;
use crate::{
    collector::Collector,
    keys::{self, Key, Once},
};

const KEYS: [&str; 8] = ["in", "added", "renamed", "removed", "retyped", "with", "from", "json"];

/// One line, as written.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) span: Span,
    /// It names a change, right or wrong.
    pub(super) says_something: bool,
    /// It has a `from`, which may not be readable.
    pub(super) says_from: bool,
    /// The version that the change led to.
    pub(super) to: Option<LitInt>,
    pub(super) added: Vec<Added>,
    pub(super) renamed: Vec<Renamed>,
    pub(super) removed: Vec<Removed>,
    pub(super) retyped: Vec<Retyped>,
    /// Converts the whole payload.
    pub(super) with: Option<Path>,
    /// A struct that knows the versions before.
    pub(super) from: Option<Path>,
    /// Converts the JSON of a payload whose struct is gone.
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
    /// Set by `redact`.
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

/// From the old type of a field to the new one.
#[derive(Clone, Debug)]
pub(super) enum Conversion {
    /// The types are the same.
    None,
    /// By `From`; the old type.
    From(Type),
    With(Path),
    TryWith(Path),
}

pub(super) fn changes(input: &DeriveInput, errors: &Collector) -> Vec<Change> {
    let lines = input.attrs.iter().filter(|attribute| attribute.path().is_ident("changed"));
    lines.filter_map(|line| read(line, errors)).collect()
}

fn read(attribute: &Attribute, errors: &Collector) -> Option<Change> {
    let (mut to, mut with, mut from, mut json) = (Once::default(), Once::default(), Once::default(), Once::default());
    let (mut added, mut renamed, mut removed, mut retyped) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let met = errors.keep(attribute.parse_args_with(|input: ParseStream<'_>| {
        keys::each_key(input, &KEYS, errors, |key, input| {
            match key.name {
                "in" => to.set(key, number(key, input, "in = 2")?, errors),
                "added" => key.list(input, "added(field = default)", |input| each(input, errors, add, &mut added))?,
                "renamed" => {
                    key.list(input, "renamed(old => new)", |input| each(input, errors, rename, &mut renamed))?;
                }
                "removed" => {
                    key.list(input, "removed(field: Type)", |input| each(input, errors, remove, &mut removed))?;
                }
                "retyped" => retyped.push(key.list(input, "retyped(field: OldType)", retype)?),
                "with" => with.set(key, key.path(input, "with = path")?, errors),
                "from" => from.set(key, key.path(input, "from = OldStruct")?, errors),
                _ => json.set(key, key.path(input, "json = path")?, errors),
            }
            Ok(())
        })
    }))?;
    if !met.contains(&"in") {
        errors.at(attribute.path().span(), "`in` is missing, the version that this change led to: `in = 2`");
    }
    Some(Change {
        span: attribute.path().span(),
        says_something: met.iter().any(|key| *key != "in"),
        says_from: met.contains(&"from"),
        to: to.into_inner(),
        added,
        renamed,
        removed,
        retyped,
        with: with.into_inner(),
        from: from.into_inner(),
        json: json.into_inner(),
    })
}

pub(super) fn each<T>(
    input: ParseStream<'_>,
    errors: &Collector,
    item: fn(ParseStream<'_>) -> syn::Result<T>,
    items: &mut Vec<T>,
) -> syn::Result<()> {
    keys::each_item(input, errors, |input| {
        items.push(item(input)?);
        Ok(())
    })
}

pub(super) fn name(input: ParseStream<'_>, example: &str) -> syn::Result<Ident> {
    input.parse().map_err(|error| syn::Error::new(error.span(), format!("expected the name of a field: `{example}`")))
}

fn add(input: ParseStream<'_>) -> syn::Result<Added> {
    let field = name(input, "added(field = default)")?;
    let default = if input.peek(Token![=]) {
        input.parse::<Token![=]>()?;
        Some(input.parse()?)
    } else {
        None
    };
    Ok(Added { field, default })
}

fn rename(input: ParseStream<'_>) -> syn::Result<Renamed> {
    const FORM: &str = "renamed(old => new)";
    let old = name(input, FORM)?;
    if !input.peek(Token![=>]) {
        return Err(input.error(format!("expected `=>` and the new name: `{FORM}`")));
    }
    input.parse::<Token![=>]>()?;
    Ok(Renamed { old, new: name(input, FORM)? })
}

fn typed(input: ParseStream<'_>, example: &str) -> syn::Result<(Vec<Attribute>, Ident, Type)> {
    let attributes = input.call(Attribute::parse_outer)?;
    let field = name(input, example)?;
    if !input.peek(Token![:]) {
        return Err(input.error(format!("expected `:` and the type that it had: `{example}`")));
    }
    input.parse::<Token![:]>()?;
    Ok((attributes, field, input.parse()?))
}

fn remove(input: ParseStream<'_>) -> syn::Result<Removed> {
    let (attributes, field, ty) = typed(input, "removed(field: Type)")?;
    Ok(Removed { attributes, field, ty, is_redacted: false })
}

/// One field, since what converts it stands behind a comma too.
fn retype(input: ParseStream<'_>) -> syn::Result<Retyped> {
    const FORM: &str = "retyped(field: OldType, with = path)";
    let (attributes, field, old) = typed(input, FORM)?;
    let mut conversion = Conversion::From(old.clone());
    if input.peek(Token![,]) {
        input.parse::<Token![,]>()?;
        if !input.is_empty() {
            let key: Ident = input
                .parse()
                .map_err(|error| syn::Error::new(error.span(), format!("expected `with` or `try_with`: `{FORM}`")))?;
            conversion = if key == "with" {
                let key = Key { name: "with", span: key.span() };
                Conversion::With(key.path(input, "with = path")?)
            } else if key == "try_with" {
                let key = Key { name: "try_with", span: key.span() };
                Conversion::TryWith(key.path(input, "try_with = path")?)
            } else {
                let message = format!(
                    "unknown key `{key}`: expected `with` or `try_with`; `retyped` takes one field, so another one has a `retyped` of its own"
                );
                return Err(syn::Error::new(key.span(), message));
            };
            if input.peek(Token![,]) {
                input.parse::<Token![,]>()?;
            }
        }
    }
    if !input.is_empty() {
        return Err(input.error(format!("`retyped` takes one field: `{FORM}`")));
    }
    Ok(Retyped { attributes, field, old, conversion })
}
