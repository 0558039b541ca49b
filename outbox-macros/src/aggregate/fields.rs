//! Parses and validates the fields of a root or a child: its row, `#[children]` and `#[transient]`.

use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};
use syn::{
    Attribute, GenericArgument, ItemStruct, Meta, PathArguments, PathSegment, Type,
    parse::{ParseStream, Parser as _},
};

use super::parse::{self, ChildrenArgs};
use crate::{
    diagnostics::Diagnostics,
    keys,
    syntax::{source_text, ungroup},
};

const MARKERS: [&str; 2] = ["children", "transient"];

/// Common types of fields. As the type of a row, each would fail many of the generated bounds.
const NOT_MODELS: [&str; 17] = [
    "Vec",
    "Option",
    "Box",
    "HashMap",
    "BTreeMap",
    "String",
    "Uuid",
    "bool",
    "i16",
    "i32",
    "i64",
    "u32",
    "u64",
    "usize",
    "Entity",
    "ActiveModel",
    "ModelEx",
];

/// The kind of struct that has the fields.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Owner {
    Root,
    Child,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) name: Ident,
    pub(super) ty: Type,
    /// The `#[cfg]` attributes, which the compiler evaluates only after an attribute macro has run.
    pub(super) conditions: Vec<Attribute>,
}

/// The fields of a struct, by role.
#[derive(Debug)]
pub(super) struct Fields {
    pub(super) row: Field,
    pub(super) children: Vec<(Field, ChildrenArgs)>,
    pub(super) transient: Vec<Field>,
    /// The fields for which an error was reported.
    pub(super) invalid: Vec<Field>,
}

/// Parses a struct. Reports and omits incomplete fields, so that an editor keeps the methods while one is being typed.
pub(super) fn parse_struct(tokens: TokenStream, errors: &Diagnostics) -> Option<ItemStruct> {
    if let Ok(item) = syn::parse2(tokens.clone()) {
        return Some(item);
    }
    let mut tokens: Vec<_> = tokens.into_iter().collect();
    let TokenTree::Group(body) = tokens.pop()? else { return None };
    tokens.push(Group::new(Delimiter::Brace, TokenStream::new()).into());
    let mut item: ItemStruct = syn::parse2(tokens.into_iter().collect()).ok()?;
    let mut complete = Vec::new();
    let parser = |input: ParseStream<'_>| keys::collect_items(input, errors, syn::Field::parse_named, &mut complete);
    errors.ok_or_push(parser.parse2(body.stream()));
    if let syn::Fields::Named(fields) = &mut item.fields {
        fields.named.extend(complete);
    }
    Some(item)
}

/// Assigns a role to each field, and removes the markers from `item`. Returns `None` if no impl can be generated.
pub(super) fn check(item: &mut ItemStruct, owner: Owner, errors: &Diagnostics) -> Option<Fields> {
    let row_index = find_row(item);
    let mut row = None;
    let mut children = Vec::new();
    let mut transient = Vec::new();
    let mut invalid = Vec::new();
    for (index, source) in item.fields.iter_mut().enumerate() {
        let marker = take_marker(source, errors);
        let Some(name) = source.ident.clone() else { continue };
        let conditions = source.attrs.iter().filter(|attribute| attribute.path().is_ident("cfg")).cloned().collect();
        let field = Field { name, ty: source.ty.clone(), conditions };
        match marker {
            Some(marker) if marker.path().is_ident("children") => {
                let args = parse::children_args(&marker, errors);
                check_order_column(&field, &args, errors);
                check_distinct(&field, &args, &children, errors);
                children.push((field, args));
            }
            Some(marker) if owner == Owner::Child => {
                let message = "a child cannot have a `#[transient]` field, because each save rebuilds the children; \
                               move the field to the root";
                errors.push_spanned(marker, message);
                invalid.push(field);
            }
            Some(marker) => {
                if !matches!(marker.meta, Meta::Path(_)) {
                    errors.push_spanned(marker, "`#[transient]` does not take arguments");
                }
                transient.push(field);
            }
            None if row_index == Some(index) => row = Some(field),
            None => {
                report_unmarked(&field.name, owner, row_index.is_some(), errors);
                // The compiler would report the same mistake again.
                source.attrs.retain(|attribute| !resembles_marker(attribute));
                invalid.push(field);
            }
        }
    }
    if !item.generics.params.is_empty() {
        let subject = if owner == Owner::Root { "aggregate roots" } else { "children" };
        errors.push_spanned(&item.generics, format!("{subject} cannot be generic"));
        return None;
    }
    // An earlier error, such as an incomplete field, usually explains why there is no row.
    if row.is_none() && errors.is_empty() {
        report_missing_row(item, owner, errors);
    }
    Some(Fields { row: row?, children, transient, invalid })
}

/// Returns the index of the unmarked field. Of several, picks the likeliest row, so that the others get the errors.
fn find_row(item: &ItemStruct) -> Option<usize> {
    let is_candidate = |field: &syn::Field| {
        !field.attrs.iter().any(is_marker)
            && matches!(ungroup(&field.ty), Type::Path(_) | Type::Macro(_))
            && !NOT_MODELS.iter().any(|name| is_named(&field.ty, name))
    };
    let rank =
        |field: &syn::Field| (field.ident.as_ref().is_none_or(|name| name != "row"), !is_named(&field.ty, "Model"));
    let candidates = item.fields.iter().enumerate().filter(|(_, field)| is_candidate(field));
    candidates.min_by_key(|(_, field)| rank(field)).map(|(index, _)| index)
}

fn take_marker(field: &mut syn::Field, errors: &Diagnostics) -> Option<Attribute> {
    let mut markers = field.attrs.extract_if(.., |attribute| is_marker(attribute));
    let first = markers.next();
    for extra in markers {
        errors.push_spanned(extra, "a field can have only one `#[children]` or `#[transient]` attribute");
    }
    first
}

fn is_marker(attribute: &Attribute) -> bool {
    MARKERS.iter().any(|marker| attribute.path().is_ident(marker))
}

fn resembles_marker(attribute: &Attribute) -> bool {
    let name = source_text(attribute.path());
    MARKERS.iter().any(|marker| marker.starts_with(&name)) || keys::closest_match(&name, &MARKERS).is_some()
}

fn report_unmarked(name: &Ident, owner: Owner, has_row: bool, errors: &Diagnostics) {
    let problem = if has_row { "would not be stored" } else { "cannot be the row, which must be an entity's `Model`" };
    let alternative = match owner {
        Owner::Root => "`#[transient]` if it is not stored",
        Owner::Child => "move it to the root as a `#[transient]` field",
    };
    errors
        .push_spanned(name, format!("`{name}` {problem}; add `#[children]` if it holds child rows, or {alternative}"));
}

fn report_missing_row(ItemStruct { ident, fields, .. }: &ItemStruct, owner: Owner, errors: &Diagnostics) {
    let may_be_rootless = owner == Owner::Root && matches!(fields, syn::Fields::Unit);
    let hint = if may_be_rootless { "; for events without an entity, add `key = String`" } else { "" };
    let example = format!("struct {ident} {{ row: entity::Model }}");
    errors.push_spanned(ident, format!("`{ident}` needs a named field for its row, as in `{example}`{hint}"));
}

fn check_order_column(field: &Field, args: &ChildrenArgs, errors: &Diagnostics) {
    let Some(order_column) = &args.order_column else { return };
    if is_named(&field.ty, "Option") {
        errors.push_spanned(order_column, "an `Option` has no order to store; remove `order_column`, or use a `Vec`");
    } else if let Some(column) = args.generated.iter().find(|column| *column == order_column) {
        errors
            .push_spanned(column, format!("the save assigns the order column `{column}`; remove it from `generated`"));
    }
}

/// Reports a second field of one element type and relation, which would load the same rows.
fn check_distinct(field: &Field, args: &ChildrenArgs, earlier: &[(Field, ChildrenArgs)], errors: &Diagnostics) {
    let element = element_type(&field.ty);
    let coexists = |other: &Field| {
        other.conditions.is_empty() || field.conditions.is_empty() || other.conditions == field.conditions
    };
    let relation = |args: &ChildrenArgs| args.relation.as_ref().map(source_text);
    let is_same = |(other, other_args): &&(Field, ChildrenArgs)| {
        coexists(other) && element_type(&other.ty) == element && relation(other_args) == relation(args)
    };
    if let Some((other, _)) = earlier.iter().find(is_same) {
        let message = format!("`{}` already holds the rows of `{element}`; remove one field", other.name);
        errors.push_spanned(&field.ty, message);
    }
}

/// Returns `line::Model` for `Vec<line::Model>`, and the type itself if it has no arguments.
fn element_type(ty: &Type) -> String {
    if let Some(PathArguments::AngleBracketed(list)) = last_segment(ty).map(|last| &last.arguments)
        && let Some(GenericArgument::Type(element)) = list.args.first()
    {
        return source_text(element);
    }
    source_text(ty)
}

fn is_named(ty: &Type, name: &str) -> bool {
    last_segment(ty).is_some_and(|last| last.ident == name)
}

fn last_segment(ty: &Type) -> Option<&PathSegment> {
    if let Type::Path(path) = ungroup(ty) { path.path.segments.last() } else { None }
}
